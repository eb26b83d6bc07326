"""`worldreel evaluate sweep`: do stricter thresholds on label errors give a better model?

Every point of the sweep selects, trains and measures, in a folder that holds its selection, run and result. The same command
continues an interrupted sweep. All points are measured on the same held-out clips, on which none is trained.
"""

import hashlib
import itertools
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import yaml
from pydantic import Field, model_validator

from ....curate import select
from ....curate.checks import Checks
from ....curate.config import CurateRecipe, Report, Splits
from ....curate.verdicts import reviews
from ....shared import files, output, shards
from ....shared.config import Config, dump, load
from ....shared.errors import InputError
from ....shared.files import paths
from ....shared.old_names import OldOptions, below
from ....shared.output import kinds
from ....shared.process import device
from ....shared.shards import current
from ....shared.shards.selection import SELECTION, read_selection, write_selection
from ....train.config import Decoder, Logging, Phase, TrainRecipe
from ....train.data.stream import Stream
from ....train.experiments.recipes import TINY
from ...train.run import train
from .. import tables
from ..model import decoder
from ..thresholds.strictness import tighten
from .seeds import format_mean, plot

DECODER_ONLY = TINY.changed(
    splits=("train",),
    phases=(Phase(stage=Decoder(), steps=300, learning_rate=1e-3),),
    logging=Logging(every=10, validate_every=0, tensorboard=False, bar=False),
)
"""Trains only the decoder, on clean latents: of all parts it learns fastest, and depends most on the labels."""

MEASURES = {
    "depth log-RMSE scaled": "↓",
    "d1.25 scaled": "↑",
    "camera position": "↓",
    "camera angle": "↓",
    "mask IoU": "↑",
    "scene flow moving": "↓",
    "scene flow static": "↓",
}
"""The errors of the decoder that are reported, with the direction in which each is better."""


class SweepRecipe(Config):
    """What is varied, and how each point selects, trains and is measured."""

    strictness: Annotated[tuple[Annotated[float, Field(ge=0)], ...], Field(min_length=1)] = (0.0, 0.5, 1.0, 2.0)
    """Factors by which thresholds on label errors are stricter than those of `curate`; 0: no such thresholds."""
    vary: dict[str, tuple[float | None, ...]] = Field(default_factory=dict)
    """Further options of `curate` to vary, by path: {pixels.residual_px: [1, 3, null]}. Every combination is a point."""
    control: bool = False
    """Add a control to every point: training on as many clips, drawn at random from those of strictness 0. It shows which effects
    come from the labels and which from the number of clips."""
    seeds: Annotated[tuple[int, ...], Field(min_length=1)] = (0,)
    """Every point is trained with each seed. Differences between seeds are not caused by the labels."""
    held_out: str = ""
    """Another annotated folder with true labels to measure on; empty: the validation split of OUT, with its own labels."""
    held_out_clips: Annotated[int, Field(ge=1)] = 64
    curate: CurateRecipe = CurateRecipe(splits=Splits(validation=0.2, test=0), report=Report(previews=0))
    train: TrainRecipe = DECODER_ONLY

    old_options: ClassVar[OldOptions] = {
        **below("train", TrainRecipe.old_options),
        **below("curate", CurateRecipe.old_options),
    }

    @model_validator(mode="after")
    def _points_exist(self) -> "SweepRecipe":
        if self.train.splits != ("train",):
            raise InputError(
                f"train.splits is {self.train.splits}: a sweep trains on `train` alone and measures on the rest"
            )
        points(self)
        return self


def sweep_recipe(name_or_file: str, overrides: Sequence[str]) -> SweepRecipe:
    """`default` or a YAML file, with `--set` overrides."""
    return load(
        SweepRecipe, SweepRecipe() if name_or_file == "default" else paths.of(name_or_file), overrides, advise=True
    )


class Point(Config):
    """One selection and one seed."""

    strictness: float
    varied: dict[str, float | None]
    seed: int
    control: bool = False
    """Train on as many clips as this point keeps, drawn from those that strictness 0 keeps."""

    @property
    def label(self) -> str:
        more = "".join(
            f", {path.rpartition('.')[2]} {'off' if v is None else f'{v:g}'}" for path, v in self.varied.items()
        )
        return f"strictness {self.strictness:g}{more}{', as many at random' if self.control else ''}"


def points(recipe: SweepRecipe) -> list[Point]:
    """Every combination, in the order of the recipe. Raises InputError if `vary` names no option of `curate`."""
    result = []
    combinations = itertools.product(recipe.strictness, itertools.product(*recipe.vary.values()), recipe.seeds)
    for strictness, values, seed in combinations:
        point = Point(strictness=strictness, varied=dict(zip(recipe.vary, values)), seed=seed)
        _curate_recipe(recipe, point)
        result.append(point)
        if recipe.control and strictness > 0:
            result.append(point.model_copy(update={"control": True}))
    return result


def _curate_recipe(recipe: SweepRecipe, point: Point) -> CurateRecipe:
    overrides = [f"{path}={'null' if value is None else value}" for path, value in point.varied.items()]
    chosen = load(CurateRecipe, recipe.curate, overrides)
    return chosen.model_copy(update={"checks": tighten(chosen.checks, 0.0 if point.control else point.strictness)})


def sweep(out: str, folder: str, recipe: SweepRecipe) -> list[dict[str, Any]]:
    """Runs all points that are not done, and writes and prints a table and a plot. Returns one row per point.

    Raises InputError if `folder` holds another sweep, or if no clip is held out.
    """
    root = Path(folder)
    working = ["points", "held_out", "sweep.json", "sweep.yaml", "table.md", "sweep.png"]
    with output.write(folder, kinds.SWEEP, working=working, inputs=[out, recipe.held_out or out]):
        device.announce(is_large=True)
        definition = _check_definition(root, out, recipe)
        held_out = _select_held_out(out, root, recipe)
        files.write_whole(str(root / "sweep.json"), (json.dumps(definition, indent=1) + "\n").encode())
        files.write_whole(str(root / "sweep.yaml"), definition["recipe"].encode())
        results: list[dict[str, Any]] = []
        for number, point in enumerate(points(recipe)):
            place = root / "points" / f"{number:03d}"
            if not (place / "result.json").exists():
                result = _run_point(out, place, point, recipe, held_out, results)
                files.write_whole(str(place / "result.json"), (json.dumps(result, indent=1) + "\n").encode())
            results.append(json.loads((place / "result.json").read_text()))
            _write_results(root, results)
    print((root / "table.md").read_text(), end="")
    print(f"{root / 'table.md'}  {root / 'sweep.png'}")
    return results


def _check_definition(root: Path, out: str, recipe: SweepRecipe) -> dict[str, str]:
    """Returns the recipe and a hash of the clips. Raises InputError if the sweep began with others: its rows would not compare."""
    now = {"recipe": dump(recipe), "indexes": _fingerprint(out)}
    if recipe.held_out:
        now["held_out_indexes"] = _fingerprint(recipe.held_out)
    path = root / "sweep.json"
    before = json.loads(path.read_text()) if path.exists() else dict(now)
    # an earlier release wrote fewer options
    before["recipe"] = dump(load(SweepRecipe, yaml.safe_load(before["recipe"])))
    descriptions = {"recipe": "another recipe", "indexes": "other clips", "held_out_indexes": "other clips held out"}
    for name, other in descriptions.items():
        if before.get(name) != now.get(name):
            raise InputError(f"{root}: holds a sweep with {other}, expected the same (sweep.yaml) or a new folder")
    return now


def _fingerprint(out: str) -> str:
    """A hash that changes with the current shards of an annotated folder, and with its reviews."""
    folder = shards.folder_of(out)
    lines = [
        f"{files.join(folder, name)}.parquet {files.identity(shard.index)}{shard.version}\n"
        for name, shard in current.list_current(folder).items()
    ]
    marks = map(str, sorted((reviews.read_stored(out) or {}).items()))
    return hashlib.blake2b("".join((*lines, *marks)).encode(), digest_size=16).hexdigest()


def _select_held_out(out: str, root: Path, recipe: SweepRecipe) -> pa.Table:
    """The clips that every point is measured on, as the validation split."""
    if recipe.held_out:
        keep_all = CurateRecipe(checks=Checks(**dict.fromkeys(Checks.model_fields)), duplicates=None)
        kept = _select(recipe.held_out, keep_all, root / "held_out")
    else:
        kept = _select(out, recipe.curate, root / "held_out").filter(pc.field("split") == "validation")
    if not len(kept):
        raise InputError(
            f"{recipe.held_out or out}: no clip is held out, expected some: raise curate.splits.validation or set held_out"
        )
    return _with_split(kept, "validation")


def _select(out: str, recipe: CurateRecipe, folder: Path) -> pa.Table:
    """The clips that the recipe keeps. Shards have absolute URIs, so that clips of several OUTs can be in one selection."""
    select.curate(out, recipe, to=str(folder))
    table = read_selection(str(folder))
    assert table is not None
    table = table.filter(table["keep"])
    absolute = out if files.is_remote(out) else str(Path(out).resolve())
    shard = pa.array([files.join(absolute, name) for name in table["shard"].to_pylist()], pa.string())
    return table.set_column(table.column_names.index("shard"), "shard", shard)


def _with_split(table: pa.Table, split: str) -> pa.Table:
    return table.set_column(table.column_names.index("split"), "split", pa.repeat(split, len(table)))


def _run_point(
    out: str, place: Path, point: Point, recipe: SweepRecipe, held_out: pa.Table, done: list[dict[str, Any]]
) -> dict[str, Any]:
    """Selects, trains and measures one point. If an earlier point has the same selection and seed, its result is copied."""
    curate = _curate_recipe(recipe, point)
    is_held_out = pc.field("source").isin(held_out["source"].unique())
    kept = _with_split(_select(out, curate, place / "curated").filter(~is_held_out), "train")
    if point.control:
        original = point.changed(control=False).label, point.seed
        kept = _draw(kept, next(row["clips"] for row in done if (row["label"], row["seed"]) == original), point.seed)
    row: dict[str, Any] = {"label": point.label, **point.model_dump(), "clips": len(kept), "run": "", "measures": {}}
    if not len(kept):
        return row | {"note": "no clip is kept"}
    write_selection(place, [kept, held_out], SELECTION.with_metadata(curate.pixels.metadata()))
    training = recipe.train.model_copy(update={"seed": point.seed, "shards_elsewhere": True})
    selection = Stream(kept, sizes=training.sizes).hash
    for other in done:
        if (other.get("selection"), other["seed"]) == (selection, point.seed):
            same = {name: other[name] for name in ("run", "measures", "selection", "held_out")}
            return row | same | {"note": f"the selection of {other['label']}"}
    train(str(place), str(place / "run"), training)
    # `SELECTION` has no pixel filter, so all points are measured on the same pixels.
    stream = Stream(held_out.cast(SELECTION), seed=0, batch=1, sizes=training.sizes, splits=("validation",))
    batches = list(decoder.read_batches(stream, str(place), training, recipe.held_out_clips))
    errors = decoder.measure_held_out(place / "run" / "model", training, batches)
    return row | {
        "run": str((place / "run").relative_to(place.parent.parent)),
        "selection": selection,
        "held_out": len(batches),
        "measures": {name: errors[name] for name in MEASURES if name in errors},
    }


def _draw(table: pa.Table, number: int, seed: int) -> pa.Table:
    rng = np.random.default_rng([seed, number])
    return table.take(pa.array(np.sort(rng.choice(len(table), min(number, len(table)), replace=False))))


def _write_results(root: Path, results: list[dict[str, Any]]) -> None:
    """Writes the plot and the table, which has a row for each set of thresholds."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for row in results:
        groups.setdefault(row["label"], []).append(row)
    runs = {label: [row["measures"] | {"clips": row["clips"]} for row in rows] for label, rows in groups.items()}
    titles = {
        f"{name} {arrow}": name for name, arrow in MEASURES.items() if any(name in r["measures"] for r in results)
    }
    lines = []
    for label, rows in groups.items():
        means = (format_mean(runs[label], name) for name in titles.values())
        lines.append((label, rows[0]["clips"], len(rows), *means, rows[0].get("note", "")))
    table = tables.markdown(("thresholds", "training clips", "seeds", *titles, ""), lines)
    files.write_whole(str(root / "table.md"), (table + "\n").encode())
    plot(root / "sweep.png", runs, {"training clips": "clips", **titles})
