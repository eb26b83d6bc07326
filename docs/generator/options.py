"""The reference of options and recipes, from the configuration classes."""

from collections.abc import Iterator
from functools import reduce
from typing import Annotated, Any, get_args, get_origin

from pydantic.fields import FieldInfo

from worldreel.curate.checks import Checks
from worldreel.pipelines import recipes
from worldreel.pipelines.cli.config import SHORT_FORM
from worldreel.pipelines.evaluate.experiments.sweep import SweepRecipe
from worldreel.shared.config import Config, help_text
from worldreel.shared.config.yaml_text import to_inline_yaml
from worldreel.shared.plugins import Kinds

from . import built_in_recipes
from .markdown import link, summary, table

ROOTS = {
    "annotate": recipes.AnnotateRecipe,
    "curate": recipes.CurateRecipe,
    "train": recipes.TrainRecipe,
    "evaluate sweep": SweepRecipe,
}
_INTRODUCTION = """\
Most users need only the twenty options below. [Concepts](../concepts.md#recipes-and-options) shows how to set them."""
_GUIDE = """\
The rest of this page lists the built-in recipes and all options.

Some groups of options have a `kind`, which selects a method. Each method has its own section below. In an option's name, `N`
stands for a position in a list, counted from 0. A built-in recipe may replace the defaults shown here; to see the values that
it really uses, run for example `worldreel config train --recipe paper`."""
_LONGEST_DEFAULT = 100
_Row = tuple[str, str, str, str]


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the reference page that lists the recipes and the options of each command."""
    yield "# Options and recipes"
    yield _INTRODUCTION
    yield table(("Command", "Option", "Description"), _list_common_options())
    yield _GUIDE
    yield "\n".join(f"* {link(name)}" for name in ("Built-in recipes", *(f"Options of {name}" for name in ROOTS)))
    yield from built_in_recipes.blocks()

    headings: dict[type[Config], str] = {}
    first_headings: dict[_Row, str] = {}
    for command, root in ROOTS.items():
        headings[root] = f"Options of {command}"
        yield f"## {headings[root]}"
        yield from _describe_group(root, None, "", headings, first_headings)


def _list_common_options() -> Iterator[tuple[str, str, str]]:
    """Yields the command, the path and the description of each option that `worldreel config` prints by itself."""
    examples = {
        "annotate": recipes.ANNOTATE["open"],
        "curate": recipes.CURATE["default"],
        "train": recipes.TRAIN["paper"],
    }
    for command, paths in SHORT_FORM.items():
        for path in paths.split():
            *groups, name = path.removesuffix(".kind").split(".")
            group: Any = reduce(
                lambda part, key: part[int(key)] if key.isdecimal() else getattr(part, key), groups, examples[command]
            )
            description = describe(type(group), name)
            if path.endswith(".kind"):
                kinds = (
                    f"`{each.model_fields['kind'].default}`" for each in subgroups_of(type(group).model_fields[name])
                )
                description = f"The method: {', '.join(kinds)}."
            yield f"`{command}`", f"`{path}`", description


def _describe_group(
    group: type[Config], default: Any, prefix: str, headings: dict[type[Config], str], first_headings: dict[_Row, str]
) -> Iterator[str]:
    """Yields the Markdown table of a config class's options, followed by a section for each nested config class.

    `default` is the value that the parent config gives this group, and `prefix` is the group's dotted path. `headings`
    collects the classes that have a section, so that each is described once. `first_headings` does the same for rows.
    """
    schema = group.model_json_schema()
    rows = []
    sections = []
    for name, field in group.model_fields.items():
        value = getattr(default, name) if type(default) is group else field.get_default(call_default_factory=True)
        subgroups = subgroups_of(field)
        if name == "kind" and len(get_args(field.annotation)) == 1:
            continue
        if subgroups == [Checks]:
            rows.append((f"`{prefix}{name}`", "", "see [Checks](checks.md)", describe(group, name)))
            continue

        path = f"{prefix}{name}.N" if get_origin(field.annotation) is tuple else prefix + name
        links = []
        for subgroup in subgroups:
            heading = _heading(subgroup, path, is_alternative=len(subgroups) > 1)
            if subgroup not in headings:
                headings[subgroup] = heading
                sections.append((subgroup, value, path))
            links.append(link(headings[subgroup], heading.replace(f"{path}.kind=", "")))

        allowed_values = ", ".join(links) or help_text.describe_values(
            schema["properties"][name], schema.get("$defs", {})
        )
        default_text = "required" if field.is_required() and type(default) is not group else _format_default(value)
        rows.append((f"`{prefix}{name}`", default_text, allowed_values, describe(group, name)))

    yield from _list_options(rows, headings[group], first_headings)
    for subgroup, value, path in sections:
        yield f"### {headings[subgroup]}"
        yield summary(subgroup)
        yield from _describe_group(subgroup, value, f"{path}.", headings, first_headings)


def _list_options(rows: list[_Row], heading: str, first_headings: dict[_Row, str]) -> Iterator[str]:
    """Yields the table of a section. A row that an earlier section already has is replaced by a link to that section.

    `first_headings` maps each row to the heading under which it first appeared, and gains this section's new rows.
    """
    rows_by_heading: dict[str, list[_Row]] = {}
    for row in rows:
        first_heading = first_headings.setdefault(row, heading)
        rows_by_heading.setdefault(first_heading, []).append(row)

    if heading in rows_by_heading:
        yield table(("Option", "Default", "Values", "Description"), rows_by_heading.pop(heading))
    for earlier_heading, repeated_rows in rows_by_heading.items():
        names = ", ".join(name for name, *_ in repeated_rows)
        yield f"Options shared with {link(earlier_heading)}: {names}."


def describe(group: type[Config], name: str) -> str:
    """Returns an option's docstring, or else the summary of the config class that it holds, if there is just one."""
    subgroups = subgroups_of(group.model_fields[name])
    fallback = summary(subgroups[0]) if len(subgroups) == 1 else ""
    return help_text.read_field_docstrings(group).get(name, fallback).replace("None", "null")


def subgroups_of(field: FieldInfo) -> list[type[Config]]:
    """Returns the config classes that an option can hold."""
    return list(dict.fromkeys(_find_classes(field.rebuild_annotation())))


def _find_classes(annotation: Any) -> Iterator[type[Config]]:
    """Yields every config class that a type annotation allows, looking inside unions, tuples and plug-in kinds."""
    parts = get_args(annotation)
    if get_origin(annotation) is Annotated and isinstance(parts[1], Kinds):
        yield from parts[1].members(parts[0])
    elif parts:
        for part in parts:
            yield from _find_classes(part)
    elif isinstance(annotation, type) and issubclass(annotation, Config):
        yield annotation


def _heading(group: type[Config], path: str, *, is_alternative: bool) -> str:
    return f"`{path}.kind={group.model_fields['kind'].default}`" if is_alternative else f"`{path}`"


def _format_default(value: Any) -> str:
    """Formats an option's default for a table cell. A value that is too long for the table is left out."""
    if isinstance(value, Config) and hasattr(value, "kind"):
        return f"`kind: {value.kind}`"
    text = to_inline_yaml(value)
    if len(text) <= _LONGEST_DEFAULT:
        return f"`{text}`"
    return "" if isinstance(value, Config) else "see `worldreel config`"
