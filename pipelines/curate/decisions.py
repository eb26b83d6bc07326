"""Finds the options and reviews for `worldreel curate`. Those of the previous run apply until the user changes them."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from ...curate import choices
from ...curate.config import CurateRecipe
from ...curate.verdicts import clip_lists, reviews, upgrade
from ...shared import files
from ...shared.config import differences, load
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import selection
from .. import recipes

MAX_NAMED_OPTIONS = 6


@dataclass(frozen=True, kw_only=True)
class Decisions:
    """The options and the manual reviews with which `curate` runs."""

    recipe: CurateRecipe
    marks: reviews.Reviews
    earlier_marks: tuple[reviews.Mark, ...]
    """The marks that the dataset has before this run."""
    notes: list[str]
    """Messages for the user, such as which options and reviews of the previous run still apply."""


def resolve(
    dataset_folder: str,
    recipe_name: str | None,
    overrides: Sequence[str],
    reviews_file: str | None,
    *,
    fresh: bool = False,
    writes: bool = True,
) -> Decisions:
    """Combines the options and reviews of the previous `curate` run with the command-line arguments.

    Args:
        dataset_folder: The dataset to curate.
        recipe_name: `--recipe`, which replaces the previous options, except for those that drop or hold out clips.
        overrides: The values of `--set`.
        reviews_file: `--reviews`, which is merged into the previous reviews.
        fresh: Whether to ignore the previous options and reviews.
        writes: Whether the command will overwrite the selection.

    Raises:
        InputError: If an option is wrong, a file cannot be read, or writing would undo an edit of the selection.
    """
    saved = None if fresh else read_options(dataset_folder)
    notes = []
    if writes and selection.is_edited(dataset_folder):
        uri = selection.selection_uri(dataset_folder)
        if not (fresh or reviews_file or any(override.startswith(clip_lists.OPTIONS) for override in overrides)):
            raise InputError(
                f"{uri}: was edited by another program, and curate would overwrite the edit. "
                "To apply the edit, save the table under another name and add `--set keep_list=FILE`. "
                "To discard the edit, add `--set keep_list=null`."
            )
        messages.warning(f"{uri} was edited by another program. This run of `curate` overwrites the edited file.")

    recipe = _with_absolute_files(_combine_options(saved, recipe_name, overrides))
    if saved is not None:
        notes += _describe_previous_options(saved, recipe, is_replaced=recipe_name is not None)

    is_set = any(override.startswith("reviews=") for override in overrides)
    forgets = fresh or (is_set and recipe.reviews is None)
    recorded = reviews.read_record(dataset_folder)
    earlier = recorded.forget() if forgets else _read_previous_reviews(dataset_folder, saved)

    file = files.absolute(reviews_file) if reviews_file else recipe.reviews
    if file and not (reviews_file or is_set) and earlier.of_file(file) is not None and not files.exists(file):
        file = None  # a recipe still names it, but the dataset has its marks
    marks = reviews.apply_file(earlier, file) if file else earlier
    before = _read_marks_to_forget(dataset_folder) if forgets else earlier.marks
    if reviews_file and isinstance(reviews.read(reviews_file), reviews.Reviews):
        notes.append(_describe_changes(files.absolute(reviews_file), earlier.by_clip, marks.by_clip))
    if num_reused := sum(marks.by_clip.get(clip) == review for clip, review in earlier.by_clip.items()):
        clips = number(num_reused, "clip")
        notes.append(f"Using your earlier reviews of {clips}. To forget them, add `--set reviews=null`.")
    return Decisions(
        recipe=recipe if file == recipe.reviews else recipe.changed(reviews=file),
        marks=marks,
        earlier_marks=recorded.marks + before,
        notes=notes,
    )


def _describe_changes(file: str, before: reviews.MarksByClip, after: reviews.MarksByClip) -> str:
    """Says what a file that a page saved has changed, because it may be an old download under the usual name."""
    if num_changed := len(reviews.find_changed(before, after)):
        return f"{file} changes the reviews of {number(num_changed, 'clip')}."
    return (
        f"{file} changes no review. If you have saved the report's file again, "
        "your browser may have given it another name, such as `reviews (1).json`."
    )


def _combine_options(saved: CurateRecipe | None, recipe_name: str | None, overrides: Sequence[str]) -> CurateRecipe:
    """Applies `--recipe` and `--set` to the options of the previous run.

    Raises InputError if a file with all options has the default where the user has chosen a filter. Such a file may
    merely be older than that choice, or it may be meant to revoke it.
    """
    if saved is not None and recipe_name is None:
        return load(CurateRecipe, saved, overrides)
    named = recipes.curate_recipe(recipe_name or "default", ())
    alone = load(CurateRecipe, named, overrides)
    if saved is None or recipe_name is None:
        return alone

    combined = load(CurateRecipe, choices.replace_recipe(saved, named), overrides)
    conflicts = _differences(alone, combined)
    if conflicts and recipe_name not in recipes.CURATE and choices.is_complete_file(recipe_name):
        in_file, chosen = ({path: values[side] for path, values in conflicts.items()} for side in (0, 1))
        raise InputError(
            f"{recipe_name}: has {_format_options(in_file)}, but this dataset was curated with "
            f"{_format_options(chosen)}, so the file could bring back clips that you dropped or held out. "
            "Give the value that you want for each of these options with `--set`."
        )
    return combined


def _describe_previous_options(saved: CurateRecipe, recipe: CurateRecipe, *, is_replaced: bool) -> Iterator[str]:
    """Yields notes on which options of the previous run still apply, and which of them `--recipe` has replaced."""
    lasting, replaced = {}, {}
    changed_now = _differences(saved, recipe)
    for path, (_, value) in _differences(CurateRecipe(), saved).items():
        is_changed = any(f"{other}.".startswith(f"{path}.") or path.startswith(f"{other}.") for other in changed_now)
        (replaced if is_changed else lasting)[path] = value

    if is_replaced and replaced:
        yield f"`--recipe` replaces these options of the previous run: {_format_options(replaced)}."
    if is_replaced and lasting:
        yield f"`--recipe` keeps your filters and splits. These options still apply: {_format_options(lasting)}."
    elif lasting:
        yield (
            f"Using the options of the previous run ({_format_options(lasting)}). "
            "To return to the defaults, except for your filters and splits, add `--recipe default`. "
            "To revoke a filter, set it to its default, which for most is `null`."
        )


def _with_absolute_files(recipe: CurateRecipe) -> CurateRecipe:
    """Makes the recipe's paths absolute, because the next command may run elsewhere. URLs lose their signatures."""
    named = {option: getattr(recipe, option) for option in ("reviews", *clip_lists.OPTIONS)}
    return recipe.changed(**{option: files.absolute(file) for option, file in named.items() if file})


def read_options(dataset_folder: str) -> CurateRecipe | None:
    """Returns today's defaults with the options that the user chose for a dataset, or None if it is not curated.

    Raises InputError if their file is invalid.
    """
    uri = files.join(dataset_folder, selection.OPTIONS)
    if not files.exists(uri):
        return None

    try:
        return _with_absolute_files(choices.without_reviews_file(choices.read_recipe(uri, advise=True)))
    except InputError as error:
        cause = str(error).removeprefix(f"{uri}: ")
        raise InputError(
            f"{uri}: the saved options cannot be read ({cause}). Repair the file, or add `--fresh` to use the defaults."
        ) from None


def _read_previous_reviews(dataset_folder: str, saved: CurateRecipe | None) -> reviews.Reviews:
    """Reads the manual reviews of the previous `curate` run. They outlast the loss of their file of marks alone."""
    if saved is None:
        return reviews.read_stored(dataset_folder)
    has_marks = files.exists(files.join(dataset_folder, reviews.STORED))
    stored = reviews.read_stored(dataset_folder) if has_marks else reviews.read_record(dataset_folder)
    return upgrade.convert_reviews(dataset_folder, stored).inherit()


def _read_marks_to_forget(dataset_folder: str) -> tuple[reviews.Mark, ...]:
    """Reads the dataset's file of marks, which may have some that its record lacks. A damaged file can be forgotten."""
    try:
        return reviews.read_stored(dataset_folder).marks
    except InputError:
        return ()


def _differences(base: CurateRecipe, recipe: CurateRecipe) -> dict[str, tuple[Any, Any]]:
    before, now = (options.model_dump(mode="json", exclude={"reviews"}) for options in (base, recipe))
    return differences(before, now)


def _format_options(options: dict[str, Any]) -> str:
    """Formats the first few of these values by their dotted paths, as `path=value`. Thresholds come last."""
    paths = sorted(options, key=lambda path: path.startswith("checks."))
    values = {path: options[path] for path in paths[:MAX_NAMED_OPTIONS]}
    assignments = [
        path if isinstance(value, dict) else f"{path}={json.dumps(value, ensure_ascii=False)}"
        for path, value in values.items()
    ]
    num_omitted = len(paths) - MAX_NAMED_OPTIONS
    return ", ".join(assignments) + (f" and {num_omitted} more" if num_omitted > 0 else "")
