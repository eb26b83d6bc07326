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
from ...shared.shards import selection
from .. import recipes

MAX_NAMED_OPTIONS = 6


@dataclass(frozen=True, kw_only=True)
class Decisions:
    recipe: CurateRecipe
    marks: dict[str, str]
    notes: list[str]
    """Sentences on what continues from the last selection, and what is dropped."""


def resolve(
    out: str,
    recipe_name: str | None,
    overrides: Sequence[str],
    reviews_file: str | None,
    *,
    fresh: bool = False,
    writes: bool = True,
) -> Decisions:
    """Combines what the dataset folder was last curated with and the arguments `--recipe`, `--set`, `--reviews` and `--fresh`.

    Raises InputError if an option is wrong, a file cannot be read, or a command that `writes` would undo an edit.
    """
    saved = None if fresh else read_options(out)
    notes = []
    if writes and selection.is_edited(out):
        uri = selection.selection_uri(out)
        if not (fresh or reviews_file or any(override.startswith(clip_lists.OPTIONS) for override in overrides)):
            raise InputError(
                f"{uri}: was edited by another program, and curate would overwrite the edit. To apply the edit, save the "
                "table under another name and add `--set keep_list=FILE`. To discard the edit, add `--set keep_list=null`."
            )
        notes.append(f"{uri} was edited by another program. This run of `curate` overwrites the edited file.")
    if saved is not None and recipe_name is None:
        recipe = _with_absolute_files(load(CurateRecipe, saved, overrides, advise=True))
        if options := _name_changes(CurateRecipe(), recipe, only_from=saved):
            notes.append(
                f"Using the options of the previous run ({options}). To return to the defaults, add `--recipe default`."
            )
    else:
        recipe = _with_absolute_files(recipes.curate_recipe(recipe_name or "default", overrides))
        if saved is not None and saved.splits.given is True:  # else videos that were trained on would be held out
            recipe = precedence.fill(recipe, {"splits": {"given": True}})
        if saved is not None and (dropped := _name_changes(recipe, saved)):
            notes.append(f"`--recipe` replaces the options of the previous run ({dropped}).")

    _check_addresses(recipe)
    notes += _describe_implied_exclusions(recipe)
    revokes_all = recipe.reviews is None and any(override.startswith("reviews=") for override in overrides)
    earlier = {} if fresh or revokes_all else _read_marks(out, saved, notes)
    file = files.absolute(reviews_file) if reviews_file else recipe.reviews
    is_gone = not reviews_file and saved is not None and file and file == saved.reviews and _is_gone(file)
    marks = reviews.update(earlier, None if is_gone else file)
    if held := sum(marks.get(clip) == mark for clip, mark in earlier.items()):
        clips = "1 clip" if held == 1 else f"{held} clips"
        notes.append(f"Using your earlier reviews of {clips}. To forget them, add `--set reviews=null`.")
    return Decisions(recipe=recipe.changed(reviews=file), marks=marks, notes=notes)


def _describe_implied_exclusions(recipe: CurateRecipe) -> Iterator[str]:
    """Yields a note for each score of which the user set `flag_above`, but not the `exclude_above` that comes with it."""
    for name, check in recipe.checks:
        for score, thresholds in thresholds_of(check).items():
            if not isinstance(thresholds, RegionThresholds) or thresholds.exclude_above is None:
                continue
            if thresholds.model_fields_set & {"flag_above", "exclude_above"} == {"flag_above"}:
                yield (
                    f"You set only flag_above for {score}, but exclude_above={thresholds.exclude_above:g} applies too, and "
                    "excludes the affected labels from training. "
                    f"To only flag clips, add `--set checks.{name}.{score}.exclude_above=null`."
                )


def _check_addresses(recipe: CurateRecipe) -> None:
    """Raises InputError for a list on a server that does not give it out."""
    for option in clip_lists.OPTIONS:
        uri = getattr(recipe, option)
        if uri and files.is_web(uri) and _is_gone(uri):
            raise InputError(
                f"{uri}: this list of clips cannot be downloaded. If the URL was signed, pass it again with "
                f"`--set {option}=URL`, because signatures are never stored. To stop using the list, add `--set {option}=null`."
            )


def _is_gone(file: str) -> bool:
    """Also true for an address that cannot be read without the signature that it came with."""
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


def read_options(out: str) -> CurateRecipe | None:
    """The options that the dataset folder was last curated with; None if it has none. Raises InputError if they cannot be read."""
    uri = files.join(out, selection.OPTIONS)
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


def _read_marks(out: str, saved: CurateRecipe | None, notes: list[str]) -> dict[str, str]:
    """The marks that the dataset folder has. An earlier release stored only the name of their file."""
    if (stored := reviews.read_stored(out)) is not None:
        return stored
    if saved is None or not saved.reviews:
        return {}
    marks = upgrade.marks_in_selection(out)
    if files.exists(saved.reviews):
        return reviews.update(marks, saved.reviews)
    notes.append(
        f"The reviews file {saved.reviews} is missing. The clips that you rejected in it stay rejected, but any `keep` "
        "marks must be given again."
    )
    return marks


def _differences(base: CurateRecipe, recipe: CurateRecipe) -> dict[str, tuple[Any, Any]]:
    before, now = (options.model_dump(mode="json", exclude={"reviews"}) for options in (base, recipe))
    return differences(before, now)


def _name_changes(base: CurateRecipe, recipe: CurateRecipe, only_from: CurateRecipe | None = None) -> str:
    """Lists the options in which `recipe` differs from `base`, as `--set` takes them. Thresholds come last.

    With `only_from`, it lists only the values that this other recipe has too.
    """
    found = _differences(base, recipe)
    if only_from is not None:
        found = {path: values for path, values in _differences(base, only_from).items() if found.get(path) == values}
    paths = sorted(found, key=lambda path: path.startswith("checks."))
    values = {path: found[path][1] for path in paths[:MAX_NAMED_OPTIONS]}
    named = [
        path if isinstance(value, dict) else f"{path}={json.dumps(value, ensure_ascii=False)}"
        for path, value in values.items()
    ]
    return ", ".join(named) + (f" and {len(paths) - MAX_NAMED_OPTIONS} more" if len(paths) > MAX_NAMED_OPTIONS else "")
