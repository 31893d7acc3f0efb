"""Calls compiled functions without Numba's dispatcher, for code that passes the same arrays every time."""

from collections.abc import Callable
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])


def skip_type_checks(compiled: Function) -> Function:
    """Return the machine code of a compiled function's first signature, without Numba's check of the arguments.

    That check takes longer than the work on a single transfer. The caller must pass arrays of exactly the compiled
    types and layouts, because anything else corrupts memory.
    """
    dispatcher = cast(Any, compiled)
    return cast(Function, dispatcher.get_overload(dispatcher.signatures[0]))
