"""Hides the interfaces that only Linux has, in every Python process with this folder on its PYTHONPATH."""

import ctypes
import errno
import mmap
import os
import resource
import signal
import socket
import sys
import time

from engine.host import forking

HIDDEN_NAMES = {
    os: "fdatasync posix_fallocate posix_fadvise O_DIRECT O_TMPFILE pidfd_open memfd_create eventfd SCHED_BATCH "
    "sched_getaffinity sched_setaffinity sched_setscheduler",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    resource: "RUSAGE_THREAD",
    signal: "pidfd_send_signal",
    socket: "SOCK_SEQPACKET TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK",
    time: "CLOCK_BOOTTIME",
}
HIDDEN_C_FUNCTIONS = ("prctl", "mallopt", "clock_getcpuclockid")


def refuse_linux_path(path):
    if isinstance(path, str | os.PathLike) and f"{os.fspath(path)}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.link"):
        refuse_linux_path(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in HIDDEN_C_FUNCTIONS:
        raise AttributeError(arguments[1])
    elif event == "os.fork":
        raise RuntimeError("a forked child can crash on macOS")


def stat(path, *, real_stat=os.stat, **options):
    refuse_linux_path(path)
    return real_stat(path, **options)


for module, names in HIDDEN_NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # Python defines it in this way if `sched_getaffinity` is missing.
forking.IS_FORK_SAFE = False
sys.addaudithook(audit)
os.stat = stat
if hasattr(ctypes.CDLL(None), "prctl"):
    raise SystemExit("the C functions of Linux could not be hidden")
