"""Run-time checks of types and shapes, for fewer calls: checking all of them would take a third of the suite's time.

pytest's option `--jaxtyping-packages` decorates every function with `jaxtyping.jaxtyped`. This one takes its place.
"""

import contextlib
import dataclasses
import inspect
import operator
import re
from abc import ABCMeta
from collections.abc import Callable
from functools import partial, wraps
from importlib.machinery import SourceFileLoader
from types import CodeType, NoneType, UnionType
from typing import Any, ForwardRef, Literal, Never, NoReturn, Self, TypeGuard, TypeVar, Union, get_args, get_origin
from unittest.mock import patch

import jaxtyping
from beartype import BeartypeConf, beartype
from beartype.door import die_if_unbearable, is_bearable
from jaxtyping import _import_hook

ALWAYS = 2
"""So many first calls of a function in a test are checked, then those whose number is a power of two."""
calls: dict[str, int] = {}
"""Each function's number of calls. It is cleared before each test and fixture, so that test order does not matter."""

_check = jaxtyping.jaxtyped
_AXES = _check("context")
"""Within this context, each name of an axis has one size."""
_CONF = BeartypeConf(is_pep484_tower=True, is_random=False)
"""Accepts an int as a float, as pyright does. It checks a list's first item, as a random one would make tests flaky."""
_beartype = beartype(conf=_CONF)
_ARRAY_HINT = type(jaxtyping.AbstractArray)


def jaxtyped(decorated: Any = None, *, typechecker: Any) -> Any:
    """Replaces `jaxtyping.jaxtyped` with a faster decorator that type-checks only calls 1, 2, 4, 8 and so on.

    The checks are prepared at the first call, because many functions are never called.
    """
    if decorated is None:
        return partial(jaxtyped, typechecker=typechecker)
    if inspect.isclass(decorated):
        if dataclasses.is_dataclass(decorated) and "__init__" in vars(decorated):
            decorated.__init__ = jaxtyped(decorated.__init__, typechecker=typechecker)
        return decorated
    if decorated.__name__ == "__del__":  # may run when Python has ended, and can prepare nothing
        return decorated
    with contextlib.suppress(NameError):  # a name that is defined further down
        decorated.__annotations__  # noqa: B018 (evaluates them before a test can patch a name that they use)

    # by name, because a nested function is a new object each time, and would always have its checks prepared
    checked = None
    key = f"{decorated.__module__}.{decorated.__qualname__}"

    @wraps(decorated)
    def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal checked
        calls[key] = count = calls.get(key, 0) + 1
        if count > ALWAYS and count & (count - 1):
            return decorated(*args, **kwargs)
        checked = checked or _with_checks(decorated)
        return checked(*args, **kwargs)

    return call


def _with_checks(function: Any) -> Any:
    """Adds run-time type checks to a function.

    The libraries' decorators compile code for each function, which takes milliseconds. Where possible, this checks
    the values one by one instead, so that all functions with the same annotation share its compiled check.
    """
    hints = function.__annotations__
    is_variadic = function.__code__.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)
    if is_variadic or any(map(_needs_function, hints.values())):
        return _decorate(function)
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    tests = {name: _make_test(hint) for name, hint in hints.items()}
    tests_by_position = [tests.get(name, _accept) for name in names]
    test_result = tests.pop("return", _accept)

    def checked(*args: Any, **kwargs: Any) -> Any:
        with _AXES:
            is_valid = all(map(operator.call, tests_by_position, args))
            if not is_valid or not all(tests.get(name, _accept)(value) for name, value in kwargs.items()):
                return _decorate(function)(*args, **kwargs)  # its error names the argument
            result = function(*args, **kwargs)
            if result is not NotImplemented and not test_result(result):
                die_if_unbearable(result, hints["return"], conf=_CONF, exception_prefix=f"{function.__qualname__}: ")
            return result

    return checked


def _needs_function(hint: Any) -> bool:
    """Returns whether an annotation has no meaning apart from its function, as a quoted name or `Self` does."""
    if get_origin(hint) is Literal:
        return False
    if isinstance(hint, str | ForwardRef | dataclasses.InitVar) or hint in (Self, Never, NoReturn):
        return True
    if isinstance(hint, TypeVar):
        return _needs_function([hint.__bound__, *hint.__constraints__])
    parts = hint if isinstance(hint, list) else get_args(hint)
    uses_argument = "{" in getattr(hint, "dim_str", "")
    return uses_argument or get_origin(hint) is TypeGuard or any(map(_needs_function, parts))


def _make_test(hint: Any) -> Callable[[Any], bool]:
    """Returns a function that tells whether a value fits an annotation. Most values pass without asking beartype."""
    if hint is Any:
        return _accept
    if type(hint) is _ARRAY_HINT:
        return lambda value: isinstance(value, hint)

    options = get_args(hint) if get_origin(hint) in (Union, UnionType) else (NoneType if hint is None else hint,)
    classes = tuple(option for option in options if _is_plain_class(option))
    return lambda value: isinstance(value, classes) or is_bearable(value, hint, conf=_CONF)


def _is_plain_class(hint: Any) -> bool:
    """Returns whether all instances of a class fit it as an annotation, which a generic class does not promise."""
    return type(hint) in (type, ABCMeta) and not hasattr(hint, "__orig_bases__")


def _accept(value: Any) -> bool:
    return True


def _decorate(function: Any) -> Any:
    """Applies the libraries' decorators. Only shapes and quoted names need jaxtyping, which is the slower one."""
    is_plain = not any(
        isinstance(hint, str) or re.search(r"jaxtyping|ForwardRef|\['|, '", repr(hint))
        for hint in getattr(function, "__annotations__", {}).values()
    )
    return _beartype(function) if is_plain else _check(function, typechecker=_beartype)


def _get_code(loader: Any, name: str) -> CodeType | None:
    """Loads a module's instrumented bytecode, using jaxtyping's separate bytecode cache for this module only.

    jaxtyping's own loader keeps using that cache while the module runs, which recompiles every library that it imports.
    """
    place = partial(_import_hook._optimized_cache_from_source, loader._typechecker.get_hash())
    with patch("importlib._bootstrap_external.cache_from_source", place):
        return SourceFileLoader.get_code(loader, name)


def install() -> None:
    jaxtyping.jaxtyped = jaxtyped
    loader = _import_hook._JaxtypingLoader
    loader.get_code = _get_code
    loader.exec_module = SourceFileLoader.exec_module
