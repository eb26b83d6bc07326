"""The options of a selection."""

import re
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from ..shared.config import Config, load
from ..shared.errors import InputError
from ..shared.labels.pixel_filter import PixelFilter
from ..shared.old_names import OldOptions
from . import upgrade
from .check import describe_thresholds
from .checks import Checks

Facet = Literal["camera_motion", "object_motion", "class", "source"]
"""A property by which clips are grouped and balanced."""


class PerSource(Config):
    """Other thresholds for some clips. The first entry that matches a clip's dataset and source decides."""

    dataset: str = "*"
    """A glob for the dataset: `video`, `point_odyssey`, or a name in a list's column `dataset`."""
    source: str = "*"
    """A glob for the uri: `s3://bucket/drone/*`."""
    set: dict[str, float | None]
    """Thresholds by path: {rigid_flow.rigid_flow_px.fail_above: 4}."""


class Duplicates(Config):
    """Copies: clips of which better ones show more than half. Better is, in this order: with trusted labels, with a caption, of a
    source with larger frames unless they have less detail, without flags, of a longer source, of a higher bit rate."""

    max_distance_bits: Annotated[int, Field(ge=0, le=3)] = 3
    """The largest Hamming distance between the 64-bit perceptual hashes of two clips that look alike. Sketches of all
    frames find further ones."""
    min_similarity: Annotated[float, Field(gt=0, le=1)] | None = 0.97
    """The least cosine between the embeddings of clips that look alike. It suits the default embedding.model. None: not used."""
    within_source: bool = False
    """Also compare clips of one source, which show different moments."""


class Balance(Config):
    """Evens out what the dataset is made of. The facets are `camera_motion` (a clip's largest one), `object_motion` (none, little,
    some, much), `class` (of its largest dynamic instance) and `source`."""

    by: tuple[Facet, ...] = ()
    """Weights are set so that the groups of each of these facets are drawn equally often. No clip is dropped."""
    max_factor: Annotated[float, Field(ge=1)] = 10.0
    """The most that a clip's weight is multiplied by, so that a few rare clips are not learned by heart."""
    max_clips: dict[Facet, Annotated[int, Field(ge=1)]] = Field(default_factory=dict)
    """The most clips to keep of each group, preferably unflagged ones of high quality: {source: 20, camera_motion: 5000}."""


class Best(Config):
    """Keeps only the clips of the highest quality, of all splits together. No clip is then used in part."""

    clips: Annotated[int, Field(ge=1)] | None = None
    """Keep at most this many clips."""
    hours: Annotated[float, Field(gt=0)] | None = None
    """Keep at most this many hours."""


class Licences(Config):
    """Which licences a clip may have. Those of its pixels and of every annotator count."""

    commercial_ok: bool = False
    """Keep only clips whose licences all are known to allow commercial use."""
    allowed: tuple[str, ...] | None = None
    """Keep only clips whose pixels have a licence that matches one of these globs, in upper or lower case."""


class Splits(Config):
    """Which clips are held out. All clips of a video are in one split, with those of its copies, and stay there."""

    validation: Annotated[float, Field(ge=0, lt=1)] = 0.01
    """The share of the videos that is held out for validation."""
    test: Annotated[float, Field(ge=0, lt=1)] = 0.01
    """The share of the videos that is held out for tests."""
    seed: int = 0
    """The seed of the split. Another one holds out other videos."""
    group: str | None = None
    """A regular expression. Videos share a split if it finds the same text in their paths: `([^/]*)_part` or `.*/`."""
    given: bool | Literal["auto"] = "auto"
    """Whether a video has the split that its folder, its list or its publication gives it. With `auto`, a held-out split that no
    video is given is drawn from `train` too, and what was drawn stays held out."""

    @model_validator(mode="after")
    def _is_possible(self) -> "Splits":
        try:
            re.compile(self.group or "")
        except re.error as error:
            raise InputError(f"group is no regular expression ({error})") from None
        if self.validation + self.test >= 1:
            raise InputError("validation and test together leave nothing to train on")
        return self


class Report(Config):
    """The page that explains a selection."""

    clips: Annotated[int, Field(ge=0)] = 200
    """Clips in the gallery, drawn by hash: half kept and half dropped, if there are enough of both."""
    previews: Annotated[int, Field(ge=0)] = 12
    """Clips of the gallery that have a preview and a page of their own; 0 reads no shard."""
    sample: Annotated[int, Field(ge=100)] = 20_000
    """Clips whose scores make the histograms, drawn by hash."""


class CurateRecipe(Config):
    """The options of `curate`, which selects the clips to train on from all annotated ones."""

    old_options: ClassVar[OldOptions] = {
        "report.pictures": "report.previews",
        "checks.network_depth.depth_agreement": "",
    }

    checks: Checks = Checks()
    per_source: tuple[PerSource, ...] = ()
    keep: Literal["pass", "flag"] = "flag"
    """The worst outcome that is kept. With `pass`, every bound acts like one that fails."""
    flagged_weight: Annotated[float, Field(gt=0, le=1)] = 0.5
    """How often clips beyond a `flag_above` or `flag_below` are drawn, compared with the others."""
    partial_weight: Annotated[float, Field(ge=0, le=1)] = 0.5
    """How often clips that are usable in part are drawn, compared with those that passed. Only their trusted labels are used."""
    best: Best = Best()
    min_frames: Annotated[int, Field(ge=1)] = 1
    """The fewest frames of a kept clip."""
    fps: Annotated[float, Field(gt=0)] | None = None
    """Keep only clips of this rate, give or take 5 %: steps of 1/8 s and of 1/24 s are not the same motion. None: any rate."""
    licences: Licences = Licences()
    keep_list: str | None = None
    """A file of clip IDs or videos, one a line or in a column `clip_id` or `video`. All other clips are dropped."""
    drop_list: str | None = None
    """A file like `keep_list`. Its clips are dropped, and all that share footage with them."""
    reviews: str | None = None
    """A file saved by the report's gallery. What a person said of a clip overrules the thresholds. OUT keeps the marks."""
    duplicates: Duplicates | None = Duplicates()
    balance: Balance = Balance()
    pixels: PixelFilter = PixelFilter()
    """Which pixels of the kept clips the trainer uses; see `shared.labels.pixel_filter`."""
    mixture: dict[str, Annotated[float, Field(gt=0)]] = Field(default_factory=dict)
    """Share of each dataset among the drawn clips; datasets that are not named are left out. Empty: all clips are drawn alike."""
    splits: Splits = Splits()
    evaluation_clips: Annotated[int, Field(ge=0)] = 500
    """Size of the `general` (any) and `complex` (most motion) evaluation sets, drawn from the validation split."""
    report: Report = Report()

    @model_validator(mode="before")
    @classmethod
    def _of_any_release(cls, options: Any) -> Any:
        return upgrade.convert_recipe(options)

    @model_validator(mode="after")
    def _thresholds_exist(self) -> "CurateRecipe":
        for index, entry in enumerate(self.per_source):
            try:
                checks_for(self.checks, entry)
            except InputError as error:
                raise InputError(f"per_source.{index}.set: {str(error).removeprefix('recipe: ')}") from None
        return self

    def describe_effects(self, path: str) -> list[str]:
        match path.split("."):
            case ["checks", check, score]:
                return describe_thresholds(getattr(self.checks, check), score, all_fail=self.keep == "pass")
        return []


def checks_for(checks: Checks, entry: PerSource) -> Checks:
    """The checks with the entry's thresholds. Raises InputError for one that does not exist."""
    overrides = [f"{path}={'null' if bound is None else bound}" for path, bound in entry.set.items()]
    return load(Checks, checks, overrides)
