"""Tests that a process can lower the scheduling priority of all its threads and restore it afterwards."""

import os
import threading

import pytest

from engine.host.threads import create_thread_pool, deprioritize_process, restore_process_priority


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has it")
def test_all_threads_step_aside_and_back() -> None:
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


def test_what_nobody_waits_for_gives_way_also_once_its_process_has_stepped_back() -> None:
    with create_thread_pool("save", gives_way=True) as saving:
        assert saving.submit(os.sched_getscheduler, 0).result() == os.SCHED_BATCH
        restore_process_priority()
        assert saving.submit(os.sched_getscheduler, 0).result() == os.SCHED_BATCH
