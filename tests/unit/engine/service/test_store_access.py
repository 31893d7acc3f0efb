"""Tests that closing a store for replacement waits for current readers and blocks new readers."""

import threading
from concurrent.futures import ThreadPoolExecutor

from engine.service.store_access import StoreAccess

ENDS_S = 20.0


def test_store_denies_readers_before_it_is_opened_and_after_each_close() -> None:
    access = StoreAccess()
    for _ in range(2):
        with access.reading() as is_open:
            assert not is_open
        access.open()
        with access.reading() as one, access.reading() as other:
            assert one and other
        access.close()  # would wait for ever if a reader were still counted
    with access.reading() as is_open:
        assert not is_open


def test_close_waits_for_current_readers_and_blocks_new_ones() -> None:
    access, closed = StoreAccess(), threading.Event()
    access.open()

    def close() -> None:
        access.close()
        closed.set()

    with ThreadPoolExecutor(1) as threads:
        with access.reading() as is_open:
            assert is_open
            closing = threads.submit(close)
            while True:
                with access.reading() as still_open:
                    if not still_open:
                        break
            assert not closed.is_set()
        closing.result(ENDS_S)


def test_reader_can_wait_for_the_store_to_open() -> None:
    access = StoreAccess()

    def read() -> bool:
        with access.reading(ENDS_S) as is_open:
            return is_open

    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(read)
        access.open()
        assert reading.result(ENDS_S)
