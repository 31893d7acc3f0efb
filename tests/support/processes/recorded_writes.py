"""Records a real process's writes under a folder, and rebuilds the disk as a power failure could leave it.

`record_writes.c` is compiled here and loaded with LD_PRELOAD. It sees every write, sync and name change that goes
through libc. This includes LMDB, which writes with `pwrite` because its map is read-only. Folders are assumed to exist,
and lock files are ignored.

Times come from CLOCK_MONOTONIC, which `time.monotonic_ns()` reads in every process on the machine. A write that was
acknowledged before a crash time must therefore be in every image for that time.

1. Call `build_recorder`, which skips the test if there is no C compiler.
2. Start the process with `recorder.environment(data_folder)` added to its environment.
3. Run the workload, note `time.monotonic_ns()` for each response, and stop the process.
4. Load the recording with `recorder.read(process.pid, data_folder)`.
5. Call `recording.rebuild(image_folder, cut_ns, seed)`, then start on the image and check it.
"""

import atexit
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.support.storage.crash_images import (
    Chooser,
    Event,
    Name,
    Operation,
    Remove,
    Resize,
    Sync,
    SyncFolder,
    Trace,
    Write,
)

SOURCE: Final = Path(__file__).with_name("record_writes.c")
COMPILE_S_MAX: Final = 60
IGNORED: Final = frozenset(("lock.mdb", "lock"))
"""Lock files, which hold no data. They are recreated at each start and written through a memory map."""

_HEADER: Final = struct.Struct("<IIQQQQIIII")
_MAGIC: Final = 0x52455743
_WRITE, _RESIZE, _SHRINK, _CREATE, _RENAME, _REMOVE, _SYNC, _SYNC_FOLDER, _UNSEEN = range(1, 10)


class RecordingUnreadableError(Exception):
    """Raised when the process wrote in a way that cannot be recorded, or the recording is damaged."""


class _Call(NamedTuple):
    kind: int
    began: int
    ended: int
    inode: int
    offset: int
    durable: bool
    data: bytes
    path: Path
    other: Path


class Recording:
    """The ordered file operations of one process under one folder."""

    def __init__(self, folder: Path, trace: Trace) -> None:
        """Wrap a trace whose times are nanoseconds on the monotonic clock."""
        self.folder, self.trace = folder, trace

    @property
    def began_ns(self) -> int:
        """The monotonic time at which the first recorded call began."""
        return self.trace.events[0].began

    @property
    def ended_ns(self) -> int:
        """The monotonic time at which the last recorded call ended."""
        return max(event.ended or event.began for event in self.trace.events)

    def rebuild(self, folder: Path, cut_ns: int, seed: int) -> None:
        """Write a possible disk state after a crash at `cut_ns` into `folder`.

        The seed selects lost and torn writes.
        """
        self.trace.random_image(cut_ns, seed).write_below(folder, self.folder)

    def rebuild_choosing(self, folder: Path, cut_ns: int, choose: Chooser) -> None:
        """Write the disk state after a crash at `cut_ns` into `folder`, with the unsynced operations `choose` keeps."""
        self.trace.image(cut_ns, choose).write_below(folder, self.folder)


class Recorder(NamedTuple):
    """The paths of the compiled recorder library and of its output."""

    library: Path
    output: Path

    def environment(self, folder: Path) -> dict[str, str]:
        """Return the environment variables that make a process record its writes under `folder`."""
        return {
            "LD_PRELOAD": str(self.library),
            "RECORD_FOLDER": str(folder.resolve()),
            "RECORD_FILE": str(self.output),
        }

    def read(self, process_id: int, folder: Path) -> Recording:
        """Read the recording of a process. Call this only after the process has exited."""
        calls = _calls(self.output.with_name(f"{self.output.name}.{process_id}").read_bytes())
        trace = Trace()
        trace.events.extend(_events(sorted(calls, key=lambda call: call.began)))
        return Recording(folder.resolve(), trace)


def build_recorder(folder: Path) -> Recorder:
    """Return a recorder whose output is in `folder`, or skip the test if the library cannot be compiled."""
    return Recorder(_compile_library(), folder / "recorded")


@cache
def _compile_library() -> Path:
    """Compile the library once, so that all tests of this process share one fork server that has loaded it."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        pytest.skip("no C compiler is installed, and the recorder of a process's writes needs one")
    folder = tempfile.mkdtemp(prefix="posting-engine-recorder-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    library = Path(folder) / "record_writes.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(SOURCE)]
    compiled = subprocess.run(command, capture_output=True, text=True, timeout=COMPILE_S_MAX, check=False)
    if compiled.returncode:
        pytest.skip(f"the recorder of a process's writes does not compile here: {compiled.stderr[:200]}")
    return library


def _calls(data: bytes) -> Iterator[_Call]:
    at = 0
    while at + _HEADER.size <= len(data):
        magic, kind, began, ended, inode, offset, size, path, other, durable = _HEADER.unpack_from(data, at)
        if magic != _MAGIC:
            raise RecordingUnreadableError(f"no record at byte {at} of the recording")
        bytes_at = at + _HEADER.size
        path_at, other_at = bytes_at + size, bytes_at + size + path
        at = other_at + other
        if at <= len(data):  # A kill may truncate the last record.
            first, second = Path(data[path_at:other_at].decode()), Path(data[other_at:at].decode())
            yield _Call(kind, began, ended, inode, offset, bool(durable), data[bytes_at:path_at], first, second)


def _events(calls: list[_Call]) -> Iterator[Event]:
    """Convert calls to trace events, numbering each file because inodes are reused after a removal."""
    files: dict[int, int | None] = {}
    for number, call in enumerate(calls):
        ignored = call.path.name in IGNORED
        if call.kind == _CREATE:
            files[call.inode] = None if ignored else number
        operation = None if ignored else _operation(call, files)
        if operation is not None:
            yield Event(call.began, call.ended, operation)


def _operation(call: _Call, files: dict[int, int | None]) -> Operation | None:
    if call.kind == _UNSEEN:
        raise RecordingUnreadableError(f"{call.path} was written in a way that cannot be recorded")
    if call.kind == _SYNC_FOLDER:
        return SyncFolder(call.path)
    if call.kind == _REMOVE:
        return Remove(call.path)
    if call.inode not in files:
        raise RecordingUnreadableError("a file was there before the recording began: record from an empty folder")
    file = files[call.inode]
    return None if file is None else _operation_on(call, file)


def _operation_on(call: _Call, file: int) -> Operation:
    if call.kind == _WRITE:
        return Write(file, call.offset, call.data, call.durable)
    if call.kind in {_RESIZE, _SHRINK}:
        return Resize(file, call.offset, shrink=call.kind == _SHRINK)
    if call.kind == _SYNC:
        return Sync(file)
    return Name(file, call.path, call.other if call.kind == _RENAME else None)
