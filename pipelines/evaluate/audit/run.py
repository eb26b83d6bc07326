"""`worldreel evaluate audit`: finds wrong labels of a dataset or a run, by comparing them with flow measured in each clip's frames.

REPORT has the layout of an annotated run: its index has one row per clip with the findings, its selection keeps the clips with
correct labels, and its pages show the others. Work is done shard by shard; finished shards are not done again.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import torch
from jaxtyping import Int64

from annotate.datasets.dataset import Dataset, Footage
from annotate.datasets.importing import clips
from annotate.flow.dis import Dis
from annotate.ingest.cut import Cut
from curate.config import CurateRecipe
from curate.corpus.sorted_rows import hash_texts
from curate.report import gallery
from curate.report.page import page
from curate.report.summary import Summary
from pipelines import sources
from pipelines.engine import parallel
from pipelines.evaluate.audit import diagnose
from pipelines.evaluate.audit.diagnose import Audit, MeasuredFlow
from pipelines.evaluate.ground_truth.sources import annotated_rows
from pipelines.sources import datasets
from shared import files, output, shards
from shared.clip import AnnotatedClip
from shared.config import digest
from shared.errors import InputError
from shared.geometry import warp
from shared.shards.selection import SELECTION, write_selection

CLIPS_PER_SHARD = 32
FRAMES, WIDTH = 13, 160
"""Only this many frames of a clip are examined, with labels reduced to about this width."""
STEPS = (1, 4)
"""Flow is measured between frames this far apart."""
CUT = Cut(frames=17, fps=8.0, max_clips_per_shot=1)
"""The options by which clips are cut from the scenes of a dataset."""
_SEPARATOR = " | "
"""The text between verdict and findings in the `reason` of an index row."""


@dataclass(frozen=True, kw_only=True)
class _Part:
    """The clips of one shard of the report."""

    name: str
    source: str
    items: Sequence[str]
    """Uris of a dataset's scenes, or SHARD/CLIP_ID for the clips of a run."""
    report: str
    repair: str | None


def audit(
    source: str,
    to: str,
    *,
    sample: int | None = None,
    repair: str | None = None,
    workers: int | None = None,
    address: str | None = None,
) -> Summary:
    """Audits SOURCE, a dataset (`KIND:FOLDER`) or the folder of an annotated run. Writes the findings to the folder `to`.

    `sample` audits only this many clips, chosen by a hash of their names. `repair` is a folder for shards of the clips with correct
    labels or errors that can be repaired with certainty. Runs in `workers` processes of this machine, or on the Ray cluster at
    `address`. Raises InputError if there is nothing to audit, and if the cluster's machines do not share the folder.
    """
    source, to = sources.canonical(source), files.absolute(to)  # a cluster's processes run in other folders
    repair = None if repair is None else files.absolute(repair)
    items = _list_items(source, sample)
    parts = [
        _Part(name=f"audit-{number:06d}-{digest(group, 6)}", source=source, items=group, report=to, repair=repair)
        for number, group in enumerate(iter(lambda: list(itertools.islice(items, CLIPS_PER_SHARD)), []))
    ]
    if not parts:
        raise InputError(f"{source}: holds no labels to audit")
    names, folder = {part.name for part in parts}, files.join(to, "shards")
    for uri in list(files.list_files(folder, (".tar", ".parquet"))) if files.exists(folder) else ():
        if uri.rpartition("/")[2].partition(".")[0] not in names:
            files.remove(uri)  # left by an earlier audit of other clips
    remaining = [part for part in parts if not _is_done(part)]
    parallel.for_each(remaining, _audit_part, address=address, workers=workers)
    if not all(map(_is_done, remaining)):
        raise InputError(
            f"{to}: is another folder on other machines of the cluster; use a disk that all share, or a bucket"
        )
    summary = Summary()
    write_selection(to, _read_verdicts(to, summary))
    uri = files.join(to, "report", "index.html")
    with output.write(to, output.kinds.AUDIT) as target:
        cards = gallery.cards(target, CurateRecipe())
    files.write_whole(uri, page(to, summary, CurateRecipe(), [], cards).encode())
    print(_format_summary(summary))
    print(uri)
    return summary


def examine(clip: AnnotatedClip) -> Audit:
    """Finds what is wrong with a clip's labels, from its first frames at a small size."""
    small = _reduce(clip)
    return diagnose.audit(small, _measure_flow(small))


def _list_items(source: str, sample: int | None) -> Iterator[str]:
    """The clips to audit, as in `_Part.items`. A sample is in the order of the hashes."""
    is_dataset = sources.parse_dataset(source) is not None
    if is_dataset:
        items = (entry.uri for entry in sources.entries(source))
    else:
        items = (f"{row['shard']}/{row['clip_id']}" for row in annotated_rows(source))
    if sample is None:
        return items
    all_items = list(items)
    names = pa.array([item if is_dataset else item.rpartition("/")[2] for item in all_items], pa.string())
    order = np.argsort(hash_texts(names))[:sample]
    return iter([all_items[number] for number in order.tolist()])


def _is_done(part: _Part) -> bool:
    folder = files.join(part.report, "shards")
    repaired = part.repair is None or shards.is_committed(files.join(part.repair, "shards"), part.name)
    return repaired and shards.is_committed(folder, part.name)


def _audit_part(part: _Part) -> None:
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    audited: list[tuple[str, dict[str, bytes], dict[str, Any]]] = []
    repaired: list[tuple[str, dict[str, bytes], dict[str, Any]]] = []
    for item, dataset, read in _list_readers(part):
        try:
            clip = read()
        except ValueError as error:
            row = {"clip_id": digest(item), "status": "failed", "reason": str(error), "source": item}
            audited.append((row["clip_id"], {}, row))
            continue
        result = examine(clip)
        reason = _SEPARATOR.join((result.verdict, *(f"{one.cause} ({one.evidence})" for one in result.findings)))
        scored = clip.with_(scores={} if result.agreement is None else {"audit_agreement": result.agreement})
        row = shards.index_row(scored, dataset=dataset) | {"reason": reason}
        is_shown = result.verdict != "sound" or len(audited) < 4
        audited.append((clip.id, shards.encode(scored, shards.Store()) if is_shown else {}, row))
        if part.repair is not None and result.verdict != "doubtful" and all(one.repair for one in result.findings):
            clip = diagnose.apply_repairs(clip, result.findings)
            repaired.append((clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset=dataset)))
    if part.repair is not None:
        shards.write_shard(files.join(part.repair, "shards"), part.name, repaired)
    shards.write_shard(files.join(part.report, "shards"), part.name, audited)


def _list_readers(part: _Part) -> Iterator[tuple[str, str, Callable[[], AnnotatedClip]]]:
    """Each item with the name of its dataset, and the function that reads its clip."""
    if (named := sources.parse_dataset(part.source)) is not None:
        yield from ((uri, named[0], partial(_clip_of_scene, datasets.DATASETS[named[0]], uri)) for uri in part.items)
        return
    folder = shards.folder_of(part.source)
    for shard, items in itertools.groupby(part.items, lambda item: item.rpartition("/")[0]):
        rows = {row["clip_id"]: row for row in shards.read_index(files.join(folder, shard)).to_pylist()}
        for item in items:
            row = rows[item.rpartition("/")[2]]
            yield item, row["dataset"], partial(shards.read_clip, folder, row)


def _clip_of_scene(dataset: Dataset | Footage, uri: str) -> AnnotatedClip:
    if isinstance(dataset, Footage):
        raise InputError(f"{uri}: {dataset.kind} is real video: annotate it, then audit the run")
    scene = dataset.open(uri)
    span = next((span for span in clips.spans(scene, CUT, {}) if not span.reason), None)
    if span is None:
        raise InputError(f"{uri}: is shorter than {CUT.min_frames} frames")
    return clips.load(scene, span, CUT, dataset.kind)


def _reduce(clip: AnnotatedClip) -> AnnotatedClip:
    """The first frames at a small size: every n-th pixel of depth, flow and masks, averaged colors. Other labels are dropped."""
    first, step = clip.cut(0, min(FRAMES, clip.shape[0]) - 1), max(1, round(clip.shape[2] / WIDTH))
    at = np.s_[:, step // 2 :: step, step // 2 :: step]

    def thin(label: Any, *names: str, divisor: int = 0) -> Any:
        """The label with only these arrays."""
        arrays = {name: array for name, array in vars(label).items() if isinstance(array, np.ndarray)}
        thinned = {
            name: arrays[name][at] / divisor if divisor else arrays[name][at] for name in names if name in arrays
        }
        return replace(label, **dict.fromkeys(arrays) | thinned)

    height, width = first.rgb[at].shape[1:3]
    return first.with_(
        rgb=np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in first.rgb]),
        overlay=None if first.overlay is None else first.overlay[at],
        depth=first.depth and thin(first.depth, "z", "valid", "confidence"),
        cameras=first.cameras and replace(first.cameras, intrinsics=first.cameras.intrinsics / step),
        flow=first.flow and thin(first.flow, "forward", "backward", divisor=step),
        motion=first.motion and thin(first.motion, "dynamic", "scene_flow", "scene_flow_valid"),
        **dict.fromkeys(("points", "key_flow", "tracks")),
        scores=clip.scores,
    )


def _measure_flow(clip: AnnotatedClip) -> MeasuredFlow:
    """Flow between neighboring frames, and from every second frame to the one four later."""
    last = clip.shape[0] - 1
    starts = [(t, t + step) for step in STEPS for t in range(0, last - step + 1, 1 if step == 1 else 2)]
    pairs: Int64[np.ndarray, "N 2"] = np.array(starts)
    model = Dis().load()
    forward, backward = model(clip.rgb, pairs).flow, model(clip.rgb, np.ascontiguousarray(pairs[:, ::-1])).flow
    known = warp.cycle_ok(torch.from_numpy(forward), torch.from_numpy(backward)).numpy()
    return MeasuredFlow(pairs=pairs, flow=forward, known=known)


def _read_verdicts(to: str, summary: Summary) -> Iterator[pa.Table]:
    """Yields the selection, one table for each index of the report, and counts the outcomes in `summary`."""
    outcomes = {"sound": "pass", "doubtful": "flag", "wrong": "fail"}
    for table in shards.iter_index(to):
        rows = []
        for row in table.to_pylist():
            summary.found += 1
            summary.status[row["status"]] += 1
            if row["status"] != "annotated":
                summary.not_annotated = summary.not_annotated or row["reason"]
                continue
            verdict, *reasons = row["reason"].split(_SEPARATOR)
            if verdict == "doubtful":
                reasons = ["depth and cameras explain the measured flow badly, and no cause was found"]
            outcome = outcomes[verdict]
            counted = summary.failed_by if outcome == "fail" else summary.flagged_by
            counted.update(reason.partition(":")[0] for reason in reasons)
            summary.outcome[outcome] += 1
            if outcome == "pass":
                summary.kept += 1
                summary.kept_frames[row["fps"]] += row["num_frames"]
            decision = {"keep": outcome == "pass", "weight": 1.0, "outcome": outcome, "split": "test"}
            rows.append({**row, **decision, "reasons": reasons, "shard": f"shards/{row['shard']}"})
        yield pa.Table.from_pylist(rows, SELECTION)


def _format_summary(summary: Summary) -> str:
    sound, doubtful, wrong = (summary.outcome[outcome] for outcome in ("pass", "flag", "fail"))
    lines = [f"{summary.found} clips: {sound} sound, {doubtful} doubtful, {wrong} wrong"]
    if unread := summary.found - sum(summary.outcome.values()):
        lines.append(f"  {unread} could not be read, for example: {summary.not_annotated}")
    return "\n".join([*lines, *(f"  {number} {cause}" for cause, number in summary.failed_by.most_common())])
