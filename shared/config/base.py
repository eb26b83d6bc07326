"""Defines the base class of all configs, and functions that compare, hash and redact them."""

import hashlib
import json
from collections.abc import Container, Iterator
from enum import Enum
from pathlib import Path
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, field_validator

from .. import limits
from ..files import paths, url_secrets


class Tuning(Enum):
    """Marks a performance option, such as a batch size, that may be changed when `annotate` is resumed.

    It is used in the option's annotation, as in `Annotated[int, FREE]`.
    """

    FREE = "It changes labels by rounding at most, so no cache key depends on it."
    RECORDED = "It changes labels slightly, so each clip records its value, and `--redo` applies it to finished clips."


FREE, RECORDED = Tuning


class Config(BaseModel):
    """The base class of all configs. It is frozen, rejects unknown options, and expands a leading `~` in paths."""

    model_config = ConfigDict(frozen=True, extra="forbid")
    fits_one_line: ClassVar[bool] = False
    """Whether `worldreel config` prints this group on one line, without a comment for each of its options."""
    always_shown: ClassVar[tuple[str, ...]] = ()
    """The options that are printed even if they are None, because leaving them out would mean something else."""

    @field_validator("*")
    @classmethod
    def _expand_home(cls, value: Any) -> Any:
        """Expands a leading `~` in every option that is a string, a path or a tuple of them."""
        if type(value) is tuple:
            return tuple(map(cls._expand_home, value))
        if isinstance(value, str | Path) and paths.reads_as_home(str(value)):
            return type(value)(paths.expand(str(value)))
        return value

    def changed[R: Config](self: R, **updates: Any) -> R:
        """Returns a copy with these options changed and marked as set. Unlike `model_copy`, it validates them."""
        copy = type(self).model_validate(dict(self) | updates)
        copy.model_fields_set.difference_update(dict(self).keys() - self.model_fields_set - updates.keys())
        return copy

    def check_limits(self, paths: Container[str], *, where: str, prefix: str = "") -> None:
        """Raises InputError if one of the options at the dotted `paths` holds a number beyond its limit.

        This is no validator, because what a folder has stored must load, whatever it holds. A plug-in's own options
        are not checked, because their names may mean something else. Messages begin with the location `where`.
        """
        bases = (base for base in type(self).__mro__ if issubclass(base, Config))
        own_names = {name for base in bases if base.__module__.startswith("worldreel.") for name in base.model_fields}
        for name, option in self:
            if prefix + name not in paths:
                continue
            for path, value in _flatten(prefix + name, option):
                if isinstance(value, Config):
                    value.check_limits(paths, where=where, prefix=f"{path}.")
                elif isinstance(value, int | float) and name in own_names:
                    limits.check_number(f"{where}: {path}", name, value)

    def implied_by(self, path: str, value: Any) -> dict[str, Any]:
        """Returns the other options of this group that `--set path=value` changes, unless the user sets them too."""
        return {}

    def describe_effects(self, path: str) -> list[str]:
        """Returns further lines of help for the option at `path`."""
        return []

    def defaults_of(self, mark: Tuning) -> dict[str, Any]:
        """Returns the default value of each option that is annotated with `mark`."""
        return {name: field.default for name, field in type(self).model_fields.items() if mark in field.metadata}


def _flatten(path: str, option: Any) -> Iterator[tuple[str, Any]]:
    """Yields the dotted path and the value of an option, or of each of its entries if it is a list or a mapping."""
    if isinstance(option, tuple | list | dict):
        for key, entry in option.items() if isinstance(option, dict) else enumerate(option):
            yield from _flatten(f"{path}.{key}", entry)
    else:
        yield path, option


def differences(before: Any, now: Any, path: str = "") -> dict[str, tuple[Any, Any]]:
    """Compares two nested configs, and returns {dotted path: (value before, value now)} for each changed option.

    Both configs consist of plain dictionaries and lists.
    """
    if isinstance(before, dict) and isinstance(now, dict):
        pairs = {name: (before.get(name), now.get(name)) for name in before | now}
    elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        pairs = {str(index): pair for index, pair in enumerate(zip(before, now))}
    else:
        return {} if before == now else {path: (before, now)}

    changes = {}
    for name, (old, new) in pairs.items():
        changes |= differences(old, new, f"{path}.{name}".lstrip("."))
    return changes


def look_up(options: Any, *path: str) -> Any:
    """Returns the value at `path` in nested dictionaries, or None if a group on the way is missing or switched off."""
    for name in path:
        options = options.get(name) if isinstance(options, dict) else None
    return options


def without_secrets(options: Any) -> Any:
    """Returns a copy of nested options whose URLs have no passwords or tokens, so that it is safe to store."""
    if isinstance(options, dict):
        return {name: without_secrets(value) for name, value in options.items()}
    if isinstance(options, list):
        return list(map(without_secrets, options))
    return url_secrets.redact(options) if isinstance(options, str) else options


def digest(value: Any, size: int = 16) -> str:
    """Hashes a JSON-serializable value to `size` bytes, and returns them in hexadecimal."""
    text = json.dumps(value, sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=size).hexdigest()
