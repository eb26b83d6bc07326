"""Filters clips by the words that describe their camera motion, and by the classes of their moving objects."""

import logging
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from jaxtyping import Bool, Int64

from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number, plain
from ...shared.shards.index import distinct_texts
from ..config import CAMERA_WORDS, CurateRecipe, suggest_word

log = logging.getLogger(__name__)

MAX_LISTED_CLASSES = 50


class _Words(NamedTuple):
    """A column that has a list of words for each clip, flattened so that it can be searched without a loop."""

    words: pa.Array
    row_of_word: Int64[np.ndarray, " W"]
    num_rows: int

    def has_any(self, wanted: Collection[str]) -> Bool[np.ndarray, " N"]:
        distinct, indices = distinct_texts(self.words)
        is_wanted = np.array([word in wanted for word in distinct], bool)[indices]
        return np.bincount(self.row_of_word[is_wanted], minlength=self.num_rows) > 0

    def vocabulary(self) -> set[str]:
        return set(filter(None, self.words.unique().to_pylist()))


def find_mismatches(table: pa.Table, recipe: CurateRecipe) -> Iterator[tuple[str, Bool[np.ndarray, " N"], str]]:
    """Yields (option, mask of the clips that it drops, reason). Clips that cannot be judged get their own reason."""
    for option, matches, is_unknown in _match(table, recipe):
        yield option, ~matches & ~is_unknown, f"{option}: asked for {', '.join(getattr(recipe, option))}"
        yield option, is_unknown, f"{option}: unknown for this clip"


def _match(table: pa.Table, recipe: CurateRecipe) -> Iterator[tuple[str, np.ndarray, np.ndarray]]:
    """Yields (option, mask of the matching clips, mask of the unknown clips) for each filter that is set."""
    if recipe.camera_motion:
        yield "camera_motion", *_match_camera_motion(table, recipe.camera_motion)
    if recipe.object_classes:
        yield "object_classes", *_match_classes(table, recipe.object_classes)


def _match_camera_motion(table: pa.Table, wanted: Collection[str]) -> tuple[np.ndarray, np.ndarray]:
    """Marks the clips that have a wanted word of each kind, and the clips whose camera motion is unknown."""
    lists = table["camera_motion"].combine_chunks()
    words = _Words(lists.flatten(), lists.value_parent_indices().to_numpy(), len(table))
    movements, speeds, steadiness = (set(kind).intersection(wanted) for kind in CAMERA_WORDS)
    if speeds and "static" in movements:
        # A static camera has no word for its speed, so `[static, slow]` means "static or slow".
        speeds.add("static")
        if movements == {"static"}:
            movements.clear()

    wanted_by_kind = (movements, speeds, steadiness)
    matches = np.all([words.has_any(alternatives) for alternatives in wanted_by_kind if alternatives], axis=0)
    return matches, table["camera_motion"].is_null().to_numpy()


def _match_classes(table: pa.Table, wanted: Collection[str]) -> tuple[np.ndarray, np.ndarray]:
    """Marks the clips in which an object of a wanted class moves, and the clips whose classes are unknown."""
    classes = _read_classes(table)
    has_only_unnamed_objects = classes.has_any([""]) & ~classes.has_any(classes.vocabulary())
    return classes.has_any(wanted), has_only_unnamed_objects | table["object_motion"].is_null().to_numpy()


def _read_classes(table: pa.Table) -> _Words:
    objects = table["object_motion"].combine_chunks()
    return _Words(objects.flatten().field("class"), objects.value_parent_indices().to_numpy(), len(table))


class FilterReport:
    """Tells the user about misspelled classes, and about the clips that the two filters could not judge."""

    def __init__(self, dataset_folder: str, recipe: CurateRecipe) -> None:
        self._dataset_folder = dataset_folder
        self._recipe = recipe
        self._wanted_classes = set(recipe.object_classes or ())
        self._classes = set[str]()
        self._num_unknown = Counter[str]()

    def add(self, table: pa.Table, is_annotated: Bool[np.ndarray, " N"]) -> None:
        if self._wanted_classes:
            self._classes |= _read_classes(table).vocabulary()
        for option, _, is_unknown in _match(table, self._recipe):
            self._num_unknown += Counter({option: int((is_unknown & is_annotated).sum())})

    def check_classes(self) -> None:
        """Warns of the requested classes that no clip has, or raises InputError if that is true of them all."""
        missing = self._wanted_classes - self._classes
        if not missing:
            return
        if not self._classes:
            raise InputError(
                f"object_classes: no moving object in {self._dataset_folder} has a class. Label the videos with a "
                "recipe that has an object detector, or add `--set object_classes=null`."
            )

        names = sorted(self._classes)
        asked_for = " or ".join(name + suggest_word(name, names) for name in sorted(missing))
        listing = ", ".join(names[:MAX_LISTED_CLASSES]) + (" and others" if names[MAX_LISTED_CLASSES:] else "")
        message = (
            f"object_classes: no moving object in {self._dataset_folder} has the class {asked_for}. "
            f"Choose among these classes: {listing}."
        )
        if missing == self._wanted_classes:
            raise InputError(message)
        log.warning(plain(message))

    def warn_of_unknown_clips(self) -> None:
        causes = {
            "camera_motion": "camera motion is unknown. It is computed from the cameras and the depth",
            "object_classes": "moving objects have no known class. Only objects that a detector recognized have one",
        }
        for option, count in sorted(self._num_unknown.items()):
            message = (
                f"The filter {option} dropped {number(count, 'clip')} whose {causes[option]}. If an earlier release "
                f"labeled the dataset, run {messages.command('tools', 'score', self._dataset_folder)} and curate again."
            )
            log.warning(plain(message))
