"""The reference of the Python API, from its docstrings."""

import ast
import inspect
import re
from collections.abc import Iterator

import worldreel
from worldreel.shared import clip

from . import source
from .markdown import link, table

_LABELS = (clip.Cameras, clip.Depth, clip.Flow, clip.Motion, clip.Tracks)
_INTRODUCTION = """\
This page lists what `import worldreel` offers. [Use the labels](../use-labels.md) has worked examples.
In the shape of an array, T is the number of frames, H the height and W the width."""


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the API reference: each public name's signature, docstring and members."""
    public = {f"worldreel.{name}": getattr(worldreel, name) for name in reversed(worldreel.__all__)}
    public |= {label.__name__: label for label in _LABELS}
    yield "# Python API"
    yield _INTRODUCTION
    yield "\n".join(f"* {link(f'`{name}`')}" for name in public)

    for name, value in public.items():
        tree = source.parse(value)
        yield f"## `{name}`"
        for node in (tree, *tree.body):
            if isinstance(node, ast.FunctionDef) and node.name in (tree.name, "__init__"):
                yield f"```text\n{name}({_format_arguments(node)})\n```"
        yield ast.get_docstring(tree) or ""
        if inspect.isclass(value):
            own_classes = (part for part in value.__mro__ if part.__module__.startswith("worldreel."))
            members = (member for part in own_classes for member in _list_members(source.parse(part)))
            yield table(("Member", "Type", "Description"), (row for row in members if not row[0].startswith("`_")))


def _list_members(tree: ast.ClassDef) -> Iterator[tuple[str, str, str]]:
    """Yields a table row (name, type, description) for each field and each documented method of a class."""
    descriptions = source.attribute_docstrings(tree)
    for node in tree.body:
        match node:
            case ast.AnnAssign(ast.Name(name), annotation):
                yield f"`{name}`", _format_type(annotation), descriptions.get(name, "")
            case ast.FunctionDef(name) if text := ast.get_docstring(node):
                is_property = any("property" in ast.unparse(decorator) for decorator in node.decorator_list)
                usage = name if is_property else f"{name}({_format_arguments(node)})"
                yield f"`{usage}`", _format_type(node.returns), text


def _format_arguments(function: ast.FunctionDef) -> str:
    """Formats a function's parameters with their defaults, after removing their annotations from the syntax tree."""
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    return re.sub(r"^(self|cls)(, )?", "", ast.unparse(function.args))


def _format_type(annotation: ast.expr) -> str:
    """Writes `Float32[np.ndarray, "T H W"]` as `Float32[T H W]`."""
    text = re.sub(r"np\.ndarray, ' ?|'", "", ast.unparse(annotation))
    return f"`{text.replace(' | ', ' or ')}`"
