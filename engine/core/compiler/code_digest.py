"""Computes the cache key of a compiled function from everything that Numba builds into its machine code.

Numba's cache checks only the file that defines a function. The machine code also contains the helpers that the function
calls, and the values of the constants that they import. This module follows those references, so that no list of
dependencies can become outdated, and so that an edit recompiles only the functions that it can affect.

The key includes the modules of the function and of its named tuples, because loading the code imports those modules.
"""

import functools
import hashlib
from collections.abc import Callable, Iterator
from enum import EnumType
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import numpy as np
from numba import types
from numba.core.typing.templates import Signature


def compute_code_digest(function: Callable[..., Any], *settings: object) -> str:
    """Return a digest of a function, of the helpers and constants that it uses, and of its compiler `settings`."""
    descriptions, waiting, visited = [function.__module__, _describe_constant(settings)], [function], {function}
    while waiting:
        description, helpers = _inspect_function(waiting.pop())
        descriptions.append(description)
        waiting += [helper for helper in helpers if helper not in visited]
        visited.update(helpers)
    return hashlib.sha256("\n".join(descriptions).encode()).hexdigest()[:16]


@functools.cache
def compute_file_digest(path: str) -> str:
    """Return a digest of a source file's contents."""
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


@functools.cache
def _inspect_function(function: Any) -> tuple[str, list[Any]]:
    """Describe a function's source and constants, and list the compiled functions and intrinsics that it calls."""
    descriptions, helpers = [function.__qualname__, compute_file_digest(function.__code__.co_filename)], []
    for name, value in _list_references(function):
        if callable(value) and (helper := getattr(value, "py_func", None) or getattr(value, "_defn", None)):
            helpers.append(helper)
        elif description := _describe_constant(value):
            descriptions.append(f"{name}={description}")
    return " ".join(descriptions), helpers


def _list_references(function: Any) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each global, module attribute, closure variable and default that a function uses."""
    names, namespace = dict.fromkeys(_list_names(function.__code__)), function.__globals__
    modules = [vars(value) for name in names if isinstance(value := namespace.get(name), ModuleType)]
    for scope in (namespace, *modules):
        yield from ((name, scope[name]) for name in names if name in scope)
    yield from (("closure", cell.cell_contents) for cell in function.__closure__ or ())
    yield "defaults", function.__defaults__


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _describe_constant(value: Any) -> str:
    """Describe a value identically in every process, or return "" if Numba cannot use the value as a constant."""
    if isinstance(value, np.ndarray | np.generic):
        return f"{value.dtype.str}{value.shape}{value.tobytes().hex()}"
    if isinstance(value, int | float | str | bytes | np.dtype):
        return repr(value)
    if isinstance(value, tuple | list):
        return f"({','.join(map(_describe_constant, value))})"
    if isinstance(value, EnumType):
        return repr(dict[str, object](value.__members__))
    if isinstance(value, types.Type | Signature):  # The name of a named tuple's type omits the field names.
        tuple_class = getattr(getattr(value, "tuple_type", value), "instance_class", None)
        return f"{value}{_describe_constant(tuple_class)}"
    return f"{value.__module__}.{value.__name__}{getattr(value, '_fields', '')}" if isinstance(value, type) else ""
