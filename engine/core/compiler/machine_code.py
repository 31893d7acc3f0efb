"""Locates the cache of compiled kernels, which is either shipped with the package or in the first writable folder.

The code is compiled for an instruction set level instead of one CPU model, so that a wheel can ship it and containers
can share it. This module does not import Numba, which is slow to import, because startup uses it to check whether
compilation is needed.
"""

import contextlib
import functools
import hashlib
import os
import platform
import stat
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Final

ENGINE_FOLDER: Final = Path(__file__).parents[2]
SHIPPED_CACHE_FOLDER: Final = ENGINE_FOLDER / "machine_code"
"""The folder of precompiled machine code. It exists only in a wheel, and is never written at run time."""
COMPILED_FOLDERS: Final = ("core", "storage", "replication/wal", "rpc/wire", "service/hot_accounts")
"""The folders of the `engine` package that contain compiled functions."""
_AVX2: Final = frozenset({"abm", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"})
"""The flags in /proc/cpuinfo that a CPU must have to run x86-64-v3 code."""


@functools.cache
def detect_cpu_level() -> str:
    """Return the LLVM name of the CPU level to compile for. `NUMBA_CPU_NAME` overrides the detected level."""
    if os.environ.get("NUMBA_CPU_NAME"):
        return os.environ["NUMBA_CPU_NAME"]
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        return "generic"
    flags = next((line.split() for line in text.splitlines() if line.startswith("flags")), [])
    return "x86-64-v3" if _AVX2.issubset(flags) else "generic"


@functools.cache
def compute_marker_name() -> str:
    """Return the name of the marker file that shows that a cache folder is complete for these sources and this host."""
    toolchain = f"{sys.implementation.cache_tag} {version('numba')} {platform.machine()} {detect_cpu_level()}"
    digest = hashlib.sha256(toolchain.encode())
    for path in sorted(path for folder in COMPILED_FOLDERS for path in (ENGINE_FOLDER / folder).rglob("*.py")):
        digest.update(path.read_bytes())
    return f"complete-{digest.hexdigest()[:16]}"


@functools.cache
def find_cache_root() -> Path:
    """Return the folder that holds the machine code or will receive it.

    A wheel's matching code comes before `NUMBA_CACHE_DIR`, because users often set that variable for other programs.
    """
    if _has_marker(SHIPPED_CACHE_FOLDER):
        return SHIPPED_CACHE_FOLDER
    if configured_folder := os.environ.get("NUMBA_CACHE_DIR"):
        return Path(configured_folder)
    candidates = [ENGINE_FOLDER / "__pycache__", *_list_user_cache_folders()]
    complete_folder = next(filter(_has_marker, candidates), None)
    return complete_folder or next(filter(is_writable, candidates), None) or _make_temporary_folder()


def is_cache_complete() -> bool:
    """Return whether all machine code is cached, so that nothing needs to be compiled."""
    return _has_marker(find_cache_root())


def _has_marker(folder: Path) -> bool:
    """Return whether a folder contains the completion marker. An unreadable folder counts as incomplete."""
    try:
        return (folder / compute_marker_name()).exists()
    except OSError:
        return False


def is_writable(folder: Path) -> bool:
    """Create the folder if it is missing, and return whether files can be created in it."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            return True
    except OSError:
        return False


def _list_user_cache_folders() -> list[Path]:
    try:
        return [Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "posting-engine"]
    except RuntimeError:  # The user has no home directory, which is common in containers.
        return []


def _make_temporary_folder() -> Path:
    """Return a temporary cache folder that only this user can write to, because its contents are executed."""
    folder = Path(tempfile.gettempdir()) / f"posting-engine-{os.getuid()}"
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
        if status.st_uid != os.getuid() or status.st_mode & 0o022 or not stat.S_ISDIR(status.st_mode):
            return Path(tempfile.mkdtemp(prefix=f"{folder.name}-"))
    return folder
