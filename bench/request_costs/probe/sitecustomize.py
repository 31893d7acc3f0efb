"""Counts a CPython process's calls and new NumPy arrays between two SIGURG signals.

After each signal, the counts appear in the folder `REQUEST_COSTS_FOLDER`, in a JSON file named after the process id.
"""

import ctypes
import json
import os
import signal
import sys
import threading
from collections import defaultdict
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

_TP_ALLOC_SLOT: Final = 47
_TP_ALLOC_WORD: Final = 38
"""The allocator's number for `PyType_GetSlot`, and its position in a `PyTypeObject`."""
_ALLOCATOR: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p, ctypes.c_ssize_t)


class Probe:
    """The counters of one process. NumPy has no hook for views, so the probe wraps the array type's allocator."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._calls, self._arrays = folder, defaultdict[CodeType, int](int), 0
        self._hook = _ALLOCATOR(self._count_array)
        threading.setprofile(self._count_call)  # A running thread cannot be given a profiler later.
        signal.signal(signal.SIGURG, self._toggle)

    def _count_call(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            self._calls[frame.f_code] += 1

    def _count_array(self, array_type: int, items: int) -> int:
        self._arrays += 1
        return int(self._allocate(array_type, items))

    def _toggle(self, *_: object) -> None:
        is_starting = sys.getprofile() is None
        sys.setprofile(None)
        calls = {
            f"{Path(code.co_filename).name}:{code.co_firstlineno} {code.co_qualname}": count
            for code, count in self._calls.copy().items()
            if code.co_filename != __file__
        }
        draft = self._folder / f"{os.getpid()}.draft"
        draft.write_text(json.dumps({"calls": calls, "arrays": self._arrays}))
        draft.rename(draft.with_suffix(".json"))
        self._calls, self._arrays = defaultdict(int), 0
        if "numpy" in sys.modules:
            self._swap_allocator(sys.modules["numpy"].ndarray, is_starting=is_starting)
        sys.setprofile(self._count_call if is_starting else None)

    def _swap_allocator(self, array_type: type, *, is_starting: bool) -> None:
        slot = ctypes.c_void_p.from_address(id(array_type) + _TP_ALLOC_WORD * ctypes.sizeof(ctypes.c_void_p))
        allocator = _ALLOCATOR(("PyType_GetSlot", ctypes.pythonapi))(id(array_type), _TP_ALLOC_SLOT)
        if slot.value != allocator:
            raise RuntimeError("this interpreter has another layout of types: use a standard build of CPython")
        if is_starting:
            self._allocate = _ALLOCATOR(allocator)
        slot.value = ctypes.cast(self._hook if is_starting else self._allocate, ctypes.c_void_p).value


if "REQUEST_COSTS_FOLDER" in os.environ:
    Probe(Path(os.environ["REQUEST_COSTS_FOLDER"]))
