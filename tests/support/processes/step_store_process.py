"""A process that applies a group's log and saves the store periodically.

Usage: `python -m tests.support.processes.step_store_process FOLDER GROUP LOG`, where LOG is a pickled list of records.
After each save, it prints the saved log index and the monotonic time in nanoseconds.
"""

import pickle
import sys
import time
from pathlib import Path

from tests.support.storage.histories import TINY
from tests.support.storage.step_histories import opened_group

RECORDS_PER_SAVE = 2


def run(folder: Path, group: int, records: list[bytes]) -> None:
    """Apply all records, saving after every `RECORDS_PER_SAVE` records."""
    with opened_group(folder, group, TINY) as machine:
        for log_index, record in enumerate(records, 1):
            machine.apply(log_index, 1, record)
            if log_index % RECORDS_PER_SAVE == 0:
                machine.save()
                print(log_index, time.monotonic_ns(), flush=True)
        machine.close()


if __name__ == "__main__":
    run(Path(sys.argv[1]), int(sys.argv[2]), pickle.loads(Path(sys.argv[3]).read_bytes()))
