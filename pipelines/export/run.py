"""`worldreel export`: writes clips and shots in the formats of other tools.

Workers stage the files of each clip, and this process commits them. Clips that are up to date are skipped, so the same
command resumes an interrupted export.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path

from ...curate.find import resolve_id
from ...shared import config, files, output
from ...shared.errors import InputError
from ...shared.output import Output, kinds
from ...shared.process import messages, terminal
from ...shared.shards import current
from ..common.clip_filter import ClipFilter
from ..dataset import journal
from ..engine.cpu_workers import CpuWorkers
from . import look, upgrade
from .decision import Action, Request, decide
from .deletion import Evidence, VideoHashes, show_deleted
from .folder import ExportFolder, splits_file
from .formats import single
from .framing import parse_size, show_cropping
from .origin import SourceDataset
from .provenance import Provenance, compare
from .report import REDO_ADVICE, ExportReport, show_distortion, show_summary_lines, show_units, sort_notes
from .request import ExportRequest, NoClipPasses
from .sequence import ExportSequence
from .source import SourceReader
from .update import ExportUpdate
from .worker import Exporter, load_format


def export(
    dataset_folder: str, clip_id: str | None, to: str, *, size: str = "stored", shot: bool = False, redo: bool = False
) -> Path:
    """Exports one clip or its shot to a local folder, for COLMAP and nerfstudio, with depth, flow and mask files.

    The arguments are those of `export_all`. See `look.find_clip` for the default clip.

    Raises:
        InputError: If the dataset does not have the clip, or if `to` holds an export that must not be replaced.
    """
    if files.is_remote(to):
        raise InputError(f"{to}: is not a local folder. To export to a bucket, add --format.")

    size_choice = parse_size(size, allows_whole=False)
    origin = SourceDataset(dataset_folder)
    options_hash = config.digest([size, shot])
    with output.write(to, kinds.CLIP_EXPORT, inputs=[origin.folder]) as target:
        edited_uris = _delete_export_of_removed_clips(target, origin)
        joined = look.find_shot(dataset_folder, clip_id, join=shot)
        sequence = ExportSequence(joined, size_choice, SourceReader(dataset_folder), even=False, undistort=False)
        rows = [origin.with_split(row) for row in sequence.shot.rows]
        staging = target.staging()
        single.write(sequence, Path(staging))
        contents = output.staged_files(staging) | splits_file({sequence.name: rows[0]["split"]})

        journal.record(files.absolute(dataset_folder), "exported", to=files.absolute(to), format=None)
        key = rows[0]["clip_id"]
        has_source_frames = size == "stored" or sequence.has_source_frames
        provenance = replace(Provenance.from_rows(origin, rows), has_source_frames=has_source_frames)
        if not redo:
            _check_replacement(target, origin, options_hash, provenance)
            if sequence.source_problem:
                raise InputError(f"{to}: {sequence.name} was not exported, because {sequence.source_problem}.")
        result = output.RecordEntry(fingerprint=options_hash, files=sorted(contents), facts=vars(provenance))
        earlier = [upgrade.read_single_provenance(*entry, origin) for entry in target.results.items()]
        target.commit({**dict.fromkeys(target.results), key: result}, contents)

    messages.result_path(to, f"Exported {sequence.name} with all its labels to {to}.")
    show_deleted({clip_id for export in earlier for clip_id in export.clip_ids} - provenance.clip_ids, "this export")
    summary_lines = Counter[str]()
    warnings = sort_notes(sequence.name, sequence.notes, len(rows), summary_lines)
    show_summary_lines(summary_lines)
    show_cropping({sequence.cropping: len(rows)}, size_choice, allows_whole=False)
    show_units({sequence.shot.scale_source: len(rows)})

    if clip_id is not None:
        _warn_if_dropped(origin, resolve_id(dataset_folder, clip_id))
    for warning in warnings:
        messages.warning(warning)
    if sequence.k1:
        show_distortion(len(rows))
    if edited_uris:
        raise InputError(f"{to}: still shows a removed clip, for example in {edited_uris[0]}. Delete those files.")
    return Path(to)


def _delete_export_of_removed_clips(target: Output, origin: SourceDataset) -> list[str]:
    """Deletes an earlier export if the user has since removed one of its clips, whatever becomes of the new one.

    Returns the URIs of the files that stay, because the user has edited them.
    """
    evidence = Evidence(origin)
    for key, result in list(target.results.items()):
        existing = upgrade.read_single_provenance(key, result, origin)
        if any(evidence.is_removed(clip_id, VideoHashes(*existing.video)) for clip_id in existing.clip_ids):
            target.commit({key: None})
            show_deleted(existing.clip_ids, "this export")
    edited_uris = [target.uri(name) for name in sorted(target.spared_files)]
    if edited_uris:
        messages.warning("These files of a removed clip were not deleted, because they have been edited:", *edited_uris)
    return edited_uris


def _warn_if_dropped(origin: SourceDataset, clip_id: str) -> None:
    if origin.is_dropped(clip_id):
        command = terminal.command("worldreel", "curate", origin.folder, "--explain", clip_id)
        messages.warning(f"{clip_id}: is exported by its ID, although `curate` has dropped it. `{command}` says why.")


def _check_replacement(target: Output, origin: SourceDataset, options_hash: str, new: Provenance) -> None:
    """Raises InputError if exporting a clip would overwrite an earlier export that should be kept.

    That is an export of a different clip, one made with different options, or one with data that the new export would
    lack. `--redo` skips this check.
    """
    for existing_id, result in target.results.items():
        existing = upgrade.read_single_provenance(existing_id, result, origin)
        if existing.clip_ids.isdisjoint(new.clip_ids):
            obstacle = f"it holds the export of another clip, {existing_id}; choose another folder"
        elif result.fingerprint != options_hash:
            obstacle = "it holds an export with other options (--size or --shot); choose another folder"
        else:
            action, reason = decide(compare(Evidence(origin), existing, new), Request())
            obstacle = reason if action is Action.REFUSE else None

        if obstacle and any(files.exists(target.uri(name)) for name in result.files):
            raise InputError(f"{target.folder}: was not updated, because {obstacle}, {REDO_ADVICE}.")


def export_all(
    dataset_folder: str,
    to: str,
    format_name: str,
    *,
    clip_id: str | None = None,
    kept: bool | None = None,
    commercial: bool = False,
    shot: bool = False,
    size: str = "source",
    motion: bool = True,
    redo: bool = False,
    workers: int | None = None,
    address: str | None = None,
) -> None:
    """Writes clips in the format of another tool, or updates an earlier export, and prints the result.

    Args:
        dataset_folder: The dataset to export.
        to: The folder or bucket of the export.
        format_name: The name of a module in `formats`, with hyphens for underscores.
        clip_id: The only clip to export. By default, all clips that pass the filters are exported.
        kept: Whether to export only what `curate` kept, or also clips with failed labels; see `ClipFilter.of`.
        commercial: Whether to export only clips whose licences allow commercial use.
        shot: Whether to join consecutive clips.
        size: `source`, `stored`, `whole`, WIDTHxHEIGHT, or whole:WIDTHxHEIGHT.
        motion: Whether `npz` files get flow, scene flow and tracks.
        redo: Whether to replace files that came from other options, another dataset, or an input that is now missing,
            and whether the frames in the shards may stand in for larger ones of a missing video.
        workers: The number of worker processes. The default is one per CPU core, as far as memory allows.
        address: The address of a Ray cluster. By default, the workers run on this machine.

    Raises:
        InputError: If no clip passes the filters, if `to` holds something else, or if some clips are not up to date.
    """
    dataset_folder = files.absolute(dataset_folder)
    format_ = load_format(format_name, motion=motion)
    size_choice = parse_size(size, allows_whole=format_.allows_whole)
    if format_.has_video and any(side % 2 for side in size_choice.pixels or ()):
        raise InputError(f"--size {size}: expected an even width and height, which H.264 video needs")

    origin = SourceDataset(dataset_folder)
    settings = {"format": format_name, "size": size, "shot": shot}
    if clip_id is None:
        filters = ClipFilter.of(dataset_folder, kept=kept, commercial=commercial)
    else:
        clip_id = resolve_id(dataset_folder, clip_id)
        filters = ClipFilter.for_clip(dataset_folder, clip_id, kept=kept, commercial=commercial)
    request = ExportRequest(
        clip_id=clip_id,
        shard=current.split_uri(dataset_folder)[1],
        filters=filters,
        has_motion=format_name == "npz" and motion,
        redo=redo,
    )
    reads_videos_on_cluster = address is not None and not size_choice.is_stored
    report = ExportReport(filtered=Counter())
    try:
        filters.check_complete(dataset_folder)
        groups = request.choose_groups(dataset_folder, report.filtered, shot=shot)
        with output.write(to, kinds.EXPORT, inputs=[origin.folder]) as target:
            folder = ExportFolder(target, settings, format_)
            folder.claim(redo=redo)
            journal.record(dataset_folder, "exported", to=files.absolute(to), format=format_name)
            update = ExportUpdate(origin, folder, request, report)
            with CpuWorkers(
                Exporter,
                {
                    "dataset_folder": dataset_folder,
                    "to": target.folder,
                    "format_name": format_name,
                    "size": size,
                    "motion": motion,
                },
                activity="Exporting",
                workers=workers if clip_id is None else 1,
                address=address,
                inputs=[origin.folder, *(filter(files.is_remote, origin.sources) if reads_videos_on_cluster else ())],
                outputs=[target],
            ) as cpu_workers:
                update.write(groups, cpu_workers)
            update.finish()
    except InputError as error:
        if output.kind_of(to) is kinds.EXPORT:
            # A dataset without any labeled clip, as after a failed `annotate`, is no reason to empty the export.
            is_all_filtered = isinstance(error, NoClipPasses) and bool(report.filtered)
            with output.write(to, kinds.EXPORT, inputs=[origin.folder]) as target:
                _withdraw_clips(origin, ExportFolder(target, settings, format_), request, is_all_filtered)
        raise
    if clip_id is not None:
        _warn_if_dropped(origin, clip_id)
    report.show(to, format_, size_choice)


def _withdraw_clips(origin: SourceDataset, folder: ExportFolder, request: ExportRequest, is_all_filtered: bool) -> None:
    """Deletes the removed clips from an export whose update was refused, and corrects the licences of the others.

    `is_all_filtered` means that the filters reject every clip, so that those which once passed them must go too.
    """
    try:
        folder.claim()
    except InputError:  # the folder has other settings or an edited list
        is_all_filtered = False

    report = ExportReport(filtered=Counter())
    ExportUpdate(origin, folder, replace(request, redo=False), report).finish(knows_clips=is_all_filtered)
    report.show_deletions()
