"""Tells the options that the user chose from our defaults, and reads and writes the files that hold them.

A dataset folder stores only the choices, so that a corrected default reaches it. A value that the user set is a choice
even if it equals the default.
"""

from collections.abc import Iterator
from typing import Any

import yaml

from ..shared.config import load, look_up, precedence, yaml_text
from ..shared.errors import InputError
from ..shared.shards.selection import OPTIONS
from ..shared.version import version
from . import upgrade
from .check import is_filter, thresholds_of, tightening
from .config import CurateRecipe

OptionPath = tuple[str, ...]
Choices = dict[OptionPath, Any]
"""The chosen values by the path of their option, such as `("splits", "test")`. A group that is switched off is None."""

_EXTENDS = "extends"
"""The key that marks a stored file of choices, however many options it has. Other recipe files do not need it."""
_IN_EVERY_RELEASE = {
    *("checks", "per_source", "keep", "flagged_weight", "min_frames", "fps", "licences", "duplicates", "pixels"),
    *("mixture", "splits", "evaluation_clips", "report"),
}
"""Options that a file has if it lists all those of its release."""
_MAPPINGS = (("mixture",), ("balance", "max_clips"))
"""The options whose single value is a mapping. All other mappings in a recipe are groups of options."""


def list_choices(recipe: CurateRecipe) -> Choices:
    """Returns the options of a recipe that were set explicitly, or that differ from their default."""
    explicit = precedence.list_explicit_paths(recipe)
    defaults = CurateRecipe().model_dump(mode="json")
    return {
        path: value
        for path, value in _flatten(recipe.model_dump(mode="json"))
        if ".".join(path) in explicit or value != look_up(defaults, *path)
    }


def build_recipe(choices: Choices, name: str = "recipe") -> CurateRecipe:
    """Returns today's defaults with these choices, which alone count as set. Errors begin with `name`."""
    recipe = load(CurateRecipe, _put(CurateRecipe().model_dump(mode="json"), choices), name=name)
    return precedence.with_explicit_paths(recipe, precedence.list_explicit_paths(_put({}, choices)))


def replace_recipe(previous: CurateRecipe, new: CurateRecipe) -> CurateRecipe:
    """Returns the recipe `new`, with those choices of `previous` that drop or hold out clips, unless `new` sets them.

    So a change of the recipe never brings back a clip that the user dropped.
    """
    own_thresholds = set(_list_own_thresholds(previous))
    lasting = {
        path: value
        for path, value in list_choices(previous).items()
        if (path in own_thresholds if path[0] == "checks" else _may_drop_clips(path, value))
    }
    return build_recipe(lasting | list_choices(new))


def without_reviews_file(recipe: CurateRecipe) -> CurateRecipe:
    """Returns the options that last from run to run. A file of reviews is applied once, and may change afterwards."""
    return build_recipe({path: value for path, value in list_choices(recipe).items() if path != ("reviews",)})


def save(recipe: CurateRecipe) -> bytes:
    """Returns the content of selection.yaml: a recipe file with only the user's choices."""
    options = _put({_EXTENDS: "default"}, list_choices(recipe))
    header = f"# The options that you chose. All others had the defaults of worldreel {version()}.\n"
    return (header + yaml.safe_dump(options, sort_keys=False, allow_unicode=True)).encode()


def read_recipe(uri: str, *, advise: bool = False) -> CurateRecipe:
    """Reads a recipe file, or the selection.yaml of any release. Only the user's choices in it count as set.

    A file changes only the options that it names. If it lists all options, the choices are the values that differ from
    their default.

    With `advise`, a warning names its outdated options, and its numbers must be within the limits. Raises InputError
    if the file is missing or invalid.
    """
    recipe = _parse_recipe(uri, advise=advise)
    if advise:
        recipe.check_limits(precedence.list_explicit_paths(recipe), where=uri)
    return recipe


def _parse_recipe(uri: str, *, advise: bool) -> CurateRecipe:
    options = yaml_text.read_mapping(uri)
    if not lists_all_options(options):
        if (base := options.pop(_EXTENDS, "default")) != "default":
            raise InputError(f"{uri}: {_EXTENDS}: found {base!r}, expected `default`")
        check_scores(options, uri)
        return build_recipe(dict(_flatten(upgrade.convert_names(options, uri if advise else None))), uri)

    converted = upgrade.convert_recipe(options, uri if advise else None)
    defaults = upgrade.find_release_defaults(yaml_text.read_text(uri), options)
    if defaults is None:
        recipe = load(CurateRecipe, converted, name=uri)
        return recipe if uri.endswith(OPTIONS) else precedence.as_defaults(recipe)
    changed = {path: value for path, value in _flatten(converted) if value not in ({}, look_up(defaults, *path))}
    return build_recipe(changed, uri)


def check_scores(options: dict[str, Any], name: str) -> None:
    """Raises InputError if a short recipe has a score without thresholds, which could mean none or the defaults."""
    for path, value in _flatten(options):
        if value == {} and len(path) == 3 and path[0] == "checks":
            raise InputError(
                f"{name}: {'.'.join(map(str, path))}: found {{}}, expected thresholds. "
                "To switch a threshold off, set it to `null`, as in `{fail_above: null}`."
            )


def is_complete_file(uri: str) -> bool:
    """Whether a recipe file lists all options, as `worldreel config` prints them, and not only a user's choices."""
    return lists_all_options(yaml_text.read_mapping(uri))


def lists_all_options(options: dict[str, Any]) -> bool:
    """Whether these are all options of `curate`, in this release or an earlier one."""
    return options.keys() >= _IN_EVERY_RELEASE and _EXTENDS not in options


def _list_own_thresholds(recipe: CurateRecipe) -> Iterator[OptionPath]:
    """Yields the paths of the thresholds that are stricter than their default, or that are filters if they are set."""
    for name, check in recipe.checks:
        for score, thresholds in thresholds_of(check).items():
            for threshold in thresholds.active():
                if tightening(check, score, threshold) > 0 or is_filter(check, score, threshold):
                    yield "checks", name, score, threshold.name


def _may_drop_clips(path: OptionPath, value: Any) -> bool:
    """Returns whether a choice outside `checks` may drop clips or hold them out. In doubt, it may."""
    match path:
        case ("report" | "pixels" | "evaluation_clips" | "flagged_weight" | "split_at_jumps", *_):
            return False
        case ("balance", "by" | "max_factor") | ("reviews",):  # the reviews themselves are stored apart
            return False
        case ("partial_weight",):
            return value == 0
        case ("duplicates", *_):
            return value is not None
    return True


def _flatten(options: dict[str, Any], group: OptionPath = ()) -> Iterator[tuple[OptionPath, Any]]:
    """Yields the path and the value of each option in nested groups, and of each empty group."""
    for name, value in options.items():
        path = (*group, name)
        if isinstance(value, dict) and value and path not in _MAPPINGS:
            yield from _flatten(value, path)
        else:
            yield path, value


def _put(options: dict[str, Any], choices: Choices) -> dict[str, Any]:
    """Writes the choices into nested groups in their order, and returns those. Missing groups are created."""
    for (*groups, option), value in choices.items():
        group = options
        for name in groups:
            if not isinstance(group.get(name), dict):
                group[name] = {}
            group = group[name]
        group[option] = value
    return options
