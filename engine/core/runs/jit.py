"""The Numba decorator for this package's compiled loops, which have their own cache folder (see `engine.core.jit`)."""

from pathlib import Path
from typing import Final

from numba import types

from engine.core.jit import KERNEL_SOURCES, cache_folder, make_entry_decorator

_COMPILED_MODULES: Final = ("kernel", "request", "routing")
entry: Final = make_entry_decorator(
    cache_folder([*KERNEL_SOURCES, *(Path(__file__).with_name(f"{name}.py") for name in _COMPILED_MODULES)])
)

READ_ONLY_WORDS_TYPE: Final = types.Array(types.uint64, 2, "C", readonly=True)
MASK_TYPE: Final = types.Array(types.boolean, 1, "C")
