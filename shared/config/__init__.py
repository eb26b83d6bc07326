"""Options of recipes. A recipe is a pydantic model, written in Python or YAML, and changed with `--set a.b=value`."""

from .base import FREE, RECORDED, Config, differences, digest, look_up, without_secrets
from .help_text import dump_with_help, read_field_docstrings, summarize
from .loading import load
from .yaml_text import dump, is_file_name, read_yaml, save, to_inline_yaml

__all__ = [
    "FREE",
    "RECORDED",
    "Config",
    "differences",
    "digest",
    "dump",
    "dump_with_help",
    "is_file_name",
    "load",
    "look_up",
    "read_field_docstrings",
    "read_yaml",
    "save",
    "summarize",
    "to_inline_yaml",
    "without_secrets",
]
