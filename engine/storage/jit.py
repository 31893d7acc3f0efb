"""Numba decorators and shared helpers for the compiled loops of `engine.storage`."""

from collections.abc import Callable
from typing import Any, Final, TypeAlias, cast

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.formats.records import Words
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX

__all__ = ["copy_row", "entry", "helper", "outlined"]

U64Argument: TypeAlias = Any
"""An argument that Python code passes as an `int`, and that the compiled function receives as a `np.uint64`."""
LAST_EFFECTIVE_OUTCOME: Final = np.uint64(EFFECTIVE_OUTCOME_MAX)
"""The highest outcome value that means a transfer took effect."""


@helper
def copy_row(target: Words, target_row: int, source: Words, source_row: int) -> None:
    """Copy one row of `source` to one row of `target`, word by word, because slice assignment needs Numba's runtime."""
    for word in range(target.shape[1]):
        target[target_row, word] = source[source_row, word]


# Arrays of u64 words held by address, so that a compiled loop can search many LMDB values in one call.
#
# A large LMDB value has its own overflow pages. LMDB writes only to fresh pages and never moves such a value, so its
# address stays valid until the transaction after the one that deletes or overwrites its key. Only the apply thread
# requests deletions, and it drops the addresses before it lets another transaction begin. Small values share pages and
# can move, so they are copied or padded.

COPIED_BYTES_MAX: Final = 64 << 10
"""LMDB values up to this size are copied before their address is used, because LMDB may move them.

LMDB gives every value larger than half a page its own pages, and a page has at most 64 KiB.
"""


@intrinsic
def _load(typing_context: Any, address: Any, index: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = builder.inttoptr(arguments[0], ir.IntType(64).as_pointer())
        return builder.load(builder.gep(pointer, [arguments[1]]))

    return types.uint64(types.uint64, types.int64), generate


load_word: Final[Callable[[np.uint64, int], np.uint64]] = cast(Any, _load)
"""Load the u64 word at an index from a raw address. Only compiled code may call this."""


@intrinsic
def _prefetch(typing_context: Any, address: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        byte_pointer, int32 = ir.IntType(8).as_pointer(), ir.IntType(32)
        function_type = ir.FunctionType(ir.VoidType(), [byte_pointer, int32, int32, int32])
        function = cgutils.get_or_insert_function(builder.module, function_type, "llvm.prefetch.p0")  # type: ignore[no-untyped-call]
        for_reading, high_locality, data_cache = int32(0), int32(3), int32(1)
        builder.call(function, [builder.inttoptr(arguments[0], byte_pointer), for_reading, high_locality, data_cache])
        return context.get_dummy_value()

    return types.void(types.uint64), generate


prefetch_address: Final[Callable[[np.uint64], None]] = cast(Any, _prefetch)
"""Prefetch the cache line at a raw address, which need not be valid. Only compiled code may call this."""
