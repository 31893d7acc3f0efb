"""Tests that recorded steps are answered without logging, new steps are logged and responses keep their order."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import numpy as np
import pytest

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import ReservationState, State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    ReportedState,
    StepResponses,
    build_step_responses,
    read_states,
)
from engine.core.formats.records import Kind
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.cross_group.transaction_steps import MULTI_LEG_PER_JOB_MAX, handle_steps
from engine.service.in_doubt.prepare_gate import PrepareGate
from engine.service.in_doubt.resolver import InDoubtStepCache
from engine.service.pipeline.steps import Steps
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import laid_out, row

ME = Caller("me", 1)


def chain(number: int, amount: int = 30) -> PlannedTransaction:
    return laid_out(row(f"t{number}", amount=amount), sides=((0, 1),))


class Record:
    """A replica of group 0 that has some states on record; what it logs becomes RESERVED."""

    def __init__(self, *states: TransactionState, leads: bool = True) -> None:
        self.states = {logged.transaction.transaction_id: logged for logged in states}
        self.is_leader = leads
        self.logged: list[bytes] = []
        self.looked: list[bytes] = []
        self.applier = self.pipeline = self
        self.machine = self
        self.identity = SimpleNamespace(group=0)
        self.prepare_gate = PrepareGate(lambda: 1)
        self.recalls = SimpleNamespace(buckets=SimpleNamespace(has_buckets=False), may_create_debts=lambda _: False)
        self.duplicates, self.applied_index = 0, 7
        self.unapplied: list[TransactionState] = []
        """Committed by an earlier leader."""
        self.steps_in_doubt = InDoubtStepCache(cast(Any, self), cast(Any, self), lambda: 1)

    require_leader = Replica.require_leader

    def not_leader_fault(self) -> Any:
        return unavailable(Reason.NOT_LEADER, "ask another")

    def count_duplicates(self, transfers: int) -> None:
        self.duplicates += transfers

    async def wait_for_accounts(self, deadline_s: float) -> None:
        """They are here."""

    async def barrier(self) -> None:
        self.states.update({logged.transaction.transaction_id: logged for logged in self.unapplied})

    async def run(self, job: Any, *, is_short: bool = False) -> Any:
        return job()

    def read_stored_responses(self, record: StepRecord) -> StepResponses:
        self.looked += ids(record)
        return self._answers(record)

    async def submit(self, write: Steps) -> Steps:
        record = write.items.record
        self.logged += ids(record)
        for one in ids(record):
            self.states.setdefault(one, TransactionState(chain(int(one.rstrip(b"\0")[1:])), State.RESERVED, (30,)))
        write.results, write.log_index = [self._answers(record)], 9
        return write

    def _answers(self, record: StepRecord) -> StepResponses:
        digests = [one.tobytes() for one in record.steps["digest"]]
        pairs = zip(ids(record), digests, strict=True)
        return build_step_responses(ReportedState(self.states.get(one), digest=digest) for one, digest in pairs)

    async def send(self, *orders: StepCommand, looks_first: bool) -> tuple[list[TransactionState | None], int]:
        deadline_s = asyncio.get_running_loop().time() + 5
        stepped = await handle_steps(
            cast(Replica, self), build_steps(orders), ME, deadline_s, check_stored_first=looks_first
        )
        return read_states(stepped.answers, [order.transaction for order in orders], 0), stepped.log_index


class Doubtful(Record):
    """Cannot judge t1 as long as something of another group's is open on its accounts."""

    def __init__(self) -> None:
        super().__init__()
        self.ledger_state = self
        self.is_open = True

    def find_accounts(self, accounts: Any) -> Any:
        return np.arange(len(accounts))

    @property
    def open_queries(self):
        return self

    def find_unresolved_on(self, *_: Any) -> Any:
        return np.full((int(self.is_open), 4), 7)

    def check_still_open(self, opened: Any) -> Any:
        return np.full(len(opened), self.is_open)

    def _answers(self, record: StepRecord) -> StepResponses:
        answers = super()._answers(record)
        if self.is_open:
            doubtful = [one == chain(1).transaction_id for one in ids(record)]
            answers.entries["flags"][doubtful] = IN_DOUBT
        return answers


def ids(record: StepRecord) -> list[bytes]:
    return [one.tobytes() for one in record.steps["chain_id"]]


def names(found: list[bytes]) -> list[str]:
    return [one.rstrip(b"\0").decode() for one in found]


def reserve(number: int, amount: int = 30) -> StepCommand:
    return StepCommand(Step.RESERVE, 0, chain(number, amount))


@pytest.mark.long
async def test_first_prepare_attempt_is_written_to_the_log_without_a_duplicate_lookup() -> None:
    record = Record(TransactionState(chain(1), State.RESERVED, (30,)))
    _, log_index = await record.send(reserve(1), reserve(2), looks_first=False)
    assert (names(record.logged), record.looked, log_index) == (["t1", "t2"], [], 9)


async def test_retried_prepares_are_not_logged_again_and_responses_keep_the_request_order() -> None:
    record = Record(*(TransactionState(chain(number), State.RELEASED, (30,)) for number in (2, 3, 5)))
    states, log_index = await record.send(*(reserve(number) for number in range(1, 7)), looks_first=True)
    assert names(record.logged) == ["t1", "t4", "t6"]
    assert [logged.transaction.transaction_id for logged in states if logged] == [
        chain(number).transaction_id for number in range(1, 7)
    ]
    assert [logged.state for logged in states if logged] == [
        State.RESERVED,
        State.RELEASED,
        State.RELEASED,
        State.RESERVED,
        State.RELEASED,
        State.RESERVED,
    ]
    assert log_index == 9


async def test_state_lookups_for_retried_multi_leg_prepares_are_split_into_bounded_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each is read by itself: a full batch of them, sent again, would keep everybody else waiting for a second."""
    pairs = [laid_out(row(f"t{number}"), row(f"u{number}"), sides=((0, 1), (0, 1))) for number in range(150)]
    orders = [
        order for number, pair in enumerate(pairs) for order in (StepCommand(Step.RESERVE, 0, pair), reserve(number))
    ]
    record, jobs = Record(*(TransactionState(pair, State.RESERVED, (30, 30)) for pair in pairs)), list[int]()
    answer = record.read_stored_responses

    def asked(part: StepRecord) -> StepResponses:
        jobs.append(int((part.steps["legs"] > 1).sum()))
        return answer(part)

    monkeypatch.setattr(record, "read_stored_responses", asked)
    states, _ = await record.send(*orders, looks_first=True)
    assert [logged.transaction.digest for logged in states if logged] == [
        pair.digest for pair in pairs for _ in range(2)
    ]
    assert sum(jobs) == len(pairs) and max(jobs) <= MULTI_LEG_PER_JOB_MAX


async def test_batch_of_duplicate_two_phase_commit_messages_writes_no_log_record() -> None:
    record = Record(TransactionState(chain(1), State.COMMITTED, (30,)))
    states, log_index = await record.send(reserve(1), StepCommand(Step.COMMIT, 0, chain(1), (30,)), looks_first=True)
    assert [logged.state for logged in states if logged] == [State.COMMITTED] * 2
    assert (record.logged, log_index) == ([], record.applied_index), "who reads its own writes needs that"
    assert record.duplicates == 1, "a COMMIT is no caller's"


@pytest.mark.parametrize(
    ("state", "kind", "is_logged"),
    [
        (State.RESERVED, Step.COMMIT, True),
        (State.RESERVED, Step.RELEASE, True),
        (State.RESERVED, Step.RESERVE, False),
        (State.COMMITTED, Step.COMMIT, False),
        (State.RELEASED, Step.COMMIT, False),
        (State.HELD, Step.EXPIRE, True),
        (State.REFUSED, Step.RELEASE, False),
    ],
)
async def test_two_phase_commit_retry_is_logged_only_if_valid_for_the_stored_transaction_state(
    state: State, kind: Step, is_logged: bool
) -> None:
    holds = (ReservationState(State.HELD, 30),) if state is State.HELD else ()
    amounts = () if state is State.REFUSED else (30,)
    own = laid_out(row("t1", kind=Kind.RESERVE), sides=((0, 1),)) if holds else chain(1)
    record = Record(TransactionState(own, state, amounts, reservations=holds))
    given_back = (30,) if kind is Step.EXPIRE else ()
    await record.send(StepCommand(kind, 0, own, amounts, given_back), looks_first=True)
    assert bool(record.logged) == is_logged


async def test_commit_that_conflicts_with_the_stored_transaction_returns_it_and_logs_nothing() -> None:
    record = Record(TransactionState(chain(1), State.RESERVED, (30,)))
    states, _ = await record.send(StepCommand(Step.COMMIT, 0, chain(1, amount=31), (31,)), looks_first=True)
    assert record.logged == []
    assert states[0] is not None
    assert states[0].transaction.digest == chain(1).digest


async def test_transaction_status_query_is_never_written_to_the_log() -> None:
    record = Record(TransactionState(chain(2), State.RESERVED, (30,)))
    asks = [StepCommand(Step.ASK, 0, chain(number)) for number in (1, 2)]
    states, log_index = await record.send(*asks, looks_first=False)
    assert [logged and logged.state for logged in states] == [None, State.RESERVED]
    assert (record.logged, log_index) == ([], record.applied_index)
    states, _ = await record.send(asks[0], reserve(3), asks[1], looks_first=False)
    assert [logged and logged.state for logged in states] == [None, State.RESERVED, State.RESERVED]
    assert (names(record.logged), names(record.looked)) == (["t3"], ["t1", "t2", "t1", "t2"])


async def test_query_to_a_new_leader_includes_records_not_yet_applied() -> None:
    record = Record()
    record.unapplied = [TransactionState(chain(1), State.RESERVED, (30,))]
    states, _ = await record.send(StepCommand(Step.ASK, 0, chain(1)), looks_first=False)
    assert [logged and logged.state for logged in states] == [State.RESERVED]


async def test_follower_rejects_two_phase_commit_requests_with_not_leader() -> None:
    with pytest.raises(CallFailed) as failed:
        await Record(leads=False).send(StepCommand(Step.ASK, 0, chain(1)), looks_first=True)
    assert failed.value.fault.reason == Reason.NOT_LEADER


def test_prepare_blocked_by_an_undecided_transaction_is_relogged_only_if_a_retry_may_succeed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("engine.service.cross_group.transaction_steps.handle_blocked_steps", AsyncMock())

    async def work() -> None:
        record = Doubtful()

        async def logged(*numbers: int) -> list[str]:
            record.logged.clear()
            steps = build_steps([reserve(number) for number in numbers])
            stepped = await handle_steps(cast(Replica, record), steps, ME, 1e9, check_stored_first=False)
            doubts = (stepped.answers.entries["flags"] & IN_DOUBT != 0).tolist()
            assert doubts == [number == 1 and record.is_open for number in numbers]
            return names(record.logged)

        assert await logged(1, 2) == ["t1", "t2"]
        assert [await logged(3, 1, 4), await logged(1)] == [["t3", "t4"], []]
        tries = 0
        for _ in range(500):
            await asyncio.sleep(0.02)
            tries += len(await logged(1))
        assert 5 <= tries <= 10, "each after as long again: money may have come from elsewhere"
        await asyncio.sleep(1000)
        assert await logged(1) == ["t1"]
        await asyncio.sleep(5)
        assert await logged(1) == ["t1"], "however long it has waited"
        record.is_open = False
        assert await logged(1) == ["t1"]

    virtually(work())
