"""Recognizes what worldreel wrote inside SOURCE, so that previews and exports are not labeled as footage."""

from collections.abc import Collection

from ...shared import files, output
from ...shared.output import kinds, record
from ...shared.output.kinds import Kind


def choose_footage(
    source: str, folder: str, names: Collection[str], on_skip: files.OnSkip = lambda uri, reason: None
) -> Collection[str]:
    """Filters worldreel's own output out of a folder's listing, so that previews and exports are not taken for input.

    In a dataset folder, only worldreel's files are skipped, because the user's videos may lie beside them. Other
    output, such as an export, is skipped entirely, unless the user passed that folder as the `source`.
    """
    present_names = {name.rstrip("/") for name in names}
    marks = (mark for kind in (*kinds.ALL, kinds.CURATION) for mark in kind.marks)
    if record.FOLDER not in present_names and not any(_top_names(mark) <= present_names for mark in marks):
        return names  # known from the listing alone, which spares a bucket many requests for each folder

    kind = output.kind_of(folder)
    if kind not in (None, kinds.ANNOTATION, kinds.CLIPS) and folder != source.rstrip("/"):
        on_skip(
            folder,
            f"holds {kind.title}, which worldreel wrote; to label it anyway, pass this folder itself as the source",
        )
        return ()

    output_names = {record.FOLDER}
    if kind is kinds.ANNOTATION or kinds.has_mark(folder, kinds.CURATION):  # tars with an index alone may be a user's
        output_names = output_names.union(
            *(_written_names(folder, output_kind) for output_kind in (kinds.ANNOTATION, kinds.CLIPS, kinds.CURATION))
        )
    return [name for name in names if name.rstrip("/") not in output_names]


def _written_names(folder: str, kind: Kind) -> set[str]:
    """The names directly in a folder under which a command of this kind writes."""
    state = record.FolderRecord(folder, kind)
    state.load()
    return _top_names(" ".join((*kind.marks, kind.inherits, *state.working)))


def _top_names(paths: str) -> set[str]:
    return {path.partition("/")[0] for path in paths.split()}
