"""Remembers the signatures that Numba infers for operators and built-in functions.

For each `+` or `[]` in each round of type inference, Numba tries dozens of templates in turn, and formats an error for
every template that does not match. The kernels use the same few combinations of types thousands of times.
"""

from typing import Any, Final

from numba.core.types.functions import BaseFunction

_resolve_call_type: Final[Any] = BaseFunction.get_call_type


def install_typing_cache() -> None:
    """Make Numba resolve each call of a built-in function only once per combination of argument types."""
    BaseFunction.get_call_type = _resolve_cached_call_type  # type: ignore[method-assign, assignment]


def _resolve_cached_call_type(function: Any, context: Any, argument_types: Any, keyword_types: Any) -> Any:
    if keyword_types:
        return _resolve_call_type(function, context, argument_types, keyword_types)
    signatures, key = vars(function).setdefault("_cached_signatures", {}), (context, tuple(argument_types))
    if (signature := signatures.get(key)) is not None:
        function._impl_keys[signature.args] = function.typing_key
        return signature
    signature = _resolve_call_type(function, context, argument_types, keyword_types)
    # Any other key is a compiled overload, which also depends on the caller's compiler options.
    if signature is not None and function._impl_keys[signature.args] is function.typing_key:
        signatures[key] = signature
    return signature
