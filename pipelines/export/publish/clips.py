"""`worldreel publish` for clips: tar files that others load without worldreel, with a card and a reader in one file."""

import contextlib
import functools
import itertools
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np

from ....shared import config, files, output, read_member
from ....shared.errors import InputError
from ....shared.labels import visualize
from ....shared.output import Output, RecordEntry, kinds
from ....shared.process import messages
from ....shared.process.terminal import number
from ....shared.shards import absent
from ....shared.shards.kept import read_kept
from ....shared.shards.read_ahead import map_ahead
from ....shared.shards.row_types import IndexRow
from ...common import hub, upgrade
from ...common.clip_filter import ClipFilter
from ...dataset import journal
from ..deletion import show_deleted
from ..origin import SourceDataset
from ..withdrawal import withdraw_on_refusal
from . import existing, layout, plan
from .content import Codec
from .data_card import READER, PublicationSummary
from .shard_jobs import write_shards

_PREVIEW_WIDTH = 960


def describe(dataset_folder: str, dest: str, which: ClipFilter, codec: Codec) -> PublicationSummary:
    """Does a dry run of `publish`, and returns the statistics for the dataset card.

    Nothing is written, and the Hugging Face Hub is not contacted. Raises InputError if no clip passes the filters, or
    if `dest` holds another kind of output.
    """
    origin = SourceDataset(dataset_folder)
    published = PublicationSummary(dest=dest, codec=codec)
    output.check(_choose_output_folder(dataset_folder, dest), kinds.PUBLICATION, inputs=[origin.folder])
    for row in plan.choose_rows(origin, which, published):
        published.add(row)
    return published


def publish(
    dataset_folder: str,
    dest: str,
    which: ClipFilter | None = None,
    *,
    codec: Codec = "compact",
    private: bool | None = None,
    redo: bool = False,
    workers: int | None = None,
    address: str | None = None,
) -> PublicationSummary:
    """Publishes a dataset as WebDataset shards with a dataset card and previews, or updates an earlier publication.

    Only the shards whose clips have changed are written. They replace the old ones in one commit, together with the
    card. An interrupted call resumes when it is repeated. A clip that fails does not stop the others, so pass the
    result to `raise_if_incomplete`.

    Args:
        dataset_folder: The dataset to publish.
        dest: A folder, a bucket, or `hf://datasets/USER/NAME`.
        which: The clips to publish. The default is `ClipFilter.of(dataset_folder)`.
        codec: How the labels are stored.
        private: Whether the repository on the Hub must be private; see `hub.create`.
        redo: Whether to give up published clips that came from another dataset, or that this one cannot replace.
        workers: The number of worker processes. The default is one per CPU core, as far as memory allows.
        address: The address of a Ray cluster, or None to work on this machine.

    Raises:
        InputError: If no clip is left, if `dest` holds other clips or a README.md of the user's, or if the hub refuses.
    """
    origin = SourceDataset(dataset_folder)
    published = PublicationSummary(dest=dest, codec=codec)
    folder = _choose_output_folder(dataset_folder, dest)
    repository = hub.parse_repository(dest, "dataset")

    with withdraw_on_refusal(origin, folder, kinds.PUBLICATION), _warn_on_refusal(origin, repository):
        rows = plan.choose_rows(origin, which or ClipFilter.of(dataset_folder), published)
        first_rows = list(itertools.islice(rows, layout.CLIPS_PER_SHARD))  # a refusal here leaves no folder behind
        if repository:
            hub.create(repository, "dataset", private=private)

        with output.write(folder, kinds.PUBLICATION, inputs=[origin.folder]) as target:
            upgrade.check_card(target, hub.CARD)
            target.check_names([hub.CARD, READER, hub.PREVIEWS])
            previous = existing.PublishedClips(target, origin, dest, redo=redo)
            shard_names = existing.read_shard_names(target, repository)
            stored_clips = list(layout.read_stored_clips(origin.out)) if target.results or shard_names else []
            groups = layout.Layout(stored_clips, shard_names).group_rows(itertools.chain(first_rows, rows), published)
            planned = _plan_shards(target, origin, groups, set(shard_names.values()), published)
            if not redo:
                previous.find_deleted(published)  # this refuses most losses before the long work
                if not repository:  # an upload is prepared inside the dataset's own folder
                    existing.check_same_labels(target, origin)
                existing.check_inputs(target, stored_clips)
            journal.record(files.absolute(dataset_folder), "published", to=files.absolute(dest))

            shard_keys = write_shards(target, origin, planned, published, workers=workers, address=address)
            if not shard_keys:
                raise_if_incomplete(published)
            deleted_ids = _check_failed_clips(target, previous, published)

            if not repository:
                origin.pass_on(target.folder, previous.find_dropped(published))
            _commit(target, origin, shard_keys, published, is_for_hub=bool(repository))
            if repository:
                hub.upload(folder, repository, "dataset")
    show_deleted(deleted_ids, dest)
    if repository and deleted_ids:
        hub.warn_about_history(repository, len(deleted_ids))
    return published


def raise_if_incomplete(published: PublicationSummary) -> None:
    """Prints the clips that could not be published with their reasons, and raises InputError if there are any."""
    if not published.failures:
        return

    _show_failures(published)
    first_reason = next(iter(published.failures.values()))
    raise InputError(
        f"{published.dest}: {number(len(published.failures), 'clip')} of the dataset could not be published "
        f"({first_reason}). Fix the cause or delete such clips with `worldreel remove`, and repeat the command."
    )


def _show_failures(published: PublicationSummary) -> None:
    lines = []
    for clip_id, reason in published.failures.items():
        is_kept = clip_id in published.carried_over
        remark = " (its copy in the publication was kept, and may have earlier labels or filters)" if is_kept else ""
        lines.append(f"{clip_id}: {reason}{remark}")
    messages.warning("These clips failed:", *lines)


@contextlib.contextmanager
def _warn_on_refusal(origin: SourceDataset, repository: str | None) -> Iterator[None]:
    """Warns that removals have not reached a repository on the Hub, if the `with` block raises InputError."""
    try:
        yield
    except InputError:
        with contextlib.suppress(InputError):  # the first error is the one to report
            if repository and origin.removed_ids:
                messages.warning(f"{repository} was not updated, so it may still offer clips that you have removed.")
        raise


def _check_failed_clips(target: Output, previous: existing.PublishedClips, published: PublicationSummary) -> set[str]:
    """Returns the IDs of the clips that committing the new shards will delete.

    If a failure would cost a published clip, it raises InputError instead, and discards the new shards. Readers who
    take all tars of the folder would otherwise get clips twice.
    """
    try:
        return previous.find_deleted(published)
    except InputError:
        target.discard_hidden()
        _show_failures(published)
        raise


def _plan_shards(
    target: Output,
    origin: SourceDataset,
    groups: Iterable[layout.RowGroup],
    published_names: set[str],
    published: PublicationSummary,
) -> list[plan.PlannedShard]:
    """Prepares the jobs that write each group of clips as a published shard. Large datasets get a progress bar."""
    plan_shard = functools.partial(plan.plan_shard, target, origin, published.codec, published_names)
    planned = []
    with messages.ProgressBar() as bar:
        for shard in map_ahead(plan_shard, groups, origin.shards, depth=4):
            planned.append(shard)
            if published.clips >= layout.CLIPS_PER_SHARD:
                bar.update(f"Reading the index: {number(published.clips, 'clip')}", published.clips, None)
    return planned


def _commit(
    target: Output, origin: SourceDataset, shard_keys: list[str], published: PublicationSummary, *, is_for_hub: bool
) -> None:
    """Switches a published dataset to the new shards in one atomic commit, and deletes all other shards.

    The same commit writes the dataset card, its preview image and the standalone reader script.
    """
    previews = _draw_previews(origin, [row for row in published.previewed if row["clip_id"] not in published.failures])
    if previews is None:
        published.previewed.clear()

    published.tars = sorted(f"{key}.tar" for key in shard_keys)
    card = hub.append_checksum(published.card) if is_for_hub else published.card.encode()
    contents = {hub.CARD: card, READER: Path(read_member.__file__).read_bytes()}
    if previews is not None:
        contents[hub.PREVIEWS] = previews
    fingerprint = config.digest([content.hex() for content in contents.values()])

    # An entry that stays None is deleted by the commit.
    results: dict[str, RecordEntry | None] = dict.fromkeys(target.results)
    results |= {key: replace(target.results[key], is_current=True) for key in shard_keys}
    facts = {"dataset": origin.identity, "previewed": [row["clip_id"] for row in published.previewed]}
    results["card"] = RecordEntry(fingerprint=fingerprint, files=sorted(contents), facts=facts)
    target.commit(results, {} if target.is_up_to_date("card", fingerprint) else contents)


def _draw_previews(origin: SourceDataset, rows: list[IndexRow]) -> bytes | None:
    """Draws the dataset card's preview JPEG, with one row of images per clip. Returns None if no clip can be read."""
    image_rows = []
    for row in rows:
        try:
            image_rows.append(_draw_preview(origin, row))
        except InputError as error:
            messages.warning(f"{hub.PREVIEWS} does not show the clip {row['clip_id']}: {error}")

    if not image_rows:
        return None
    return cv2.imencode(".jpg", np.concatenate(image_rows)[..., ::-1], [cv2.IMWRITE_JPEG_QUALITY, 85])[1].tobytes()


def _draw_preview(origin: SourceDataset, row: IndexRow) -> np.ndarray:
    """Draws the middle frame of a clip beside its depth and its dynamic pixels."""
    clip = read_kept(origin.shards, row, ("rgb", "depth.z", "motion.dynamic"))
    assert clip.depth and clip.motion  # noqa: PT018
    middle = slice(clip.shape[0] // 2, clip.shape[0] // 2 + 1)
    depth = visualize.depth(clip.depth.z[middle], clip.depth.valid[middle])[0]
    dynamic = visualize.marked(clip.rgb[middle], clip.motion.dynamic[middle])[0]

    image_row = np.concatenate((clip.rgb[middle][0], depth, dynamic), axis=1)
    height = round(image_row.shape[0] * _PREVIEW_WIDTH / image_row.shape[1])
    return cv2.resize(image_row, (_PREVIEW_WIDTH, height), interpolation=cv2.INTER_AREA)


def _choose_output_folder(dataset_folder: str, dest: str) -> str:
    """Returns the folder into which the published dataset is written, which is normally `dest`.

    If `dest` is a Hugging Face repository, it is a staging folder inside the dataset. In that case, InputError is
    raised if the dataset is in a bucket or lacks some of its shard files.
    """
    if (repository := hub.parse_repository(dest, "dataset")) is None:
        return dest

    if files.is_remote(dataset_folder):
        raise InputError(
            f"{dataset_folder}: a bucket cannot be uploaded directly. Publish it to a local folder first, "
            f"and then publish that folder to {repository}."
        )
    if absent.is_partial(dataset_folder):
        advice = "fetch its absent files, or publish it to a local folder first"
        raise InputError(
            f"{dataset_folder}: is a partial copy, so publishing it would replace all clips of {repository}; {advice}"
        )
    return files.join(dataset_folder, "published", repository.replace("/", "--"))
