import asyncio
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, Flag, Kind, Words
from engine.core.kernel.arrays import RESERVATION_COUNT
from engine.replication.interface import Role
from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Logged, Reason, unavailable
from engine.service.pipeline.kinds import wrap_marked
from engine.service.pipeline.transfers import Transfers
from engine.service.pipeline.write import Caller
from tests.support.service.pipeline_harness import PipelineBench

pytestmark = pytest.mark.usefixtures("no_failures")
CALLER = Caller("me", 1)


def row(kind: Kind, row_id: int, debit: int = 901, credit: int = 902, *, of: int = 0, flags: int = 0) -> Words:
    words = np.zeros(16, np.uint64)
    words[[ID, DEBIT, CREDIT, FOLLOWED, LAST_WORD]] = row_id, debit, credit, of, kind << 16 | flags << 24
    return words


class Bench(PipelineBench):
    """A leader with room for `room` more reservations, whose records are never applied."""

    def __init__(self, room: int, **limits: int) -> None:
        super().__init__(open_reservations_max=100, log_record_bytes_target=128, **limits)
        self.state.tables.counters[RESERVATION_COUNT] = 100 - room
        self.role = Role.LEADER
        self.log.status = lambda: SimpleNamespace(role=self.role, leader="b")

    def post(self, *rows: Words, caller: Caller = CALLER) -> asyncio.Task[Transfers]:
        return self.loop.create_task(self.pipeline.post(np.array(rows), caller, self.loop.time() + 60))

    async def list_logged_ids(self) -> list[int]:
        for _ in range(3):
            await self.settle()
        return [int(row_id) for record in self.log.records() for row_id in record.rows[:, ID]]


async def test_unapplied_requests_count_only_with_the_rows_that_they_need() -> None:
    bench = Bench(room=3)
    first = bench.post(row(Kind.POST, 1), row(Kind.RESERVE, 2), row(Kind.POST, 3))
    *_, refused = [bench.post(row(Kind.RESERVE, row_id)) for row_id in (4, 5, 6)]
    assert await bench.list_logged_ids() == [1, 2, 3, 4, 5]
    ((_, _, fault),) = (await refused).missing
    assert (fault.code, fault.reason, fault.logged) == (RESOURCE_EXHAUSTED, Reason.GROUP_FULL, Logged.NO)
    assert "100 open reservations" in fault.message and "`open_reservations_max`" in fault.message
    first.cancel()
    await bench.settle()
    bench.post(row(Kind.RESERVE, 6))
    assert (await bench.list_logged_ids())[-1] == 6


async def test_request_far_from_the_limits_is_not_examined() -> None:
    bench = Bench(room=50)
    with mock.patch.object(bench.pipeline.table_budget, "_count_needs", side_effect=AssertionError):
        bench.post(row(Kind.RESERVE, 1), row(Kind.RESERVE, 2))
        assert await bench.list_logged_ids() == [1, 2]


async def test_batch_is_admitted_as_far_as_it_fits_without_dividing_a_chain() -> None:
    bench = Bench(room=2)
    bench.post(row(Kind.RESERVE, 1), row(Kind.RESERVE, 2, flags=Flag.LINKED), row(Kind.RESERVE, 3))
    assert await bench.list_logged_ids() == [1]


@pytest.mark.parametrize(("is_shared", "expected"), [(False, [3, 5, 7, 8]), (True, [3, 4, 5, 6, 7, 8])])
async def test_only_items_that_may_depend_on_a_refused_item_are_held(is_shared: bool, expected: list[int]) -> None:
    bench = Bench(room=0)
    bench.known_ids = {7, 8}
    rows = [
        row(Kind.RESERVE, 1),
        row(Kind.COMMIT, 2, of=1),
        row(Kind.RELEASE, 3, of=50),
        row(Kind.POST, 4, 902, 903),
        row(Kind.POST, 5, 904, 905),
        row(Kind.POST, 6, 903, 906),
        row(Kind.RESERVE, 7),
        row(Kind.POST, 8),
    ]
    bench.post(*rows, caller=Caller("me", 1, is_shared=is_shared))
    assert await bench.list_logged_ids() == expected


async def test_update_waits_for_the_refused_creation_of_its_account_and_buckets_need_no_room() -> None:
    bench = Bench(room=0, accounts_max=1)
    creations = row(Kind.CREATE_ACCOUNT, 1, 0, 0), row(Kind.CREATE_ACCOUNT, 2, 0, 0)
    bench.post(*creations, row(Kind.UPDATE_ACCOUNT, 3, 2), row(Kind.UPDATE_ACCOUNT, 4, 1), row(Kind.BUCKET, 5, 9))
    assert await bench.list_logged_ids() == [1, 4, 5]


async def test_transfers_with_marks_pass_the_same_check() -> None:
    bench = Bench(room=0)
    rows = np.array([row(Kind.POST, 1), row(Kind.RESERVE, 2)])
    submission = wrap_marked(rows, CALLER, bench.loop.time() + 60)
    bench.loop.create_task(bench.pipeline.submit(submission))
    assert await bench.list_logged_ids() == [1]
    assert [(first, fault.reason) for first, _, fault in submission.missing] == [(1, Reason.GROUP_FULL)]


async def test_full_follower_names_its_leader_instead_of_refusing() -> None:
    bench = Bench(room=0)
    bench.role = Role.FOLLOWER
    with pytest.raises(CallFailed) as failed:
        await bench.post(row(Kind.RESERVE, 1))
    assert (failed.value.fault.reason, failed.value.fault.leader) == (Reason.NOT_LEADER, "b:1")


async def test_request_that_waits_for_its_lookup_fails_with_the_queued_requests() -> None:
    bench = Bench(room=0)
    bench.known_ids = {1}
    post = bench.post(row(Kind.RESERVE, 1))
    await asyncio.sleep(0)
    bench.pipeline.fail_queued(unavailable(Reason.NOT_READY, "accounts are moving"))
    assert await bench.list_logged_ids() == []
    with pytest.raises(CallFailed, match="accounts are moving"):
        await post
