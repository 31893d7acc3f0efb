"""Tests that a process can lower the scheduling priority of all its threads and restore it afterwards."""

import os
import threading

import pytest

from engine.host.threads import create_thread_pool, deprioritize_process, restore_process_priority


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has it")
def test_priority_of_all_threads_is_lowered_and_restored() -> None:
    ends = threading.Event()
    thread = threading.Thread(target=ends.wait)
    thread.start()
    try:
        for change, policy in ((deprioritize_process, os.SCHED_BATCH), (restore_process_priority, os.SCHED_OTHER)):
            change()
            assert {os.sched_getscheduler(one) for one in (0, thread.native_id or 0)} == {policy}
    finally:
        ends.set()
        thread.join()


def test_background_pool_stays_low_priority_after_process_priority_is_restored() -> None:
    with create_thread_pool("save", gives_way=True) as saving:
        assert saving.submit(os.sched_getscheduler, 0).result() == os.SCHED_BATCH
        restore_process_priority()
        assert saving.submit(os.sched_getscheduler, 0).result() == os.SCHED_BATCH
