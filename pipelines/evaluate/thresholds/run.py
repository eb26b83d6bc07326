"""`worldreel evaluate calibrate`: measures how well the checks find artificial and real label errors.

Each function prints a page of Markdown and returns it. If `to` is given, it also writes the page to that file.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ....curate.config import CurateRecipe
from ....curate.verdicts import quality, reviews, rules
from ....shared import files, output, shards
from ....shared.errors import InputError
from ....shared.process import messages
from ..ground_truth import filmed, layouts
from ..labels import criteria
from ..labels.compare import compare
from ..labels.run import evaluate_labels
from . import corruption_report, report
from .report import ReferenceVerdicts


def corrupt_and_measure(dataset_folder: str, recipe: CurateRecipe, to: str | None) -> str:
    """Corrupts the true labels of a dataset folder in known ways, and prints how many of the errors each check finds.

    Raises InputError if a clip has no true depth, cameras, flow and motion.
    """
    _check_page(to)
    for table in shards.iter_index(dataset_folder):
        for row in table.filter(pc.equal(table["status"], "annotated")).to_pylist():  # pyright: ignore[reportAttributeAccessIssue]
            labels = dict(row["annotators"] or ())
            missing = [label for label in ("depth", "cameras", "flow", "motion") if label not in labels]
            is_renamed_video = row["source_sha256"] and row["dataset"] != "capture"  # a list may name its dataset
            if missing or row["dataset"] == "video" or is_renamed_video:
                why = f"has no {' or '.join(missing)}" if missing else f"has estimated labels ({labels['depth']})"
                raise InputError(
                    f"{dataset_folder}: clip {row['clip_id']} {why}, expected the ground truth of a dataset; "
                    "to judge estimated labels, give --truth FOLDER or --filmed FOLDER"
                )

    observed = corruption_report.score_corruptions(shards.read_clips(dataset_folder))
    command = f"worldreel evaluate calibrate {dataset_folder}"
    return _print_page(corruption_report.format_report(observed, recipe.checks, command), to)


def compare_with_truth(dataset_folder: str, truth: str, recipe: CurateRecipe, to: str | None) -> str:
    """Reports whether `curate` keeps the clips whose labels are accurate, according to exact ground truth.

    Prints and returns the report, and writes it to `to` if given. Raises InputError if no clip has ground truth.
    """
    _check_page(to)
    table, result = evaluate_labels(dataset_folder, truth)
    messages.result(*table.splitlines(), "")

    judged, ids = _judge(dataset_folder, result["clips"], recipe)
    errors = [{name: value for name, value in result["clips"][i].items() if isinstance(value, float)} for i in ids]
    reference = ReferenceVerdicts.from_errors(errors, criteria.EXACT)
    command = f"worldreel evaluate calibrate {dataset_folder} --truth {truth}"
    return _print_page(report.format_report(judged, reference, recipe, command), to)


def compare_with_real(
    dataset_folder: str,
    folder: str,
    recipe: CurateRecipe,
    to: str | None,
    *,
    static: Sequence[str],
    held_out: Sequence[str],
) -> str:
    """Reports whether `curate` keeps the clips whose labels are accurate, on real videos with ground truth.

    Args:
        folder: The folder of benchmark sequences, such as those of TUM RGB-D.
        to: A file for the report, which is also printed and returned.
        static: Shell patterns of the sequences in which nothing moves.
        held_out: Shell patterns of the sequences that are counted separately, and that no threshold is fitted on.

    Raises:
        InputError: If no clip has ground truth.
    """
    _check_page(to)
    sequences = layouts.find(Path(folder))
    static, held_out = (layouts.match_names(list(sequences), patterns) for patterns in (static, held_out))
    rows, omitted = filmed.match_rows(Path(dataset_folder), sequences)
    for sentence in omitted:
        messages.warning(sentence)

    errors = {}
    is_held_out = {}
    for name, clip, truth in filmed.read_clips(Path(dataset_folder), rows, sequences, static):
        if criteria.REAL.has_ground_truth(measured := compare(clip, truth)):
            errors[clip.id] = measured
            is_held_out[clip.id] = name in held_out
    if not errors:
        raise InputError(
            f"{folder}: has ground truth for no clip of {dataset_folder}, expected poses, depth, masks or a track"
        )
    if len(errors) < len(rows):
        messages.warning(f"Clips without ground truth, which are not scored: {len(rows) - len(errors)}")

    judged, ids = _judge(dataset_folder, errors, recipe)
    reference = ReferenceVerdicts.from_errors([errors[clip_id] for clip_id in ids], criteria.REAL)
    command = f"worldreel evaluate calibrate {dataset_folder} --filmed {folder}"
    held_out_mask = np.array([is_held_out[clip_id] for clip_id in ids])
    return _print_page(report.format_report(judged, reference, recipe, command, held_out_mask), to)


def compare_with_reviews(dataset_folder: str, file: str, recipe: CurateRecipe, to: str | None) -> str:
    """Reports how well the keep-or-drop verdicts of `curate` agree with a person's reviews in `file`.

    Prints and returns the report, and writes it to `to` if given. Raises InputError if no clip was reviewed.
    """
    _check_page(to)
    marks = _read_marks(dataset_folder, file)
    judged, ids = _judge(dataset_folder, marks, recipe)
    if not ids:
        raise InputError(f"{dataset_folder}: holds none of the {len(marks)} clips that are reviewed in {file}")
    if len(ids) < len(marks):
        messages.warning(
            f"Reviews that are ignored, because their clips are not in the dataset folder: {len(marks) - len(ids)}"
        )

    reference = ReferenceVerdicts(name="the person", marks=np.array([" and ".join(marks[clip_id]) for clip_id in ids]))
    command = f"worldreel evaluate calibrate {dataset_folder} --reviews {file}"
    return _print_page(report.format_report(judged, reference, recipe, command), to)


def _read_marks(dataset_folder: str, file: str) -> reviews.MarksByClip:
    """Reads the marks of a file of reviews, without any `keep` that has lapsed."""
    content, stored = reviews.read(file), reviews.read_stored(dataset_folder)
    if isinstance(content, reviews.Reviews):  # a page saves only changes to the reviews that the dataset has
        return reviews.withdraw_lapsed(dataset_folder, reviews.apply_file(stored, file)).by_clip

    written = reviews.Reviews().with_written(content).by_clip
    new_keeps = {clip: "keep" for clip in written if "keep" in written[clip] and (clip, "keep") not in stored.history}
    current = reviews.withdraw_lapsed(dataset_folder, stored.with_written(new_keeps)).by_clip
    return {clip: marks for clip, marks in written.items() if "keep" not in marks or marks == current.get(clip)}


def _judge(dataset_folder: str, clip_ids: Iterable[str], recipe: CurateRecipe) -> tuple[rules.JudgedTable, list[str]]:
    """Applies the curation thresholds to some clips, and returns the verdicts and the clip IDs in the same order."""
    ids = pa.array(list(clip_ids), pa.string())
    indexes = [index.filter(pc.is_in(index["clip_id"], ids)) for index in shards.iter_index(dataset_folder)]  # pyright: ignore[reportAttributeAccessIssue]
    rows = pa.concat_tables(indexes, promote_options="default")
    judged = rules.judge(rows, recipe)
    quality.reject_accumulated_errors(judged, recipe)
    return judged, rows["clip_id"].to_pylist()


def _check_page(to: str | None) -> None:
    """Raises InputError if writing to `to` would overwrite anything but an earlier calibration report."""
    if to is not None:
        output.check_file(to, rb"# (Verdicts and |How well the checks find |How good the (gates|verdicts) are)")


def _print_page(page: str, to: str | None) -> str:
    if to is not None:
        files.write_whole(to, page.encode())
    messages.result(*page.splitlines())
    return page
