"""`worldreel calibrate`: how well the checks find wrong labels, on corrupted true labels or on the errors of annotators."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from curate.config import CurateRecipe
from curate.verdicts import reviews, rules
from pipelines.evaluate.thresholds import agreement, calibrate, usable
from pipelines.evaluate.thresholds.usable import Usable
from shared import files, shards
from shared.errors import InputError


def corrupt_and_measure(clips: str, recipe: CurateRecipe, to: str | None) -> str:
    """Corrupt the true labels of a run in known ways, and print how many of the errors each check finds.

    Like the others here it prints a page of Markdown, and writes it to the file `to` as well if that is given.
    Raises InputError if a clip has no true depth, cameras, flow and motion.
    """
    for table in shards.iter_index(clips):
        for row in table.filter(pc.equal(table["status"], "annotated")).to_pylist():  # pyright: ignore[reportAttributeAccessIssue]
            labels = dict(row["annotators"] or ())
            missing = [label for label in ("depth", "cameras", "flow", "motion") if label not in labels]
            if missing or row["dataset"] == "video":
                why = f"has no {' or '.join(missing)}" if missing else f"has estimated labels ({labels['depth']})"
                raise InputError(
                    f"{clips}: clip {row['clip_id']} {why}, expected the ground truth of a dataset; to judge estimated labels, "
                    "give --truth TRUE or --filmed FOLDER"
                )
    observed = calibrate.observe(shards.read_clips(clips))
    return _print_page(calibrate.page(observed, recipe.checks, f"worldreel calibrate {clips}"), to)


def compare_with_truth(clips: str, truth: str, recipe: CurateRecipe, to: str | None) -> str:
    """Judge estimated labels by their stored scores, and print how well the verdicts agree with the errors against ground truth.

    Raises InputError if there is truth of none of the clips.
    """
    from pipelines.evaluate.labels import run as evaluate

    table, result = evaluate.evaluate_labels(clips, truth)
    print(table, end="\n\n")
    errors = {
        clip_id: {name: value for name, value in clip.items() if isinstance(value, float)}
        for clip_id, clip in result["clips"].items()
    }
    rows = _index_rows(clips, errors)
    errors_in_order = [errors[clip_id] for clip_id in rows["clip_id"].to_pylist()]
    origin = f"Made by `worldreel calibrate {clips} --truth {truth}`."
    return _print_page(usable.page(rules.judge(rows, recipe), errors_in_order, recipe, Usable(), origin), to)


def compare_with_filmed(
    clips: str, folder: str, recipe: CurateRecipe, to: str | None, *, static: Sequence[str], held_out: Sequence[str]
) -> str:
    """Print how well the verdicts agree with the ground truth of filmed datasets, and which thresholds would agree best.

    `static` and `held_out` are shell patterns of sequences. Raises InputError if no clip of the run has ground truth.
    """
    from pipelines.evaluate.ground_truth import layouts
    from pipelines.evaluate.thresholds import filmed

    sequences = layouts.find(Path(folder))
    static, held_out = (layouts.matching(list(sequences), patterns) for patterns in (static, held_out))
    found = {clip: (name, right) for clip, name, right in filmed.right_labels(Path(clips), sequences, static)}
    if not found:
        raise InputError(f"{folder}: has ground truth for no clip of {clips}, expected poses, depth or masks")
    rows = _index_rows(clips, found)
    names, labels = zip(*(found[clip_id] for clip_id in rows["clip_id"].to_pylist()))
    command = f"worldreel calibrate {clips} --filmed {folder}"
    page = filmed.page(rules.judge(rows, recipe), labels, np.isin(names, held_out), recipe, command)
    return _print_page(page, to)


def compare_with_reviews(clips: str, file: str, recipe: CurateRecipe, to: str | None) -> str:
    """Print how well the verdicts agree with a person's reviews, and which thresholds would agree best.

    Raises InputError if the run has none of the reviewed clips.
    """
    reviewed = reviews.read(file)
    rows = _index_rows(clips, reviewed)
    if not len(rows):
        raise InputError(f"{clips}: holds none of the {len(reviewed)} clips of {file}")
    command = f"worldreel calibrate {clips} --reviews {file}"
    return _print_page(agreement.page(rules.judge(rows, recipe), reviewed, recipe, command), to)


def _index_rows(clips: str, clip_ids: Iterable[str]) -> pa.Table:
    ids = pa.array(list(clip_ids), pa.string())
    indexes = [index.filter(pc.is_in(index["clip_id"], ids)) for index in shards.iter_index(clips)]  # pyright: ignore[reportAttributeAccessIssue]
    return pa.concat_tables(indexes, promote_options="default")


def _print_page(page: str, to: str | None) -> str:
    if to is not None:
        files.write_whole(to, page.encode())
    print(page)
    return page
