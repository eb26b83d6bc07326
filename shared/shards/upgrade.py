"""Converts the indexes, the clip metadata and the selections' texts of earlier releases when they are read.

Those releases had other names for some columns, scores and checks, stored URLs together with their signatures, and
wrote several licences as a Python list.
"""

from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa

from .. import tables
from ..files import url_secrets
from .index import INDEX, SCORE

_OLD_SCORES = {"num_movers": "num_dynamic_instances", "largest_mover": "largest_dynamic_share"}
_OLD_COLUMNS = {"things": "instances"} | {SCORE + old: SCORE + new for old, new in _OLD_SCORES.items()}
_OLD_INSTANCE_FIELDS = {"number": "id", "way": "path_length", "turn_deg": "rotation_deg"}
"""The fields of the column `things` that have another name in `instances`. Their order is the same."""
_OLD_CHECKS = {"picture": "image", "things": "instances"}
_CAMERA_ESTIMATORS = ("flow_ba", "vipe")
"""The name prefixes of the built-in annotators that estimated cameras before clips had a provenance."""


def list_needed_columns(columns: Collection[str]) -> list[str]:
    """Returns the columns that must be read from an index, so that `upgrade_index` can give `columns`."""
    old_names = [old for old, new in _OLD_COLUMNS.items() if new in columns]
    return [*dict.fromkeys([*columns, *old_names, "source"])]


def upgrade_index(table: pa.Table, columns: Collection[str] | None) -> pa.Table:
    """Converts a stored index to today's format. Those of the standard `columns` that it lacks are filled with nulls.

    With None, all standard columns are.
    """
    for old, new in _OLD_COLUMNS.items():
        if old in table.column_names:
            table = _rename_column(table, old, new)

    stored_names = set(table.column_names)
    for position, name in enumerate(name for name in INDEX.names if columns is None or name in columns):
        if name not in stored_names:
            table = table.add_column(position, INDEX.field(name), pa.nulls(len(table), INDEX.field(name).type))

    if "licence" in table.column_names:
        joined = {text: _join_licences(text) for text in table["licence"].unique().to_pylist() if text}
        if any(text != new_text for text, new_text in joined.items()):
            table = _replace_column(table, "licence", [joined.get(text, text) for text in table["licence"].to_pylist()])
    return _without_secrets(table)


def upgrade_row(row: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the index row of a clip that waits to be packed into a shard."""
    upgraded = _upgrade_texts(_rename(row, _OLD_COLUMNS))
    if upgraded.get("instances"):
        upgraded["instances"] = [_rename(instance, _OLD_INSTANCE_FIELDS) for instance in upgraded["instances"]]
    return upgraded


def upgrade_metadata(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the content of a clip's JSON file to today's format."""
    upgraded = _upgrade_texts(metadata)
    if "scores" in metadata:
        upgraded["scores"] = _rename(metadata["scores"], _OLD_SCORES)

    camera_source = metadata.get("slots", {}).get("cameras", {}).get("source", "")
    if not metadata.get("provenance") and camera_source.startswith(_CAMERA_ESTIMATORS):
        upgraded["provenance"] = {"cameras": {"labels": ["cameras"]}}
    return upgraded


def upgrade_selection(table: pa.Table) -> pa.Table:
    """Converts the sources in rows of a selection, and the name of the check with which each reason begins."""
    import pyarrow.compute as pc

    if "reasons" in table.column_names:
        pattern = f"^({'|'.join(_OLD_CHECKS)}): "
        is_old = pc.match_substring_regex(table["reasons"].combine_chunks().flatten(), pattern)  # pyright: ignore[reportAttributeAccessIssue]
        if is_old.true_count:
            renamed = [texts and list(map(_rename_check, texts)) for texts in table["reasons"].to_pylist()]
            table = _replace_column(table, "reasons", renamed)
    return _without_secrets(table)


def _without_secrets(table: pa.Table) -> pa.Table:
    """Removes credentials and signatures from the URLs in a table of clips, and from messages that quote them."""
    import pyarrow.compute as pc  # not at the top: every command and worker would spend 60 ms on it

    if "source" not in table.column_names:
        return table
    sources = table["source"]
    suspects = sources.filter(pc.match_substring_regex(sources, "://.*[?@#]"))  # pyright: ignore[reportAttributeAccessIssue]
    if all(url_secrets.public(source) == source for source in suspects.unique().to_pylist()):
        return table

    for column in {"source", "reason", "unused", "reasons"} & set(table.column_names):
        table = _replace_column(table, column, list(map(_redact, table[column].to_pylist(), sources.to_pylist())))
    return table


def _redact(value: str | list | None, source: str | None) -> str | list | None:
    if isinstance(value, list):
        return [_redact(text, source) for text in value]
    return url_secrets.redact(value.replace(source, url_secrets.public(source))) if value and source else value


def _rename_column(table: pa.Table, old: str, new: str) -> pa.Table:
    """Renames a column. Some releases wrote both names, and the values under the new one then take precedence."""
    import pyarrow.compute as pc

    values = table[old].combine_chunks().view(INDEX.field(new).type if new in INDEX.names else pa.float32())
    if new not in table.column_names:
        return table.set_column(table.column_names.index(old), new, values)
    merged = pc.coalesce(table[new].combine_chunks(), values)  # pyright: ignore[reportAttributeAccessIssue]
    return table.set_column(table.column_names.index(new), new, merged).drop_columns([old])


def _replace_column(table: pa.Table, name: str, values: list[Any]) -> pa.Table:
    field = table.field(name)
    return table.set_column(table.column_names.index(name), field, pa.array(values, field.type))


def _rename(values: Mapping[str, Any], new_names: Mapping[str, str]) -> dict[str, Any]:
    """Renames the keys of a dictionary. If it has both names, the value under the new one takes precedence."""
    renamed = {name: value for name, value in values.items() if name not in new_names}
    return renamed | {new: values[old] for old, new in new_names.items() if old in values and renamed.get(new) is None}


def _rename_check(reason: str) -> str:
    check, separator, details = reason.partition(": ")
    return _OLD_CHECKS.get(check, check) + separator + details


def _upgrade_texts(values: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the source and the licence in a clip's row or metadata."""
    conversions = {"source": url_secrets.public, "licence": _join_licences}
    return {**values, **{name: convert(values[name]) for name, convert in conversions.items() if values.get(name)}}


def _join_licences(text: str) -> str:
    """Converts a list such as `['MIT', 'CC0-1.0']` to `MIT AND CC0-1.0`, and returns any other text unchanged."""
    names = tables.parse_list(text)
    return " AND ".join(map(str, names)) if names else text
