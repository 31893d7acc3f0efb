"""Tests that many streams by owner that start together do not each repeat the work of the others."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from engine.access.owner_directory import OWNER_SHIFT, OwnerDirectory, OwnerNumbers
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, RECORD_WORDS, Kind
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from postingengine.v1.posting_service_pb2 import GetAccountsResponse
from router.owner_filter import event_pages, events
from router.owner_filter.event_pages import EventPage

pytestmark = pytest.mark.asyncio

NORTH = np.array([1 << OWNER_SHIFT], np.uint64)
WAIT_S = 30


def build_response() -> bytes:
    rows = np.zeros((1, RECORD_WORDS), np.uint64)
    rows[0, [DEBIT, CREDIT, LAST_WORD]] = 1, 2, Kind.POST << 16
    cursor = GroupPosition(position=8)
    response = SubscribeResponse(packed=rows.tobytes(), positions=bytes(8), asked_by=bytes(2), next=[cursor])
    return response.SerializeToString()


def build_page() -> EventPage:
    return EventPage([build_response()])


def build_directory(reads: list[int]) -> OwnerDirectory:
    async def read(_rpc, request, _type, _deadline_s):
        reads.append(len(request.ids))
        await asyncio.sleep(0)
        return GetAccountsResponse(accounts=[{"state": {"account": {"ledger": 1, "owner": "north"}}}] * reads[-1])

    return OwnerDirectory(read, OwnerNumbers())


async def test_streams_that_need_the_same_uncached_accounts_read_them_once():
    reads, turn, pages = [], asyncio.Lock(), [build_page() for _ in range(20)]
    directory = build_directory(reads)
    await asyncio.gather(*(page.look_up_owners(directory, turn) for page in pages))
    assert reads == [2] and [page.select(NORTH).events.tolist() for page in pages] == [[0]] * 20


async def test_a_lookup_that_is_stuck_does_not_stop_the_other_streams(monkeypatch):
    monkeypatch.setattr(event_pages, "TURN_WAIT_S_MAX", 0)
    page, turn = build_page(), asyncio.Lock()
    async with turn, asyncio.timeout(WAIT_S):
        await page.look_up_owners(build_directory([]), turn)
        assert turn.locked() and page.select(NORTH).events.tolist() == [0]


async def test_streams_join_a_feed_before_its_first_event_and_stay_during_a_slow_lookup(monkeypatch):
    responses, is_reading = asyncio.Queue(), asyncio.Event()

    async def read_forever(*_):
        is_reading.set()
        await asyncio.Event().wait()

    source = SimpleNamespace(
        group=0, cursor=GroupPosition(position=7), begin=lambda: asyncio.sleep(0), next=responses.get, close=list
    )
    monkeypatch.setattr(events, "GroupEventStream", lambda *_: source)
    feed = events.SharedFeed(source, SubscribeRequest(), OwnerDirectory(read_forever, OwnerNumbers()))
    feed.start()
    try:
        async with asyncio.timeout(WAIT_S):
            while not feed.covers(7):
                await asyncio.sleep(0.01)
            assert feed.find_page(7) is None and not feed.covers(6)
            monkeypatch.setattr(events, "STALL_S", 0)
            assert not feed.covers(7)
            responses.put_nowait(build_response())
            await is_reading.wait()
        assert feed.covers(7)
    finally:
        feed.task.cancel()
        await asyncio.wait([feed.task])
    assert not feed.covers(7)
