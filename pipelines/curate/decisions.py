"""Finds the options and reviews for `worldreel curate`. Those of the previous run apply until the user changes them."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from ...curate import upgrade
from ...curate.check import RegionThresholds, thresholds_of
from ...curate.config import CurateRecipe
from ...curate.verdicts import clip_lists, reviews
from ...shared import files
from ...shared.config import differences, load, precedence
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
    marks: dict[str, str]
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
        recipe_name: `--recipe`, which replaces the previous options.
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

    if saved is not None and recipe_name is None:
        recipe = _with_absolute_files(load(CurateRecipe, saved, overrides, advise=True))
        if options := _format_changed_options(CurateRecipe(), recipe, only_from=saved):
            notes.append(
                f"Using the options of the previous run ({options}). To return to the defaults, add `--recipe default`."
            )
    else:
        recipe = _with_absolute_files(recipes.curate_recipe(recipe_name or "default", overrides))
        if saved is not None and saved.splits.given is True:  # else videos that were trained on would be held out
            recipe = precedence.fill(recipe, {"splits": {"given": True}})
        if saved is not None and (dropped := _format_changed_options(recipe, saved)):
            notes.append(f"`--recipe` replaces the options of the previous run ({dropped}).")

    _check_list_urls(recipe)
    notes += _describe_implied_exclusions(recipe)

    # Reviews are stored with the dataset, so the file that they came from may be gone by now.
    revokes_all = recipe.reviews is None and any(override.startswith("reviews=") for override in overrides)
    earlier_marks = {} if fresh or revokes_all else _read_previous_reviews(dataset_folder, saved)
    file = files.absolute(reviews_file) if reviews_file else recipe.reviews
    is_gone = not reviews_file and saved is not None and file and file == saved.reviews and _is_unavailable(file)
    marks = reviews.update(earlier_marks, None if is_gone else file)
    if num_reused := sum(marks.get(clip) == mark for clip, mark in earlier_marks.items()):
        clips = number(num_reused, "clip")
        notes.append(f"Using your earlier reviews of {clips}. To forget them, add `--set reviews=null`.")
    return Decisions(recipe=recipe.changed(reviews=file), marks=marks, notes=notes)


def _describe_implied_exclusions(recipe: CurateRecipe) -> Iterator[str]:
    """Yields a note for each score on which the user may expect only a flag, but that also removes training labels.

    This happens if they set the threshold `flag_above` alone, which leaves `exclude_above` active.
    """
    for name, check in recipe.checks:
        for score, thresholds in thresholds_of(check).items():
            if not isinstance(thresholds, RegionThresholds) or thresholds.exclude_above is None:
                continue
            if thresholds.model_fields_set & {"flag_above", "exclude_above"} == {"flag_above"}:
                yield (
                    f"You set only flag_above for {score}, but exclude_above={thresholds.exclude_above:g} applies too, "
                    "and excludes the affected labels from training. "
                    f"To only flag clips, add `--set checks.{name}.{score}.exclude_above=null`."
                )


def _check_list_urls(recipe: CurateRecipe) -> None:
    """Raises InputError if the recipe's `keep_list` or `drop_list` is a URL that cannot be downloaded."""
    for option in clip_lists.OPTIONS:
        uri = getattr(recipe, option)
        if uri and files.is_web(uri) and _is_unavailable(uri):
            raise InputError(
                f"{uri}: this list of clips cannot be downloaded. If the URL was signed, pass it again with "
                f"`--set {option}=URL`, because signatures are never stored. "
                f"To stop using the list, add `--set {option}=null`."
            )


def _is_unavailable(file: str) -> bool:
    """Returns whether a file is missing, or is a web URL that cannot be read, for example for lack of a token."""
    try:
        return not files.exists(file)
    except (InputError, files.StorageError):
        if not files.is_web(file):
            raise
        return True


def _with_absolute_files(recipe: CurateRecipe) -> CurateRecipe:
    """Makes the recipe's paths absolute, because the next command may run elsewhere. URLs lose their signatures."""
    named = {option: getattr(recipe, option) for option in ("reviews", *clip_lists.OPTIONS)}
    return recipe.changed(**{option: files.absolute(file) for option, file in named.items() if file})


def read_options(dataset_folder: str) -> CurateRecipe | None:
    """Reads the options that the dataset was last curated with, or returns None if there are none.

    Raises InputError if their file is invalid.
    """
    uri = files.join(dataset_folder, selection.OPTIONS)
    if not files.exists(uri):
        return None

    text = files.read_bytes(uri)
    try:
        options = yaml.safe_load(text)
        if not isinstance(options, dict):
            raise InputError("the file does not contain a YAML mapping of options")
        return _with_absolute_files(load(CurateRecipe, options, advise=True))
    except (InputError, yaml.YAMLError) as error:
        cause = " ".join(str(error).removeprefix("recipe: ").split())
        raise InputError(
            f"{uri}: the saved options cannot be read ({cause}). Repair the file, or add `--fresh` to use the defaults."
        ) from None


def _read_previous_reviews(dataset_folder: str, saved: CurateRecipe | None) -> dict[str, str]:
    """Reads the manual reviews of the previous `curate` run, by clip ID.

    Earlier releases stored only the path of the reviews file. If that file is missing, only the rejections can be
    recovered from the selection, and a warning says so.
    """
    if (stored := reviews.read_stored(dataset_folder)) is not None:
        return stored
    if saved is None or not saved.reviews:
        return {}

    marks = upgrade.recover_reviews(dataset_folder)
    if files.exists(saved.reviews):
        return reviews.update(marks, saved.reviews)
    messages.warning(
        f"The reviews file {saved.reviews} is missing. The clips that you rejected in it stay rejected, but any `keep` "
        "marks must be given again."
    )
    return marks


def _differences(base: CurateRecipe, recipe: CurateRecipe) -> dict[str, tuple[Any, Any]]:
    before, now = (options.model_dump(mode="json", exclude={"reviews"}) for options in (base, recipe))
    return differences(before, now)


def _format_changed_options(base: CurateRecipe, recipe: CurateRecipe, only_from: CurateRecipe | None = None) -> str:
    """Formats the first few options in which `recipe` differs from `base`, as `name=value`. Thresholds come last.

    Pass the previous run's recipe as `only_from` to list only the values that were carried over from that run.
    """
    changes = _differences(base, recipe)
    if only_from is not None:
        changes = {
            path: values for path, values in _differences(base, only_from).items() if changes.get(path) == values
        }

    paths = sorted(changes, key=lambda path: path.startswith("checks."))
    values = {path: changes[path][1] for path in paths[:MAX_NAMED_OPTIONS]}
    assignments = [
        path if isinstance(value, dict) else f"{path}={json.dumps(value, ensure_ascii=False)}"
        for path, value in values.items()
    ]
    num_omitted = len(paths) - MAX_NAMED_OPTIONS
    return ", ".join(assignments) + (f" and {num_omitted} more" if num_omitted > 0 else "")
