"""The CPU's prefetch instruction, for compiled loops that read scattered memory."""

from collections.abc import Callable
from typing import Any, Final, cast

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic
from numba.np.arrayobj import make_array

_PREFETCH_FOR_WRITE: Final = 1
_PREFETCH_HIGH_LOCALITY: Final = 3
_PREFETCH_DATA_CACHE: Final = 1


@intrinsic
def _prefetch(typing_context: Any, array: Any, row: Any, word: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        array_type, (array_value, *indices) = signature.args[0], arguments
        array_struct = make_array(array_type)(context, builder, array_value)  # type: ignore[no-untyped-call]
        indices = indices[: array_type.ndim]
        pointer = cgutils.get_item_pointer(context, builder, array_type, array_struct, indices)  # type: ignore[no-untyped-call]
        byte_pointer, int32 = ir.IntType(8).as_pointer(), ir.IntType(32)
        function_type = ir.FunctionType(ir.VoidType(), [byte_pointer, int32, int32, int32])
        prefetch_function = cgutils.get_or_insert_function(builder.module, function_type, "llvm.prefetch.p0")  # type: ignore[no-untyped-call]
        builder.call(
            prefetch_function,
            [
                builder.bitcast(pointer, byte_pointer),
                int32(_PREFETCH_FOR_WRITE),
                int32(_PREFETCH_HIGH_LOCALITY),
                int32(_PREFETCH_DATA_CACHE),
            ],
        )
        return context.get_dummy_value()

    return types.void(array, types.int64, types.int64), generate


prefetch: Final[Callable[[Any, int | np.int64, int | np.int64], None]] = cast(Any, _prefetch)
"""Prefetch the cache line of `array[row, word]`, or of `array[row]` for a one-dimensional array.

The row must be within the array. Only compiled code can call this.
"""
