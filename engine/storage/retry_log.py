"""What was asked for again, and answered from the record: for whoever looks into the life of one transfer.

A retry changes nothing, so the journal's rows have none. A replica notes it in a file of its own beside them, as far as
it took part; nobody waits for it, nothing else is made from it, and the file may be removed at any time.
"""

import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

LOG: Final = logging.getLogger(__name__)

FILE: Final = "asked-again"
"""In the data folder; with `.old` behind it, what was noted before."""
BYTES_MAX: Final = 16 << 20
"""Of each of the two."""
NOTE: Final = np.dtype([("position", "<u8"), ("log_index", "<u8"), ("time_ns", "<u8")])
"""`position`: of the stored row that answered. `log_index`: of the record that asked again; 0 if none did, as the
answer was known without one."""


class Repeats:
    """Written by whoever has the machine; read by any thread."""

    def __init__(self, folder: Path) -> None:
        """Go on behind what is there; nothing is written before there is something to note."""
        self._file = folder / FILE
        self._old = self._file.with_suffix(".old")
        self._has_failed = False

    def note(self, positions: npt.NDArray[np.uint64], log_index: int) -> None:
        """Note that the rows at `positions`, shape (n,), answered again. Never raises: money moves on without it."""
        notes = np.empty(len(positions), NOTE)
        notes["position"], notes["log_index"], notes["time_ns"] = positions, log_index, time.time_ns()
        try:
            with self._file.open("ab") as file:
                if file.tell() % NOTE.itemsize:  # the disk was full
                    file.truncate(file.tell() - file.tell() % NOTE.itemsize)
                file.write(notes.tobytes())
                is_full = file.tell() >= BYTES_MAX
            if is_full:
                self._file.replace(self._old)
        except OSError as error:
            if not self._has_failed:
                LOG.warning("%s cannot be written (%s): the lives of transfers lack retries", self._file, error)
            self._has_failed = True

    def of(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[Any]:
        """Return the notes of the rows at `positions`, dtype `NOTE`, oldest first, each log record once for a row."""
        found = [np.empty(0, NOTE)]
        for path in (self._old, self._file):
            with suppress(FileNotFoundError):
                data = path.read_bytes()
                notes = np.frombuffer(data, NOTE, len(data) // NOTE.itemsize)
                found.append(notes[np.isin(notes["position"], positions)])
        notes = np.concatenate(found)
        _, first = np.unique(notes[["position", "log_index"]], return_index=True)
        once = (notes["log_index"] == 0) | np.isin(np.arange(len(notes)), first)  # a restart applies records again
        chosen: npt.NDArray[Any] = notes[once]
        return chosen
