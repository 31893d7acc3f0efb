"""Tests that a new group continues its journal copy from another replica if the first is damaged or lagging."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from engine.config import ClusterConfig
from engine.rpc.faults import CallFailed, overloaded
from engine.service.resharding import journal_copy
from engine.service.resharding.cutover_driver import COPY_LAG_RECORDS_MAX, CutoverDriver
from engine.service.resharding.journal_copy import JournalCopier, SourceJournalPage
from engine.service.resharding.peer_clients import _build_journal_reader
from engine.storage.journal.block import GENESIS_HASH, HEADER, HEADER_BYTES, MAGIC
from engine.storage.journal.pages import JournalCopyCursor
from postingengine.v1.admin_service_pb2 import ReadJournalResponse
from tests.support.clusters.running_cluster import two_groups

ENDLESS = HEADER.pack(MAGIC, 1, 0, 64, 6, 1, 1, 50, 1 << 31, 0, 0, 0, GENESIS_HASH, GENESIS_HASH)
"""The beginning of a block whose number of rows was damaged."""


def splitting(tmp_path: Path) -> ClusterConfig:
    """Group 1 is to split group 0, which has two replicas."""
    config = two_groups(tmp_path)
    old, new = config.groups
    (one,) = old.replicas
    others = tuple(msgspec.structs.replace(one, id=name, grpc=name) for name in "ab")
    groups = msgspec.structs.replace(old, replicas=others), msgspec.structs.replace(new, splits=0)
    return msgspec.structs.replace(config, groups=groups)


async def test_repeated_read_of_a_journal_cursor_switches_to_another_replica(tmp_path: Path) -> None:
    asked = list[str]()

    async def call_replica(address: str, *_: object) -> bytes:
        asked.append(address)
        return ReadJournalResponse(blocks=b"damaged", saved_log_index=9).SerializeToString()

    replica: Any = SimpleNamespace(identity=SimpleNamespace(config=splitting(tmp_path), group=1))
    neighbours: Any = SimpleNamespace(client=lambda _: SimpleNamespace(call_replica=call_replica))
    read = _build_journal_reader(replica, neighbours, 0)
    for place in (
        JournalCopyCursor(3, 30),
        JournalCopyCursor(4, 40),
        JournalCopyCursor(4, 40),
        JournalCopyCursor(5, 50),
        JournalCopyCursor(5, 50, 7),
        JournalCopyCursor(5, 50),
    ):
        await read(place)
    assert "".join(asked) == "bbaaab"


async def test_journal_reader_switches_away_from_a_replica_with_no_new_blocks(tmp_path: Path) -> None:
    asked = list[str]()

    async def call_replica(address: str, *_: object) -> bytes:
        asked.append(address)
        return ReadJournalResponse(blocks=b"" if address == "b" else b"new", saved_log_index=9).SerializeToString()

    replica: Any = SimpleNamespace(identity=SimpleNamespace(config=splitting(tmp_path), group=1))
    neighbours: Any = SimpleNamespace(client=lambda _: SimpleNamespace(call_replica=call_replica))
    read = _build_journal_reader(replica, neighbours, 0)
    for place in (JournalCopyCursor(3, 30), JournalCopyCursor(3, 30), JournalCopyCursor(4, 40)):
        await read(place)
    assert "".join(asked) == "baa"


async def test_cutover_waits_while_the_copied_replica_lags_far_behind_its_leader() -> None:
    async def newest() -> int:
        if isinstance(answer := next(answers), CallFailed):
            raise answer
        return answer

    answers: Iterator[int | CallFailed] = iter(
        (5, 5 + COPY_LAG_RECORDS_MAX, 6 + COPY_LAG_RECORDS_MAX, CallFailed(overloaded("busy")))
    )
    replica: Any = SimpleNamespace(machine=SimpleNamespace(applied_index=5))
    tell: Any = None
    taking = CutoverDriver(replica, 0, None, tell, newest)
    assert [await taking._wait_for_catch_up(0.001) for _ in range(4)] == [True, True, False, False]
    answers = iter((1000,))
    waiting = asyncio.create_task(taking._wait_for_catch_up(60))
    await asyncio.sleep(0)
    replica.machine.applied_index = 1000  # however far the leader is by then
    assert await waiting


async def test_copier_survives_invalid_data_and_is_not_caught_up_while_reads_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_copy, "READ_RETRY_DELAY_S", 0)
    ledger_state, failed, seen = SimpleNamespace(is_source_copy=True), list[Exception](), list[tuple[bool, int]]()
    answers = iter(
        (
            SourceJournalPage(b"", 5),
            None,
            SourceJournalPage(b"x" * HEADER_BYTES, 5),
            SourceJournalPage(ENDLESS, 5),
            SourceJournalPage(b"", 5),
        )
    )

    async def read(place: JournalCopyCursor) -> SourceJournalPage | None:
        seen.append((copy.is_caught_up, place.skip_bytes))
        ledger_state.is_source_copy = len(seen) < 5
        return next(answers)

    replica: Any = SimpleNamespace(
        identity=SimpleNamespace(config=splitting(tmp_path), group=1),
        machine=SimpleNamespace(ledger_state=ledger_state, head=SimpleNamespace(log_index=5, next_position=50)),
        applier=SimpleNamespace(skip_to=lambda _: None),
        start_serving_accounts=lambda: None,
        fail=failed.append,
    )
    log: Any = SimpleNamespace(release=lambda: None)
    copy = JournalCopier(replica, log, read)
    await copy._run()
    assert (failed, seen) == ([], [(False, 0), (True, 0), (False, 0), (False, 0), (False, 0)])


async def test_copy_time_estimate_excludes_time_when_the_source_was_unavailable(tmp_path: Path) -> None:
    async def read(_: JournalCopyCursor) -> SourceJournalPage:
        return SourceJournalPage(b"", 1005)

    head = SimpleNamespace(log_index=5, next_position=50)
    machine = SimpleNamespace(ledger_state=SimpleNamespace(is_source_copy=True), head=head)
    replica: Any = SimpleNamespace(identity=SimpleNamespace(config=splitting(tmp_path), group=1), machine=machine)
    log: Any = SimpleNamespace()
    copy = JournalCopier(replica, log, read)
    copy._started_s -= 3600
    await copy._copy_next_page()
    head.log_index = 505
    copy._record_progress(5, 1005)
    assert int(log.copy_progress.split()[-2]) < 3600


def test_copier_keeps_valid_blocks_that_precede_a_damaged_block() -> None:
    replica: Any = None
    copy = JournalCopier(replica, replica, replica)
    sound = HEADER.pack(MAGIC, 1, 0, 0, 5, 1, 1, 50, 0, 0, 0, 0, GENESIS_HASH, GENESIS_HASH)
    assert copy._extract_blocks(sound + sound[:9]) == [sound]
    assert copy._extract_blocks(sound[9:] + ENDLESS) == [sound]
    assert copy._extract_blocks(sound) == [sound]


@pytest.mark.parametrize(("arriving", "share"), [(0, 0.1), (40, 0.1), (120, 0.4), (800, 1.0)])
def test_resharding_journal_copy_reduces_its_throttling_enough_to_catch_up(arriving: int, share: float) -> None:
    """It copies 1,000 records a second, and so many come."""
    replica: Any = None
    copy, copied, saved, taken = JournalCopier(replica, replica, replica), 0, 20_000, 0.0
    for _ in range(300):
        if (part := min(500, saved - copied)) > journal_copy.CHUNK_BLOCKS_MAX:
            taken = copy._update_duty_cycle(copied, saved, is_far=True)
            copied, saved = copied + part, saved + int(arriving * part / 1000 / taken)
    assert (saved - copied <= journal_copy.CHUNK_BLOCKS_MAX, taken) == (True, share)


@pytest.mark.parametrize(("rows", "share"), [(1, 0.1), (8000, 1.0)])
async def test_small_new_records_do_not_reduce_the_throttling_of_a_resharding_journal_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows: int, share: float
) -> None:
    """While three records of 8,000 rows are copied, twenty of so many come."""
    monkeypatch.setattr(journal_copy, "READ_INTERVAL_S", 0)
    head = SimpleNamespace(log_index=5, next_position=50)

    async def call_replica(*_: object) -> bytes:
        head.log_index, head.next_position = head.log_index + 3, head.next_position + 3 * 8000
        come = head.log_index // 3 * 20
        told = ReadJournalResponse(saved_log_index=900 + come, saved_position=900 * 8000 + come * rows)
        return told.SerializeToString()

    monkeypatch.setattr(journal_copy, "UNTHROTTLED_PAGE_BYTES_MAX", -1)
    machine = SimpleNamespace(ledger_state=SimpleNamespace(is_source_copy=True), head=head)
    replica: Any = SimpleNamespace(identity=SimpleNamespace(config=splitting(tmp_path), group=1), machine=machine)
    others: Any = SimpleNamespace(client=lambda _: SimpleNamespace(call_replica=call_replica))
    copy = JournalCopier(replica, others, _build_journal_reader(replica, others, 0))
    for _ in range(6):
        await copy._copy_next_page()
    assert copy._duty_cycle == share


def test_throttled_copy_saves_blocks_in_small_chunks() -> None:
    small, large = [b"s"] * 150, [b"l" * (100 << 10)] * 5
    assert [len(part) for part in JournalCopier._split_into_chunks(small, is_throttled=True)] == [64, 64, 22]
    assert [len(part) for part in JournalCopier._split_into_chunks(large, is_throttled=True)] == [2, 2, 1]
    assert JournalCopier._split_into_chunks(small, is_throttled=False) == [small]
    assert (
        JournalCopier._split_into_chunks([], is_throttled=True)
        == JournalCopier._split_into_chunks([], is_throttled=False)
        == []
    )
