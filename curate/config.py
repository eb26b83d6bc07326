"""The options of `worldreel curate`."""

import difflib
import re
from collections.abc import Iterable
from itertools import chain
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from ..shared.config import Config, load
from ..shared.errors import InputError
from ..shared.labels.motion_words import AXES
from ..shared.labels.pixel_filter import PixelFilter
from .check import describe_thresholds
from .checks import Checks

Facet = Literal["camera_motion", "object_motion", "class", "source"]
"""A property by which clips are grouped and balanced."""
CAMERA_WORDS = (
    ("static", *chain(*AXES), "orbit_left", "orbit_right"),
    ("slow", "moderate", "fast"),
    ("steady", "shaky"),
)
"""The words of the column `camera_motion`, by kind: movement, speed and steadiness."""


class PerSource(Config):
    """Different thresholds for the clips of some videos or datasets."""

    dataset: str = "*"
    """A glob pattern for the names of the datasets that this entry applies to, such as `point_odyssey`. Plain videos
    have the name `video`."""
    source: str = "*"
    """A glob pattern for the paths of the videos that this entry applies to, such as `s3://bucket/drone/*`."""
    set: dict[str, float | None]
    """The thresholds to change for the matching clips, such as `{rigid_flow.rigid_flow_px.fail_above: 4}`."""


class Duplicates(Config):
    """Drops a clip if more than half of its footage also appears in better clips of other videos. Null switches this
    off."""

    max_distance_bits: Annotated[int, Field(ge=0, le=3)] = 3
    """Two clips are compared frame by frame if their 64-bit perceptual hashes differ in at most this many bits."""
    min_similarity: Annotated[float, Field(gt=0, le=1)] | None = 0.97
    """Two clips are also compared frame by frame if their embeddings have at least this cosine similarity. Null
    ignores the embeddings."""
    within_source: bool = False
    """Whether to also look for duplicates among the clips of the same video."""


class Balance(Config):
    """Balances the dataset. Clips can be grouped by their main `camera_motion`, their amount of `object_motion`, the
    `class` of their largest moving object, or their `source` video."""

    by: tuple[Facet, ...] = ()
    """The properties to balance, such as `[camera_motion]`. Clips are weighted so that training samples every group
    equally often. No clip is dropped."""
    max_factor: Annotated[float, Field(ge=1)] = 10.0
    """The largest factor by which balancing may raise a clip's sampling weight. It keeps the model from memorizing a
    few rare clips."""
    max_clips: dict[Facet, Annotated[int, Field(ge=1)]] = Field(default_factory=dict)
    """The maximum number of clips per group. For example, `{source: 20}` keeps the 20 best clips of each video."""


class Best(Config):
    """Keeps only the clips with the highest quality score, counted over all splits. Clips that failed any check are
    then dropped entirely. The limits also hold when the dataset grows, so use `min_quality` to drop poor clips."""

    clips: Annotated[int, Field(ge=1)] | None = None
    """Keep at most this many clips. Null sets no limit."""
    hours: Annotated[float, Field(gt=0)] | None = None
    """Keep at most this many hours of video. Null sets no limit."""


class Licences(Config):
    """Filters clips by licence."""

    commercial_ok: bool = False
    """Keep a clip only if its video, and every model that labeled it, has a licence that is known to allow
    commercial use."""
    allowed: tuple[str, ...] | None = None
    """Keep a clip only if its video's licence matches one of these case-insensitive glob patterns, such as `[cc0*,
    own]`. Null allows every licence."""


class Splits(Config):
    """How videos are divided into the train, validation and test splits. All clips of a video get the same split."""

    validation: Annotated[float, Field(ge=0, lt=1)] = 0.01
    """The fraction of the videos that is held out for validation."""
    test: Annotated[float, Field(ge=0, lt=1)] = 0.01
    """The fraction of the videos that is held out for testing."""
    seed: int = 0
    """The random seed that decides which videos are held out."""
    group: str | None = None
    """A regular expression that keeps related videos in one split. Videos are related if it matches the same text in
    their paths; for example, `.*/` groups them by folder. Null treats each video separately."""
    given: bool | Literal["auto"] = "auto"
    """Whether to respect the splits that come with the videos, through folder names such as `val`, a column `split`
    or `annotate --split`. `auto` respects them too, but fills a missing validation or test split from the training
    videos."""

    @model_validator(mode="after")
    def _validate_group_and_fractions(self) -> "Splits":
        """Raises InputError if `group` is no regular expression, or if the held-out fractions add up to 1 or more."""
        try:
            re.compile(self.group or "")
        except re.error as error:
            raise InputError(f"group is not a valid regular expression ({error})") from None
        if self.validation + self.test >= 1:
            raise InputError("the validation and test fractions leave nothing to train on; their sum must be below 1")
        return self


class Report(Config):
    """The HTML report, which shows what was kept and why."""

    clips: Annotated[int, Field(ge=0)] = 200
    """How many clips the report lists with pictures of their labels. At least half are a random sample. The others have
    the best scores, are near a threshold, are flagged or are not kept. 0 reads no labels."""
    previews: Annotated[int, Field(ge=0)] = 12
    """How many of the listed clips get a 3-D view. Clips with depth come first. 0 makes `curate` faster."""
    sample: Annotated[int, Field(ge=100)] = 20_000
    """How many randomly chosen clips the report's histograms and its list come from."""


class CurateRecipe(Config):
    """The options of `curate`, which selects the clips to train on from all annotated ones."""

    checks: Checks = Checks()
    per_source: tuple[PerSource, ...] = ()
    """Different thresholds for some videos or datasets, such as `[{source: "*/drone/*", set:
    {focal.fov_deg.fail_above: 150}}]`. The first matching entry applies."""
    keep: Literal["pass", "flag"] = "flag"
    """Whether clips with suspicious scores are kept. `flag` keeps them, and `pass` keeps only the clips that cross
    no threshold at all."""
    flagged_weight: Annotated[float, Field(gt=0, le=1)] = 0.5
    """How often training samples a flagged clip, relative to a clip that passed every check. A clip is flagged if a
    score crosses a `flag_above` or `flag_below` threshold."""
    partial_weight: Annotated[float, Field(ge=0, le=1)] = 0.5
    """How often training samples a partly usable clip, in which only some labels or frames passed the checks, or in
    which time jumps. 1 means as often as a clip that passed them all, and 0 drops such clips."""
    best: Best = Best()
    min_quality: Annotated[float, Field(ge=0, le=1)] | None = None
    """Drop clips whose quality score is below this value, including partly usable ones. Null drops none."""
    min_frames: Annotated[int, Field(ge=1)] = 1
    """Drop clips that have fewer frames than this."""
    fps: Annotated[float, Field(gt=0)] | None = None
    """Keep only clips whose frame rate is within 5% of this value. Null keeps every frame rate."""
    split_at_jumps: bool = True
    """Whether a clip in which time jumps, as after a burst of dropped frames, becomes partly usable. No training
    sample, and no clip that is exported without `--all`, then spans the jump."""
    camera_motion: tuple[str, ...] | None = None
    """Keep only clips whose camera makes one of these movements, such as `[pan_left, pan_right]` or `[static]`. If the
    list has words for speed or steadiness, such as `slow` or `steady`, a clip must match those too. `[static, slow]`
    keeps both static and slow cameras. Null keeps every clip."""
    object_classes: tuple[str, ...] | None = None
    """Keep only clips in which an object of one of these classes moves, such as `[dog, cat]`. Null keeps every clip."""
    licences: Licences = Licences()
    keep_list: str | None = None
    """A file that lists the clips or videos to keep; all others are dropped. It has one clip ID or video path per
    line, or is a table with a column `clip_id` or `video`."""
    drop_list: str | None = None
    """A file that lists the clips or videos to drop, with one clip ID or video path per line. Duplicates of that
    footage in other videos are dropped too."""
    reviews: str | None = None
    """A file of manual reviews that you saved in the HTML report. It is applied once, and the dataset keeps its marks
    for later runs. Setting this to null forgets them."""
    duplicates: Duplicates | None = Duplicates()
    balance: Balance = Balance()
    pixels: PixelFilter = PixelFilter()
    """Filters that remove single unreliable pixels from the labels of the kept clips."""
    mixture: dict[str, Annotated[float, Field(gt=0)]] = Field(default_factory=dict)
    """The share of the training samples that each dataset gets, such as `{video: 3, kubric: 1}`. Datasets that you
    do not list are dropped. If it is empty, all datasets are used as they are."""
    splits: Splits = Splits()
    evaluation_clips: Annotated[int, Field(ge=0)] = 500
    """The number of validation clips in each of two evaluation sets, which `report/summary.json` lists. The set
    `general` is chosen at random, and `complex` has the clips with the most motion."""
    report: Report = Report()

    @model_validator(mode="after")
    def _validate_per_source(self) -> "CurateRecipe":
        """Raises InputError if an entry of `per_source` overrides a threshold that does not exist."""
        for index, entry in enumerate(self.per_source):
            try:
                checks_for(self.checks, entry)
            except InputError as error:
                raise InputError(f"per_source.{index}.set: {str(error).removeprefix('recipe: ')}") from None
        return self

    @field_validator("camera_motion", "object_classes", mode="before")
    @classmethod
    def _accept_single_word(cls, words: Any) -> Any:
        return (words,) if isinstance(words, str) else words

    @model_validator(mode="after")
    def _validate_camera_motion(self) -> "CurateRecipe":
        known_words = list(chain(*CAMERA_WORDS))
        for word in self.camera_motion or ():
            if word not in known_words:
                raise InputError(
                    f"camera_motion: {word} is not a camera motion{suggest_word(word, known_words)}. "
                    f"Choose among these words: {', '.join(known_words)}."
                )
        return self

    def describe_effects(self, path: str) -> list[str]:
        match path.split("."):
            case ["checks", check, score]:
                return describe_thresholds(getattr(self.checks, check), score, all_fail=self.keep == "pass")
        return []


def suggest_word(word: str, known_words: Iterable[str]) -> str:
    """Returns a hint such as " (did you mean person?)" for a misspelled word, or "" if no known word is similar."""
    similar_words = difflib.get_close_matches(word, known_words, 1)
    return f" (did you mean {similar_words[0]}?)" if similar_words else ""


def checks_for(checks: Checks, entry: PerSource) -> Checks:
    """Applies the overrides of a `per_source` entry to the checks. Raises InputError for an unknown threshold."""
    overrides = [f"{path}={'null' if threshold is None else threshold}" for path, threshold in entry.set.items()]
    return load(Checks, checks, overrides)
