"""Deals with removed and relicensed clips in a copy of a dataset, such as a publication, whose update was refused."""

import contextlib
from collections.abc import Iterator

from ...shared import files, output, shards
from ...shared.errors import InputError
from ...shared.output.kinds import Kind
from ...shared.process import messages
from ...shared.shards import current
from .deletion import show_deleted
from .origin import SourceDataset
from .request import NoClipPasses


@contextlib.contextmanager
def withdraw_on_refusal(origin: SourceDataset, copy_folder: str, kind: Kind) -> Iterator[None]:
    """Wraps the update of a published or repaired dataset, so that a failure leaves no removed clips in it unnoticed.

    If the `with` block raises InputError, a warning lists the tars that still hold removed or relicensed clips. If no
    clip may stay, the files are deleted instead, because no later update could replace them. The error is re-raised.
    """
    try:
        yield
    except InputError as refusal:
        with contextlib.suppress(InputError):  # the first error is the one to report
            if output.kind_of(copy_folder) is kind:
                _withdraw(origin, copy_folder, kind, no_clip_passes=isinstance(refusal, NoClipPasses))
        raise


def _withdraw(origin: SourceDataset, copy_folder: str, kind: Kind, *, no_clip_passes: bool) -> None:
    """Warns if a published or repaired copy of a dataset still holds clips that were since removed or relicensed.

    If the copy holds only removed clips, they are deleted instead. `no_clip_passes` means that the clip filters now
    reject every clip. Relicensed clips then count as removed too, provided that the copy came from `origin`.
    """
    # Another dataset may state other licences for the same clips, which is no reason to delete them.
    deletes_relicensed = no_clip_passes and _is_copy_of(origin, copy_folder)

    outdated_tars = set()
    outdated_ids = set()
    has_wanted_clips = False
    shards_folder = shards.folder_of(copy_folder)
    for name in current.list_current(shards_folder):
        tar = files.join(shards_folder, f"{name}.tar")
        index = shards.read_stored_index(tar, ["clip_id", "licence"])
        for row in index.to_pylist():
            is_removed = row["clip_id"] in origin.removed_ids
            is_relicensed = origin.licences.get(row["clip_id"], row["licence"]) != row["licence"]
            if is_removed or is_relicensed:
                outdated_tars.add(tar)
                outdated_ids.add(row["clip_id"])
            if not is_removed and not (is_relicensed and deletes_relicensed):
                has_wanted_clips = True

    if not outdated_tars:
        return
    if has_wanted_clips:
        messages.warning("These files still hold removed clips or outdated licences:", *sorted(outdated_tars))
        return
    with output.write(copy_folder, kind, inputs=[origin.folder]) as target:
        target.keep_only(())
    show_deleted(outdated_ids, copy_folder)
    messages.result("No clip is left there, because all were removed or their licences have changed.")


def _is_copy_of(origin: SourceDataset, copy_folder: str) -> bool:
    record = output.read(copy_folder)
    if record is None:
        return False
    return any(origin.has_identity(result.facts.get("dataset", ())) for result in record.results.values())
