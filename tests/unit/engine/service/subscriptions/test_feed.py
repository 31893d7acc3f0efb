"""Tests that the event feed stops reading the store while a snapshot replaces the store."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from engine.rpc.faults import CallFailed, Reason
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.folder import open_folder
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter
from engine.storage.recovery import open_state_machine
from tests.support.storage.histories import IDENTITY, ROOMY, History

pytestmark = pytest.mark.usefixtures("stopped_scan_clock")


async def test_event_feed_pauses_while_a_snapshot_replaces_the_store(tmp_path: Path) -> None:
    with open_folder(tmp_path, IDENTITY) as folder:
        machine, _ = open_state_machine(folder, 0, ROOMY)
        for index, record in enumerate(History(1).first_records(), 1):
            machine.apply(index, 1, record)
        machine.save()
        replica: Any = SimpleNamespace(machine=machine, applier=SimpleNamespace(on_save=[]))
        feed, reader = JournalFeed(replica), EventReader(0, JournalEventFilter())
        before = await feed.read(reader, JournalEventCursor(0))
        assert len(before.positions) == 13
        await asyncio.to_thread(feed.suspend)
        with pytest.raises(CallFailed) as refused:
            await feed.read(reader, JournalEventCursor(0))
        assert refused.value.fault.reason == Reason.NOT_READY
        feed.resume()
        assert (await feed.read(reader, JournalEventCursor(0))).packed == before.packed

        applied = feed.applied.count
        waiting = asyncio.create_task(feed.applied.wait_for_change(applied, 3600.0))
        await asyncio.sleep(0)
        feed.applied.notify()
        await asyncio.wait_for(waiting, 30.0)
        await asyncio.wait_for(feed.applied.wait_for_change(applied, 3600.0), 30.0)  # it came before it was waited for
        await asyncio.to_thread(feed.close)
        machine.close()
