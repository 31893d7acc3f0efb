"""Tests that the resident memory used by pages read from a data file is bounded."""

from pathlib import Path

import lmdb
import pytest

from engine.storage.environment import open_environment, write_transaction
from engine.storage.store import ResidentMemoryLimiter
from tests.support.storage.histories import ROOMY, History, apply_all, opened

VALUES = 64
VALUE_BYTES = 1 << 18
BOUND = 8 << 20


def test_resident_pages_over_the_limit_are_released_and_stay_readable(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 26) as environment:
        pages = ResidentMemoryLimiter(tmp_path, BOUND)
        pages.release_pages()
        with write_transaction(environment, tmp_path) as transaction:
            for number in range(VALUES):
                transaction.put(number.to_bytes(8, "big"), bytes([number]) * VALUE_BYTES)
        assert read_all(environment, VALUES // 8) == VALUES // 8
        few = resident_bytes(tmp_path)
        pages.enforce_limit()
        assert resident_bytes(tmp_path) == few > 1 << 20
        assert read_all(environment) == VALUES
        pages.enforce_limit(exempt_bytes=VALUES * VALUE_BYTES)
        assert resident_bytes(tmp_path) > BOUND
        pages.enforce_limit()
        assert resident_bytes(tmp_path) < 1 << 20
        assert read_all(environment) == VALUES


@pytest.mark.long
@pytest.mark.parametrize(("bound", "searched_bytes"), [(1, 0), (1 << 40, 0), (1, 1 << 40)])
def test_store_flush_releases_memory_mapped_pages_beyond_the_resident_memory_limit(
    tmp_path: Path, bound: int, searched_bytes: int
) -> None:
    history = History(9)
    with opened(tmp_path, ROOMY._replace(resident_bytes_max=bound)) as machine:
        apply_all(machine, history.first_records())
        for _ in range(40):
            machine.apply(machine.applied_index + 1, 1, history.record(400))
        machine.save()
        touch(machine.store.environment)
        read = resident_bytes(machine.store.folder)
        assert read > 1 << 19
        machine.store.runs.searched_bytes = searched_bytes
        machine.apply(machine.applied_index + 1, 1, history.record(1))
        machine.save()
        assert (resident_bytes(machine.store.folder) < read // 2) == (bound + searched_bytes == 1)


def touch(environment: lmdb.Environment) -> None:
    with environment.begin(buffers=True) as transaction:
        for name in (b"journal", b"runs"):
            database = environment.open_db(name, transaction, create=False)
            assert all(bytes(value) for _, value in transaction.cursor(database))


def read_all(environment: lmdb.Environment, first: int = VALUES) -> int:
    """Touch the pages of the first values, and count those that are sound."""
    with environment.begin(buffers=True) as transaction:
        values = (transaction.get(number.to_bytes(8, "big")) for number in range(first))
        return sum(bytes(value) == bytes([number]) * VALUE_BYTES for number, value in enumerate(values))


def resident_bytes(folder: Path) -> int:
    """What of the data file is in this process's memory."""
    lines = Path("/proc/self/smaps").read_text().splitlines()
    at = next(number for number, line in enumerate(lines) if line.endswith(str(folder / "data.mdb")))
    return int(next(line for line in lines[at:] if line.startswith("Rss:")).split()[1]) << 10
