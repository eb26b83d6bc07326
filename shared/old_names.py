"""Passes the names of earlier releases on to today's: options of recipes, and columns of indexes."""

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pyarrow import Schema, Table

FORMER_SCORES = {"num_movers": "num_dynamic_instances", "largest_mover": "largest_dynamic_share"}
FORMER_FIELDS = {"id": "number", "path_length": "way", "rotation_deg": "turn_deg"}
"""The fields of the column `instances` that have another name in the column `things`."""
_FORMER_COLUMNS = {"things": "instances"} | {f"score.{old}": f"score.{new}" for old, new in FORMER_SCORES.items()}
"""Former column name -> present one. Other programs read indexes directly, so these columns are written under both names."""

OldOptions = Mapping[str, str]
"""Maps an old option to its replacement: another path, or `path=value path=value`, or nothing if it has no effect any more.

`path=value` on the left matches this value only, and `*` matches every index of a list, on both sides.
"""


def below(group: str, old_options: OldOptions) -> OldOptions:
    """Returns the mapping for a larger recipe that nests these options in `group`."""
    return {f"{group}.{old}": " ".join(f"{group}.{part}" for part in new.split()) for old, new in old_options.items()}


def replace_old(recipe: dict[str, Any], old_options: OldOptions) -> str:
    """Replaces the old options of a recipe. Returns what to write instead, in words; empty if there was none."""
    import yaml

    renamed = []
    without_effect = []
    for old, new in old_options.items():
        path, _, value = old.partition("=")
        for group, indexes in list(_groups(recipe, path.split(".")[:-1])):
            name = path.rpartition(".")[2]
            if name not in group or (value and group[name] != yaml.safe_load(value)):
                continue
            found = group.pop(name)
            for assignment in new.split():
                to, equals, text = assignment.partition("=")
                _set(recipe, _fill(to, indexes), yaml.safe_load(text) if equals else found)
            if new:
                renamed.append(f"{_fill(old, indexes)} is now {_fill(new, indexes)}")
            else:
                without_effect.append(_fill(old, indexes))
    unused = [f"without effect since: {', '.join(without_effect)}"] if without_effect else []
    return "; ".join([*renamed, *unused])


def _groups(
    node: Any, path: list[str], indexes: tuple[str, ...] = ()
) -> Iterator[tuple[dict[str, Any], tuple[str, ...]]]:
    """The mappings at a path, each with the indexes that stand for its `*`."""
    if not path:
        if isinstance(node, dict):
            yield node, indexes
    elif path[0] == "*":
        for index, entry in enumerate(node if isinstance(node, list) else ()):
            yield from _groups(entry, path[1:], (*indexes, str(index)))
    elif isinstance(node, dict):
        yield from _groups(node.get(path[0]), path[1:], indexes)


def _fill(path: str, indexes: tuple[str, ...]) -> str:
    for index in indexes:
        path = path.replace("*", index, 1)
    return path


def _set(recipe: dict[str, Any], path: str, value: Any) -> None:
    *parents, name = path.split(".")
    node: Any = recipe
    for parent in parents:
        node = node[int(parent)] if isinstance(node, list) else node.setdefault(parent, {})
    node[name] = value


def former_names(columns: Collection[str]) -> list[str]:
    """The names that some of these columns have in an older index."""
    return [old for old, new in _FORMER_COLUMNS.items() if new in columns]


def with_both_names(table: "Table", index: "Schema") -> "Table":
    """The table with each renamed column under its former and its present name. A dataset may have rows of both kinds."""
    import pyarrow as pa
    import pyarrow.compute as pc

    for old, new in _FORMER_COLUMNS.items():
        there = [table[name].combine_chunks() for name in (new, old) if name in table.column_names]
        for name in (new, old) if there else ():
            kind = index.field(name).type if name in index.names else pa.float32()
            values = pc.coalesce(*(column.view(kind) for column in there))  # pyright: ignore[reportAttributeAccessIssue]
            place = table.schema.get_field_index(name)
            table = table.append_column(name, values) if place < 0 else table.set_column(place, name, values)
    return table
