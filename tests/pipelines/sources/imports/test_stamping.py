"""The stamps by which changes of label files are noticed."""

import pytest

from worldreel.pipelines.sources import Entry
from worldreel.pipelines.sources.imports.stamping import LabelStamper
from worldreel.shared import files
from worldreel.shared.files import stamps


@pytest.mark.slow
def test_dot_file_is_found_among_many_label_files_of_a_bucket(bucket: str) -> None:
    files.write_whole(f"{bucket}/poses/.here.txt", b"x")
    entries = [Entry(uri="a.mp4", label_file=f"{bucket}/poses/{name}.txt") for name in (".here", ".gone", *range(100))]

    here, gone, *_ = LabelStamper().read(entries)

    assert here != gone == [stamps.ABSENT]
