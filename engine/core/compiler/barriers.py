"""Release stores and acquire loads, for words that a kernel publishes while another thread reads them.

A thread that reads a word with `load_acquire` also sees everything that the writer stored before its `store_release`.
Plain accesses give no such order, because the compiler and Arm processors may reorder them. On x86-64, both functions
compile to ordinary moves. `docs/internals/threads.md` lists the shared arrays.
"""

from collections.abc import Callable
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic
from numba.np.arrayobj import make_array

_WORD_BYTES: Final = 8


def _locate_word(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
    """Emit the address of a word, given a call's first two arguments: the array and the index."""
    array = make_array(signature.args[0])(context, builder, arguments[0])  # type: ignore[no-untyped-call]
    return cgutils.get_item_pointer(context, builder, signature.args[0], array, [arguments[1]])  # type: ignore[no-untyped-call]


def _is_word_array(array: Any) -> bool:
    return isinstance(array, types.Array) and array.ndim == 1 and array.dtype == types.uint64 and array.aligned


@intrinsic
def _load_acquire(typing_context: Any, words: Any, index: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.load_atomic(_locate_word(context, builder, signature, arguments), "acquire", _WORD_BYTES)

    return (types.uint64(words, types.uint64), generate) if _is_word_array(words) else None


@intrinsic
def _store_release(typing_context: Any, words: Any, index: Any, value: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        builder.store_atomic(arguments[2], _locate_word(context, builder, signature, arguments), "release", _WORD_BYTES)
        return context.get_dummy_value()

    return (types.void(words, types.uint64, types.uint64), generate) if _is_word_array(words) else None


load_acquire: Final[Callable[[npt.NDArray[np.uint64], int | np.uint64], np.uint64]] = cast(Any, _load_acquire)
"""Return `words[index]` of a one-dimensional array, before any later access. Only compiled code can call this."""
store_release: Final[Callable[[npt.NDArray[np.uint64], int | np.uint64, np.uint64], None]] = cast(Any, _store_release)
"""Set `words[index]` of a one-dimensional array, after all earlier accesses. Only compiled code can call this."""
