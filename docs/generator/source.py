"""Reads what only the source has: signatures as they were written, and the docstrings below attributes."""

import ast
import inspect
import textwrap
from itertools import pairwise
from typing import Any


def parse(defined: Any) -> Any:
    """Returns the syntax tree of a module, a class or a function."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(defined)))
    return tree if inspect.ismodule(defined) else tree.body[0]


def attribute_docstrings(tree: ast.Module | ast.ClassDef) -> dict[str, str]:
    """Returns the docstring below each assignment of a module or class, by the assigned name."""
    docstrings = {}
    for assignment, below in pairwise(tree.body):
        match assignment, below:
            case ((ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name))), ast.Expr(ast.Constant(str(text)))):
                docstrings[name] = inspect.cleandoc(text)
    return docstrings
