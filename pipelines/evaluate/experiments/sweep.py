"""`worldreel evaluate sweep`: do stricter thresholds on label errors give a better model?

Every point of the sweep selects, trains and measures, in a folder that holds its selection, run and result. The same command
continues an interrupted sweep. All points are measured on the same held-out clips, on which none is trained.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import yaml

from ....curate import select
from ....curate.config import CurateRecipe
from ....curate.verdicts import clip_lists, reviews
from ....shared import files, output, shards
from ....shared.config import dump, load, precedence
from ....shared.errors import InputError
from ....shared.files import url_secrets
from ....shared.geometry import metrics
from ....shared.output import kinds
from ....shared.process import device, messages
from ....shared.shards import current
from ....shared.shards.kept import sampling_weights
from ....shared.shards.selection import CURATED, SELECTION, read_selection, write_selection
from ....train.config import TrainRecipe
from ....train.data.stream import Stream
from ...sources import lists
from ...train import rooms
from ...train.run import train
from .. import tables
from ..model import decoder
from .filmed import TRACK_ERROR, RealWindows
from .seeds import Measures, format_mean, plot
from .sweep_points import NO_CHECKS, Point, SweepRecipe, curate_recipe, points

MEASURES = {
    "depth log-RMSE scaled": "↓",
    "d1.25 scaled": "↑",
    "camera position": "↓",
    "camera angle": "↓",
    "mask IoU": "↑",
    "scene flow moving": "↓",
    "scene flow static": "↓",
    TRACK_ERROR: "↓",
}
"""The errors of the decoder that are reported, with the direction in which each is better."""
TRIVIAL = "trivial prediction"


@dataclass(frozen=True, kw_only=True)
class _HeldOut:
    """What every point is measured on."""

    sources: Collection[str]
    """The videos that no point trains on."""
    validation: pa.Table
    """The rows of the validation split in each point's selection."""
    num_clips: int
    measure: Callable[[decoder.Predict], Measures]


def sweep(out: str, folder: str, recipe: SweepRecipe) -> list[dict[str, Any]]:
    """Runs all points that are not done, and writes and prints a table and a plot. Returns one row per point.

    Raises InputError if `folder` holds another sweep, or if no clip is held out.
    """
    root = Path(folder)
    working = ["points", "held_out", "sweep.json", "sweep.yaml", "table.md", "sweep.png"]
    with output.write(folder, kinds.SWEEP, working=working, inputs=[out, recipe.held_out or out]):
        device.announce(is_large=True)
        recipe = _with_saved_options(root, _with_public_lists(recipe))
        definition = _check_definition(root, out, recipe)
        held_out = _hold_out_real(out, recipe) if recipe.filmed else _hold_out_annotated(out, root, recipe)
        trivial = held_out.measure(decoder.predict_constant)
        files.write_whole(str(root / "sweep.json"), (json.dumps(definition, indent=1) + "\n").encode())
        files.write_whole(str(root / "sweep.yaml"), definition["recipe"].encode())
        results: list[dict[str, Any]] = []
        for number, point in enumerate(points(recipe)):
            place = root / "points" / f"{number:03d}"
            if not (place / "result.json").exists():
                result = _run_point(out, place, point, recipe, held_out, results)
                files.write_whole(str(place / "result.json"), (json.dumps(result, indent=1) + "\n").encode())
            results.append(json.loads((place / "result.json").read_text()))
            _write_results(root, results, trivial)
    messages.result(*(root / "table.md").read_text("utf-8").splitlines())
    messages.result("", f"Table: {root / 'table.md'}", f"Plot: {root / 'sweep.png'}")
    return results


def _with_public_lists(recipe: SweepRecipe) -> SweepRecipe:
    """The recipe as it may be stored: only this process knows the signatures of its lists and reviews."""
    named = {option: getattr(recipe.curate, option) for option in ("reviews", *clip_lists.OPTIONS)}
    public = {option: url_secrets.remember(uri) for option, uri in named.items() if uri}
    return recipe.changed(curate=recipe.curate.changed(**public)) if public else recipe


def _with_saved_options(root: Path, recipe: SweepRecipe) -> SweepRecipe:
    """The recipe with the sweep's own values for the options that it does not set, if the sweep exists."""
    path = root / "sweep.json"
    if not path.exists():
        return recipe
    filled = precedence.fill(recipe, load(SweepRecipe, yaml.safe_load(json.loads(path.read_text())["recipe"])))
    if kept := precedence.describe_kept(str(root), recipe, filled):
        messages.note(kept)
    return filled


def _check_definition(root: Path, out: str, recipe: SweepRecipe) -> dict[str, str]:
    """Returns the recipe and a hash of the clips. Raises InputError if the sweep began with others: its rows would not compare."""
    now = {"recipe": dump(recipe), "indexes": _fingerprint(out)}
    if recipe.held_out:
        now["held_out_indexes"] = _fingerprint(recipe.held_out)
    if recipe.filmed:
        now["held_out_indexes"] = lists.stamp_tree(recipe.filmed)
    path = root / "sweep.json"
    before = json.loads(path.read_text()) if path.exists() else dict(now)
    # an earlier release wrote fewer options
    before["recipe"] = dump(load(SweepRecipe, yaml.safe_load(before["recipe"])))
    descriptions = {"recipe": "another recipe", "indexes": "other clips", "held_out_indexes": "other clips held out"}
    for name, other in descriptions.items():
        if before.get(name) != now.get(name):
            raise InputError(
                f"{root}: holds a sweep with {other}. Use the same data and its sweep.yaml, or a new folder."
            )
    return now


def _fingerprint(out: str) -> str:
    """A hash that changes with the current shards of a dataset folder, and with its reviews."""
    folder = shards.folder_of(out)
    lines = [
        f"{files.join(folder, name)}.parquet {files.identity(shard.index)}{shard.version}\n"
        for name, shard in current.list_current(folder).items()
    ]
    marks = map(str, sorted((reviews.read_stored(out) or {}).items()))
    return hashlib.blake2b("".join((*lines, *marks)).encode(), digest_size=16).hexdigest()


def _hold_out_real(out: str, recipe: SweepRecipe) -> _HeldOut:
    windows = RealWindows(out, recipe.filmed, recipe.held_out_sequences, recipe.train.sizes[0])
    for note in windows.notes:
        messages.warning(note)
    return _HeldOut(
        sources=windows.sources,
        validation=CURATED.empty_table(),
        num_clips=len(windows.by_clip),
        measure=windows.measure,
    )


def _hold_out_annotated(out: str, root: Path, recipe: SweepRecipe) -> _HeldOut:
    """The clips of `recipe.held_out`, or else the validation split of the dataset folder, with their own labels."""
    if recipe.held_out:
        rows = _select(recipe.held_out, CurateRecipe(checks=NO_CHECKS, duplicates=None), root / "held_out")
    else:
        rows = _select(out, recipe.curate, root / "held_out").filter(pc.field("split") == "validation")
    kept = _with_split(rows.filter(rows["keep"]), "validation")
    if not len(kept):
        raise InputError(
            f"{recipe.held_out or out}: no clip is held out for evaluation. Raise curate.splits.validation, "
            "or set held_out."
        )
    # Without the pixel filter, all points are measured on the same pixels.
    stream = Stream(kept.replace_schema_metadata(), sizes=recipe.train.sizes, splits=("validation",))
    batches = list(decoder.read_batches(stream, str(root), recipe.train, recipe.held_out_clips))

    def measure(predict: decoder.Predict) -> Measures:
        return metrics.average([decoder.measure_prediction(predict(batch), batch) for batch in batches])

    return _HeldOut(sources=kept["source"].to_pylist(), validation=kept, num_clips=len(batches), measure=measure)


def _select(out: str, recipe: CurateRecipe, folder: Path) -> pa.Table:
    """Curates the dataset folder into the folder, and returns all rows with their verdicts."""
    select.curate(out, recipe, to=str(folder))
    return _read_rows(str(folder), out, CURATED)


def _read_rows(folder: str, out: str, schema: pa.Schema) -> pa.Table:
    """Reads a selection of clips of `out`. Shards get absolute URIs, so that several selections can be joined."""
    table = read_selection(folder, schema.names)
    assert table is not None
    absolute = out if files.is_remote(out) else str(Path(out).resolve())
    shard = pa.array([files.join(absolute, name) for name in table["shard"].to_pylist()], pa.string())
    return table.set_column(table.column_names.index("shard"), "shard", shard).cast(schema)


def _with_split(table: pa.Table, split: str) -> pa.Table:
    return table.set_column(table.column_names.index("split"), "split", pa.repeat(split, len(table)))


def _run_point(
    out: str, place: Path, point: Point, recipe: SweepRecipe, held_out: _HeldOut, done: list[dict[str, Any]]
) -> dict[str, Any]:
    """Selects, trains and measures one point. If an earlier point has the same selection and seed, its result is copied."""
    root = place.parent.parent
    curate = curate_recipe(recipe, point)
    training = recipe.train.changed(
        seed=point.seed, model=recipe.train.model.changed(seed=point.seed), shards_elsewhere=True
    )
    kept = CURATED.empty_table()
    if not point.only_rooms:
        kept = _for_training(_select(out, curate, place / "curated"), held_out, training)
    if point.control:
        original = point.changed(control=False).label, point.seed
        kept = _sample_rows(
            kept, next(row["clips"] for row in done if (row["label"], row["seed"]) == original), point.seed
        )
    row: dict[str, Any] = {"label": point.label, **point.model_dump(), "clips": len(kept), "run": "", "measures": {}}
    if not len(kept) and not point.only_rooms:
        return row | {"note": "no clip is kept"}
    if source := rooms.source_of(recipe.synthetic):
        synthetic = rooms.render(
            str(recipe.rooms or recipe.worlds), root / source.name, training.sizes[0], source=source
        )
        training = training.changed(mixture=_shares(kept, training) | {source.name: 1.0})
        kept = pa.concat_tables([kept, _read_rows(synthetic, synthetic, SELECTION)], promote_options="default")
    kept = kept.replace_schema_metadata(curate.pixels.metadata())
    write_selection(place, [kept, held_out.validation], kept.schema)
    selection = Stream(kept, sizes=training.sizes, partial_clips=training.partial_clips).hash
    for other in done:
        if (other.get("selection"), other["seed"]) == (selection, point.seed):
            same = {name: other[name] for name in ("run", "measures", "selection", "held_out")}
            return row | same | {"note": f"the selection of {other['label']}"}
    train(str(place), str(place / "run"), training)
    with decoder.load_decoder(place / "run" / "model", training) as predict:
        errors = held_out.measure(predict)
    return row | {
        "run": str((place / "run").relative_to(root)),
        "selection": selection,
        "held_out": held_out.num_clips,
        "measures": {name: errors[name] for name in MEASURES if name in errors},
    }


def _for_training(rows: pa.Table, held_out: _HeldOut, recipe: TrainRecipe) -> pa.Table:
    """The rows that training can sample, without the held-out videos and their duplicates, which have the same `split_key`."""
    keys = rows.filter(pc.field("source").isin(list(held_out.sources)))["split_key"]
    rows = rows.filter(~pc.field("split_key").isin(keys))
    return _with_split(rows.filter(_weights(rows, recipe) > 0), "train")


def _weights(rows: pa.Table, recipe: TrainRecipe) -> np.ndarray:
    min_frames = min(size.frames for size in recipe.sizes)
    weights = (sampling_weights(batch, recipe.partial_clips, min_frames) for batch in rows.to_batches() if len(batch))
    return np.concatenate([np.zeros(0), *weights])


def _shares(rows: pa.Table, recipe: TrainRecipe) -> dict[str, float]:
    """The share of each dataset among the training samples from these rows."""
    weights = _weights(rows, recipe)
    shares = defaultdict[str, float](float)
    for dataset, share in zip(rows["dataset"].to_pylist(), (weights / weights.sum()).tolist()):
        shares[dataset] += share
    return dict(shares)


def _sample_rows(table: pa.Table, number: int, seed: int) -> pa.Table:
    rng = np.random.default_rng([seed, number])
    return table.take(pa.array(np.sort(rng.choice(len(table), min(number, len(table)), replace=False))))


def _write_results(root: Path, results: list[dict[str, Any]], trivial: Measures) -> None:
    """Writes the plot and the table, which has a row for each set of thresholds."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for row in results:
        groups.setdefault(row["label"], []).append(row)
    runs = {label: [row["measures"] | {"clips": row["clips"]} for row in rows] for label, rows in groups.items()}
    titles = {
        f"{name} {arrow}": name for name, arrow in MEASURES.items() if any(name in r["measures"] for r in results)
    }
    lines = [(TRIVIAL, 0, 0, *(format_mean([trivial], name) for name in titles.values()), "")]
    for label, rows in groups.items():
        means = (format_mean(runs[label], name) for name in titles.values())
        lines.append((label, rows[0]["clips"], len(rows), *means, rows[0].get("note", "")))
    table = tables.markdown(("thresholds", "training clips", "seeds", *titles, ""), lines)
    files.write_whole(str(root / "table.md"), (table + "\n").encode())
    plot(root / "sweep.png", {TRIVIAL: [trivial], **runs}, {"training clips": "clips", **titles})
