"""The options of `worldreel evaluate sweep`, and the points that they stand for."""

import itertools
from collections.abc import Sequence
from typing import Annotated, ClassVar

from pydantic import Field, model_validator

from ....curate.checks import Checks
from ....curate.config import CurateRecipe, Report, Splits
from ....shared.config import Config, load
from ....shared.errors import InputError
from ....shared.files import paths
from ....shared.labels.pixel_filter import PixelFilter
from ....shared.old_names import OldOptions, below
from ....train.config import Decoder, Logging, Phase, TrainRecipe
from ....train.experiments.recipes import TINY
from ..thresholds.strictness import tighten

NO_CHECKS = Checks(**dict.fromkeys(Checks.model_fields))
DECODER_ONLY = TINY.changed(
    splits=("train",),
    phases=(Phase(stage=Decoder(), steps=300, learning_rate=1e-3),),
    logging=Logging(every=10, validate_every=0, tensorboard=False, bar=False),
)
"""Trains only the decoder, on clean latents: of all parts it learns fastest, and depends most on the labels."""


class SweepRecipe(Config):
    """What is varied, and how each point selects, trains and is measured."""

    strictness: Annotated[tuple[Annotated[float, Field(ge=0)] | None, ...], Field(min_length=1)] = (0.0, 0.5, 1.0, 2.0)
    """Factors by which thresholds on label errors are stricter than those of `curate`; 0: no such thresholds.
    null: no curation, so that every stored label has the full weight."""
    vary: dict[str, tuple[float | None, ...]] = Field(default_factory=dict)
    """Further options of `curate` to vary, by path: {pixels.residual_px: [1, 3, null]}. Every combination is a point."""
    control: bool = False
    """Add a control to every point: training on as many clips, sampled at random from those of strictness 0. It shows which effects
    come from the labels and which from the number of clips."""
    rooms: Annotated[int, Field(ge=0)] = 0
    """The number of synthetic rooms that give half of every point's samples. One more point trains on them alone."""
    worlds: Annotated[int, Field(ge=0)] = 0
    """The same for synthetic worlds, in place of rooms. Their motion is too varied to be recalled."""
    seeds: Annotated[tuple[int, ...], Field(min_length=1)] = (0,)
    """Every point is trained with each seed. Differences between seeds are not caused by the labels."""
    held_out: str = ""
    """Another dataset folder with true labels to measure on; empty: the validation split of the dataset folder, with its own labels."""
    held_out_clips: Annotated[int, Field(ge=1)] = 64
    filmed: str = ""
    """A folder of real sequences, as for `evaluate calibrate --filmed`. Points are then measured against their ground truth."""
    held_out_sequences: tuple[str, ...] = ()
    """Shell patterns of the sequences of `filmed` that are measured on, and not trained on. Empty: all."""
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
        paths.require_local(self.filmed, "filmed")
        if self.filmed and self.held_out:
            raise InputError("filmed and held_out both name what to measure on; set only one")
        if self.held_out_sequences and not self.filmed:
            raise InputError("held_out_sequences names sequences of no folder; set filmed too")
        if self.rooms and self.worlds:
            raise InputError("rooms and worlds both name the rendered half of the samples; set only one")
        points(self)
        return self

    @property
    def synthetic(self) -> str:
        """The synthetic clips that are mixed in, such as `rooms:200`; empty without any."""
        if self.worlds:
            return f"worlds:{self.worlds}"
        return f"rooms:{self.rooms}" if self.rooms else ""


def sweep_recipe(name_or_file: str, overrides: Sequence[str]) -> SweepRecipe:
    """`default` or a YAML file, with `--set` overrides."""
    return load(
        SweepRecipe, SweepRecipe() if name_or_file == "default" else paths.of(name_or_file), overrides, advise=True
    )


class Point(Config):
    """One selection and one seed."""

    strictness: float | None
    varied: dict[str, float | None]
    seed: int
    control: bool = False
    """Train on as many clips as this point keeps, drawn from those that strictness 0 keeps."""
    only_rooms: bool = False
    """Train on the synthetic clips alone."""
    rendered: str = "rooms"
    """What those clips are called."""

    @property
    def label(self) -> str:
        if self.only_rooms:
            return f"{self.rendered} alone"
        name = "not curated" if self.strictness is None else f"strictness {self.strictness:g}"
        more = "".join(
            f", {path.rpartition('.')[2]} {'off' if v is None else f'{v:g}'}" for path, v in self.varied.items()
        )
        return f"{name}{more}{', as many at random' if self.control else ''}"


def points(recipe: SweepRecipe) -> list[Point]:
    """Every combination, in the order of the recipe. Raises InputError if `vary` names no option of `curate`."""
    result = []
    if rendered := recipe.synthetic.partition(":")[0]:
        for seed in recipe.seeds:
            result.append(Point(strictness=None, varied={}, seed=seed, only_rooms=True, rendered=rendered))
    combinations = itertools.product(recipe.strictness, itertools.product(*recipe.vary.values()), recipe.seeds)
    for strictness, values, seed in combinations:
        point = Point(strictness=strictness, varied=dict(zip(recipe.vary, values)), seed=seed)
        curate_recipe(recipe, point)
        result.append(point)
        if recipe.control and strictness:
            result.append(point.model_copy(update={"control": True}))
    return result


def curate_recipe(recipe: SweepRecipe, point: Point) -> CurateRecipe:
    overrides = [f"{path}={'null' if value is None else value}" for path, value in point.varied.items()]
    chosen = load(CurateRecipe, recipe.curate, overrides)
    if point.strictness is None:
        return chosen.changed(checks=NO_CHECKS, per_source=(), pixels=PixelFilter(soft_weights=False))
    return chosen.model_copy(update={"checks": tighten(chosen.checks, 0.0 if point.control else point.strictness)})
