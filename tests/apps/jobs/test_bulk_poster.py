"""Tests that bulk jobs pay each account exactly once, despite crashes and restarts."""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from datetime import UTC, date, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from apps.jobs.bulk_poster import JobPace, JobResults, PaymentState, post_rows
from apps.jobs.input_fingerprint import compute_fingerprint, is_only_run, mark_list_replaced, record_input
from apps.jobs.transfers import Job, as_amounts, as_ids, build_transfer_rows, derive_retry_id
from engine.core.formats.records import CREDIT, ID, REFERENCE, Words
from operations.common.rate_limiter import RateLimiter
from operations.files.errors import MatchingError
from postingengine import Account, AccountFlag, AccountUpdate, AsyncClient, DeadlineExceeded, NotAllowed
from postingengine.common.faults import ErrorStatus
from postingengine.common.texts import with_texts
from postingengine.faults import fault_of
from postingengine.statements import ChainState
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import cluster, identity, running_node

BANK, PEOPLE, AMOUNT = identity(1), 20, 5
JOB = Job("payroll", date(2026, 12, 25), 1)
SMALL = JobPace(batch_transfers=4, in_flight_batches=1)


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    async with running_node(cluster(tmp_path)) as node, AsyncClient(node.address) as client:
        await make(client, [1, *people()])
        yield client


def people() -> range:
    return range(100, 100 + PEOPLE)


async def make(client: AsyncClient, numbers: Iterable[int], flags: AccountFlag = AccountFlag.NONE) -> None:
    (await client.create_accounts([Account(one, 1, flags=flags) for one in numbers])).results()


async def thaw(client: AsyncClient, number: int) -> None:
    state = await client.account(number)
    assert (await client.update_account(AccountUpdate(number, 1, state.version, frozen=False))).posted


def rows_to(numbers: Collection[int], job: Job = JOB) -> Words:
    accounts = as_ids(map(identity, numbers))
    return build_transfer_rows(job, accounts, as_ids([BANK])[0], accounts, as_amounts([AMOUNT] * len(numbers)))


async def run(client: Any, rows: Words, pace: JobPace = SMALL) -> JobResults:
    return await post_rows(client, rows, pace, lambda _: None)


async def held(client: AsyncClient, numbers: Collection[int]) -> list[int]:
    return [one.posted if one else 0 for one in await client.balances(numbers)]


class Dying:
    """A client whose process dies at its nth batch: before that is sent, or before its answer comes."""

    def __init__(self, client: AsyncClient, batches: int, *, sends: bool) -> None:
        self._client, self._left, self._sends = client, batches, sends

    async def post_batch(self, batch: bytes, *, timeout_s: float) -> Any:
        self._left -= 1
        if self._left >= 0 or self._sends:
            answer = await self._client.post_batch(batch, timeout_s=timeout_s)
        if self._left >= 0:
            return answer
        raise fault_of(ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "gone"), outcome_unknown=True)


def test_transfer_ids_derive_from_job_day_account_and_occurrence() -> None:
    accounts = as_ids(map(identity, [7, 8, 7, 7]))
    ids = {one.tobytes() for one in JOB.derive_transfer_ids(accounts)}
    assert len(ids) == 4
    assert ids == {one.tobytes() for one in JOB.derive_transfer_ids(accounts)}
    assert (JOB.derive_transfer_ids(accounts)[:2] == JOB.derive_transfer_ids(as_ids(map(identity, [7, 8])))).all()
    for other in (Job("fees", JOB.day, 1), Job("payroll", date(2026, 12, 24), 1), Job("payroll", JOB.day, 2)):
        assert ids.isdisjoint(one.tobytes() for one in other.derive_transfer_ids(accounts))
    assert ids.isdisjoint(one.tobytes() for one in JOB._replace(name="bonus").derive_transfer_ids(accounts))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("sends", [False, True])
async def test_job_rerun_after_a_crash_at_any_step_pays_each_account_once(client: AsyncClient, sends: bool) -> None:
    steps = PEOPLE // SMALL.batch_transfers
    for step in range(steps):
        rows = rows_to(people(), JOB._replace(name=f"dies at {step}"))
        with pytest.raises(DeadlineExceeded):
            await run(Dying(client, step, sends=sends), rows)
        paid = await run(client, rows)
        before = (step + sends) * SMALL.batch_transfers
        assert before <= paid.count(PaymentState.PAID_BEFORE) == PEOPLE - paid.count(PaymentState.PAID)
        assert await held(client, people()) == [AMOUNT * (step + 1)] * PEOPLE


@pytest.mark.long
async def test_concurrent_job_runs_never_both_report_the_same_payment_as_new(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        await make(client, [1, *people()])
        for number in range(5):
            rows = rows_to(people(), JOB._replace(name=str(number)))
            paces = (SMALL, JobPace(batch_transfers=3), JobPace(batch_transfers=PEOPLE))
            runs = await asyncio.gather(*(run(client, rows, pace) for pace in paces))
            assert await held(client, people()) == [AMOUNT * (number + 1)] * PEOPLE
            assert max(sum(one.states == PaymentState.PAID for one in runs)) == 1, "no two of them say so"
            assert {one.count(PaymentState.PAID) + one.count(PaymentState.PAID_BEFORE) for one in runs} == {PEOPLE}


async def test_bulk_job_detects_that_it_was_started_twice_or_its_payment_list_was_replaced(
    client: AsyncClient,
) -> None:
    rows, more = rows_to(people()), JOB._replace(name="bonus")
    for job in (JOB, more):
        assert await record_input(client, job, "20 payments", "digest")
    await run(client, rows)
    asked_again = await run(client, rows)
    assert asked_again.count(PaymentState.PAID_BEFORE) == PEOPLE == asked_again.as_sole_run().count(PaymentState.PAID)
    assert await is_only_run(client, [JOB, more])
    assert not await record_input(client, more, "20 payments", "digest")
    assert await is_only_run(client, [JOB])
    assert not await is_only_run(client, [JOB, more])
    await mark_list_replaced(client, JOB)
    assert not await is_only_run(client, [JOB])


async def test_payment_that_is_denied_after_a_lost_response_is_not_reported_as_unpaid(client: AsyncClient) -> None:
    denial = ErrorStatus(grpc.StatusCode.PERMISSION_DENIED, "the role was revoked", "ROLE_MISSING", "no")

    async def post_batch(batch: bytes, *, timeout_s: float) -> Any:
        response = await client.post_batch(batch, timeout_s=timeout_s)
        return SimpleNamespace(packed=bytes(len(response.packed)), faults={0: fault_of(denial, outcome_unknown=True)})

    with pytest.raises(NotAllowed, match="the outcome is unknown"):
        await run(SimpleNamespace(post_batch=post_batch), rows_to([100]))
    assert (await run(client, rows_to([100]))).count(PaymentState.PAID_BEFORE) == 1


async def test_refused_payees_are_reported_and_paid_once_after_the_cause_is_fixed(client: AsyncClient) -> None:
    await make(client, [50], AccountFlag.FROZEN)
    rows = rows_to([100, 50, 51, 1])
    for _ in range(3):
        paid = await run(client, rows)
        reasons = dict(paid.list_unserved())
        assert (reasons[1], reasons[2]) == ("CREDIT_ACCOUNT_FROZEN", "CREDIT_ACCOUNT_UNKNOWN")
        assert "account" in reasons[3]  # the bank cannot pay itself: a fault, which burns no id
        assert sorted(reasons) == [1, 2, 3]
    await thaw(client, 50)
    await make(client, [51])
    runs = await asyncio.gather(run(client, rows), run(client, rows))
    assert {one.count(PaymentState.UNSERVED) for one in runs} == {1}
    assert (await run(client, rows)).count(PaymentState.PAID_BEFORE) == 3
    assert await held(client, [100, 50, 51]) == [AMOUNT] * 3


async def test_refused_payment_corrected_to_another_payee_is_paid_only_once(client: AsyncClient) -> None:
    original = rows_to([100, 77])
    refused = await run(client, original)
    mended = refused.rows[1:].copy()
    mended[:, CREDIT : CREDIT + 2] = as_ids([identity(101)])
    assert not (await run(client, mended)).count(PaymentState.UNSERVED)
    await make(client, [77])
    again = await run(client, original)
    assert again.states.tolist() == [PaymentState.PAID_BEFORE, PaymentState.PAID_OTHERWISE]
    assert (await run(client, mended)).count(PaymentState.PAID_BEFORE) == 1
    assert await held(client, [100, 101, 77]) == [AMOUNT, AMOUNT, 0]


class Undecided:
    """A client that is told of no decision between groups: one of them does not answer."""

    def __init__(self, client: AsyncClient) -> None:
        self.post_batch = client.post_batch
        self._client = client

    async def transfers(self, ids: Iterable[bytes], *, timeout_s: float) -> list[Any]:
        found = await self._client.transfers(ids, timeout_s=timeout_s)
        return [one and one._replace(outcome=0, chain_state=ChainState.OPEN) for one in found]


async def test_original_payment_is_not_retried_while_its_correction_is_in_flight(client: AsyncClient) -> None:
    original = rows_to([100, 77])
    mended = (await run(client, original)).rows[1:].copy()
    mended[:, CREDIT : CREDIT + 2] = as_ids([identity(101)])
    await run(client, mended)
    await make(client, [77])
    assert "may still be paid" in dict((await run(Undecided(client), original)).list_unserved())[1]
    assert (await run(client, original)).states.tolist() == [PaymentState.PAID_BEFORE, PaymentState.PAID_OTHERWISE]
    assert await held(client, [100, 101, 77]) == [AMOUNT, AMOUNT, 0]


@pytest.mark.long
async def test_retry_id_is_derived_from_the_refused_transfer_id(client: AsyncClient) -> None:
    rows = rows_to([77])
    first = (await run(client, rows)).rows[0, ID : ID + 2].tobytes()
    assert first == rows[0, ID : ID + 2].tobytes()
    assert (await run(client, rows)).rows[0, ID : ID + 2].tobytes() == derive_retry_id(first)


async def test_job_rejects_a_different_payment_list_after_its_first_start(client: AsyncClient) -> None:
    rows, others = rows_to([100, 101]), rows_to([100, 102])
    digest, other = compute_fingerprint([rows.tobytes()]), compute_fingerprint([others.tobytes()])
    assert await record_input(client, JOB, "2 payments", digest)
    assert not await record_input(client, JOB, "2 payments", digest)
    with pytest.raises(MatchingError, match=f"2 payments, list {digest}.*--name"):
        await record_input(client, JOB, "2 payments", other)
    assert await record_input(client, JOB._replace(name="bonus"), "2 payments", other)


async def test_reference_and_description_are_attached_only_to_their_own_transfers(client: AsyncClient) -> None:
    name, text = with_texts("R1", "Salary")
    rows = rows_to([100, 101])
    rows[:, REFERENCE : REFERENCE + 2] = as_ids([name, bytes(16)])
    await post_rows(client, rows, JobPace(batch_transfers=1), lambda _: None, {name: text})
    entries = [one for account in (100, 101) async for one in client.statement(account)]
    assert [(one.reference.text, one.description) for one in entries] == [("R1", "Salary"), ("", "")]
    assert {datetime.fromtimestamp(one.effective_at / 1e9, UTC).date() for one in entries} == {JOB.day}


def test_rate_limiter_spaces_batches_and_does_not_burst_after_a_delay() -> None:
    turns = RateLimiter(40)
    assert [turns.reserve_start_s(4, 10) for _ in range(3)] == pytest.approx([10, 10.1, 10.2])
    assert [turns.reserve_start_s(4, 20) for _ in range(2)] == pytest.approx([20, 20.1])
    assert {RateLimiter(0).reserve_start_s(4, 10) for _ in range(3)} == {10}


def test_bulk_job_shrinks_its_batch_size_at_a_low_rate_limit() -> None:
    assert [JobPace(transfers_per_s=rate).batch_size for rate in (0, 1, 40, 1e9)] == [
        JobPace().batch_transfers,
        1,
        4,
        JobPace().batch_transfers,
    ]
