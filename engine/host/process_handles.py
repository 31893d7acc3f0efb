"""Linux's process descriptors (pidfd), which keep naming one process even if its id is reused.

The system calls are made directly, because a Python that was built for old kernels, such as conda-forge's, omits them.
"""

import ctypes
import os
import sys
from typing import Final

HAS_PROCESS_HANDLES: Final = sys.platform == "linux"
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
"""The numbers of the system calls, which are the same on x86 and Arm."""


def open_process(process_id: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises `ProcessLookupError` if it has."""
    if process_id >> 31:  # The kernel would drop the high bits, and open another process.
        raise ProcessLookupError(process_id)
    return _call_kernel(_PIDFD_OPEN, process_id, 0)


def send_signal(descriptor: int, signal_number: int) -> None:
    """Send a signal to the process of a descriptor. Raises `ProcessLookupError` if the process has exited."""
    _call_kernel(_PIDFD_SEND_SIGNAL, descriptor, signal_number, 0, 0)


def _call_kernel(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
