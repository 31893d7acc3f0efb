"""Tests that large values are prefetched from disk before the LMDB binding reads them page by page."""

from pathlib import Path
from typing import cast

import lmdb
import numpy as np
import pytest

from engine.storage import read_ahead
from engine.storage.environment import open_environment, write_transaction
from engine.storage.read_ahead import ValuePrefetcher

SIZES = (100, 3000, 5000, 70_000, 300_000)


def test_read_ahead_advises_the_os_of_each_large_value_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[tuple[int, int]] = []
    monkeypatch.setattr(read_ahead, "advise", lambda first, size, _: told.append((first, first + size)))
    environment = open_environment(tmp_path, map_bytes_max=1 << 24)
    database = environment.open_db(b"values")
    with write_transaction(environment, tmp_path) as transaction:
        for size in SIZES:
            transaction.put(b"%d" % size, bytes(size), db=database)
    ahead = ValuePrefetcher(environment)
    with environment.begin(db=database, buffers=True) as transaction, transaction.cursor() as cursor:
        for size in SIZES:
            told.clear()
            assert cursor.set_key(b"%d" % size)
            ahead.prefetch(cursor)
            first = np.frombuffer(cursor.value(), np.uint8).ctypes.data
            if size > 2048:
                assert [(start <= first, end >= first + size, end - start < size + 9000) for start, end in told] == [
                    (True, True, True)
                ]
            else:
                assert not told, "it is in the page of its key"
    environment.close()


def test_lazy_value_returns_a_large_value_without_a_full_lmdb_read(tmp_path: Path) -> None:
    environment = open_environment(tmp_path, map_bytes_max=1 << 24)
    database = environment.open_db(b"values")
    with write_transaction(environment, tmp_path) as transaction:
        for size in SIZES:
            transaction.put(b"%d" % size, bytes(number % 251 for number in range(size)), db=database)
    ahead, asked = ValuePrefetcher(environment), list[int]()

    class Asked:
        """A cursor that notes which values LMDB is asked for."""

        def __init__(self, cursor: lmdb.Cursor) -> None:
            self.key, self._cursor = cursor.key, cursor

        def value(self) -> bytes:
            asked.append(len(self._cursor.value()))
            return self._cursor.value()

    with environment.begin(db=database, buffers=True) as transaction, transaction.cursor() as cursor:
        for size in SIZES:
            assert cursor.set_key(b"%d" % size)
            value = ahead.lazy_value(cast("lmdb.Cursor", Asked(cursor)))
            assert value.readonly and value == cursor.value()
    environment.close()
    assert asked == [100, 3000], "only values that fit into one page"
