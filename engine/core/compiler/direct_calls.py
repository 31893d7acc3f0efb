"""Calls compiled functions without Numba's dispatcher, for code that always passes arrays of the same types."""

import inspect
from collections.abc import Callable
from typing import Any, cast

checks_types = False
"""Whether `skip_type_checks` keeps the checks. The test process sets this before it imports any compiled function."""


def skip_type_checks[Function: Callable[..., Any]](compiled: Function) -> Function:
    """Return the machine code of a compiled function's first signature, without Numba's check of the arguments.

    That check takes longer than the work on a few transfers. The caller must pass arrays of exactly the compiled
    types and layouts, because anything else corrupts memory.
    """
    if checks_types:
        return compiled
    return load_machine_code(compiled)


def load_machine_code[Function: Callable[..., Any]](compiled: Function) -> Function:
    """Return the machine code of a function's first signature, for arguments that it can check by itself."""
    if inspect.isfunction(compiled):  # Another worker compiles this function (`engine.core.compiler.claims`).
        return compiled
    dispatcher = cast(Any, compiled)
    return cast(Function, dispatcher.get_overload(dispatcher.signatures[0]))
