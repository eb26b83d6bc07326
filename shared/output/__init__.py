"""Output folders: which command owns each, which files are current, and what may be replaced or deleted.

Every command writes through `write`. It changes a folder in one way: it writes new files, commits them in one atomic
step, and then deletes what they supersede. A file that worldreel did not write is never replaced or deleted.

    with output.write(folder, kinds.EXPORT, inputs=[dataset_folder]) as target:
        if not target.is_up_to_date(key, fingerprint):
            target.put(key, fingerprint, {"a.mp4": video})
"""

# ruff: noqa: F401

from .commits import Content, Output, ReadOnlyOutput, staged_files
from .folders import check, check_file, is_busy, is_settled, read, write
from .kinds import kind_of
from .record import PackedFacts, RecordEntry
from .staging import StagedFile, move_into_place, stage_file
