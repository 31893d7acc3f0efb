"""Tests that a leader's recovery worker completes its group's open transactions after crashes, using model groups."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence, Set
from types import SimpleNamespace
from typing import Any

import pytest

from engine.core.cross_group.driver import next_steps
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState, is_open
from engine.core.cross_group.step_record import StepRecord, encode_steps
from engine.core.cross_group.step_responses import (
    SHORT,
    StepResponses,
    blank_step_responses,
    decode_step_responses,
    encode_step_responses,
)
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.pacing.waits import RoundTime
from engine.peer.v1.peer_service_pb2 import StepResponse
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Reason,
    deadline_passed,
    invalid,
    overloaded,
    stale_placement,
    unavailable,
)
from engine.rpc.tcp_transport.frames import join_parts
from engine.service.cross_group.recovery import worker
from engine.service.cross_group.recovery.step_sender import PROBE_COMMANDS_MAX, RecoveryStepSender
from engine.service.cross_group.recovery.worker import RecoverableTransaction, RecoveryWorker
from tests.model.ledger import DEBITS_LIMITED, FROZEN, Account
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import laid_out, linked, row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.step_requests import list_records

FUNDS = 1_000
MS = 1_000_000
GRACE_NS = 500 * MS
GROUPS = 3
A, B, C = (names_in(at, GROUPS, 1, "account")[0] for at in range(GROUPS))
SHUT = names_in(1, GROUPS, 1, "shut")[0]
B2 = names_in(1, GROUPS, 1, "other")[0]


def create_sender(get_handler: Callable[[int], Any], own_group: int = 0) -> RecoveryStepSender:
    """Return a sender whose groups are coroutine functions from a `StepRecord` to `StepResponses`."""

    def connect(group: int) -> Any:
        async def request(_: str, message: Any, *__: object) -> tuple[bytes, bool]:
            responses = await get_handler(group)(*list_records(join_parts(message)))
            return StepResponse(answers=encode_step_responses(responses)).SerializeToString(), False

        return SimpleNamespace(
            group=group,
            request=request,
            start_request=lambda *_: None,
            expect_prompt_response=contextlib.nullcontext,
            round_time=RoundTime(0),
            build_timeout_fault=lambda: deadline_passed("too late"),
        )

    return RecoveryStepSender(own_group, "", connect, lambda _: asyncio.sleep(0, {}))


class Cluster:
    """Three groups of the model, each with a recovery worker; time is the loop's."""

    def __init__(self) -> None:
        accounts = {(at, name): Account(credits=FUNDS, flags=DEBITS_LIMITED) for at, name in enumerate((A, B, C))}
        accounts[1, SHUT], accounts[1, B2] = Account(flags=FROZEN), Account()
        self.groups = FakeGroups(GROUPS, accounts)
        self.network = FakeNetwork(self.groups, 1, Weather(late_s_max=0.001))
        self.deadline_ns = 0
        self.down: set[int] = set()
        self.short: set[int] = set()
        """Groups whose buckets are short: they decide nothing."""
        self.leads = True
        self.sent: list[tuple[int, list[Step]]] = []
        self.workers = [self._worker(at) for at in range(GROUPS)]

    def _worker(self, at: int) -> RecoveryWorker:
        async def page(after: int, count: int, _: Set[int]) -> Sequence[RecoverableTransaction]:
            opened = [
                RecoverableTransaction(number, self.deadline_ns, logged)
                for number, (group, logged) in enumerate(self.groups.open_states())
                if group == at and number > after
            ]
            return opened[:count]

        def clock_ns() -> int:
            return int(asyncio.get_running_loop().time() * 1e9)

        sender = create_sender(self._sender, at)
        return RecoveryWorker(at, [page], sender, is_leader=lambda: self.leads, clock_ns=clock_ns, grace_ns=GRACE_NS)

    def _sender(self, to: int) -> Callable[[StepRecord], Coroutine[Any, Any, StepResponses]]:
        async def deliver(record: StepRecord) -> StepResponses:
            self.sent.append((to, [Step(kind) for kind in record.steps["step"]]))
            if to in self.down:
                await asyncio.sleep(0.01)
                raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))
            if to in self.short and set(record.steps["step"]) == {Step.DECIDE}:
                answers = blank_step_responses(len(record.steps))
                answers.entries["flags"], answers.entries["reason"] = SHORT, Outcome.CREDIT_LIMIT_EXCEEDED
                return answers
            await asyncio.sleep(0.001)
            return decode_step_responses(self.network._stepped(to, record.rows.tobytes(), encode_steps(record)))

        return deliver

    def route(self, chain: PlannedTransaction, *steps: Step) -> None:
        """A router that dies once it has sent these steps."""
        states: dict[int, TransactionState] = {}
        for step in steps:
            for order in next_steps(chain, states):
                if order.step is step:
                    logged, _ = self.groups.run(order.group, order)
                    assert logged is not None
                    states[order.group] = logged

    def logged(self, at: int, chain: PlannedTransaction) -> TransactionState | None:
        return self.groups.run(at, StepCommand(Step.ASK, at, chain))[0]

    def states(self, chain: PlannedTransaction) -> list[State]:
        states = [self.logged(at, chain) for at in chain.groups]
        return [State.NONE if logged is None else logged.state for logged in states]

    async def scan(self, *workers: int, after_s: float = 1.0) -> None:
        await asyncio.sleep(after_s)
        for at in workers or range(GROUPS):
            worker = self.workers[at]
            await worker.scan()
            while worker._active:
                worker._attempt_ended.clear()
                await worker._attempt_ended.wait()
        await asyncio.sleep(1e-6)  # The lanes' tasks end a few turns after their steps.

    def chain(self, *rows: bytes, sides: tuple[tuple[int, int], ...], decider: int) -> PlannedTransaction:
        return self.groups.chain(b"".join(rows), TransactionPlan(tuple(LegGroups(*side) for side in sides), decider))

    def plain(self, name: str, **fields: Any) -> PlannedTransaction:
        return self.chain(row(name, debit=A, credit=B, **fields), sides=((0, 1),), decider=1)


def test_recovery_decides_and_commits_an_abandoned_prepared_transaction() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = cluster.plain("t1")
        cluster.route(chain, Step.RESERVE)
        await cluster.scan()
        assert cluster.states(chain) == [State.COMMITTED, State.POSTED]
        assert not cluster.groups.open_states()

    virtually(story())


def test_recovery_commits_an_abandoned_decided_transaction() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = cluster.plain("t1")
        cluster.route(chain, Step.RESERVE, Step.DECIDE)
        await cluster.scan(0)
        assert cluster.states(chain) == [State.COMMITTED, State.POSTED]

    virtually(story())


def test_recovery_releases_prepared_funds_if_the_coordinator_refuses() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = cluster.chain(row("t1", debit=A, credit=SHUT), sides=((0, 1),), decider=1)
        cluster.route(chain, Step.RESERVE)
        await cluster.scan()
        assert cluster.states(chain) == [State.RELEASED, State.REFUSED]
        assert cluster.groups.account(0, A) == Account(credits=FUNDS, flags=DEBITS_LIMITED)

    virtually(story())


def test_recovery_waits_for_the_grace_period() -> None:
    async def story() -> None:
        cluster = Cluster()
        cluster.route(cluster.plain("t1"), Step.RESERVE)
        await cluster.scan(after_s=0.4)
        assert cluster.sent == []
        await cluster.scan(after_s=0.1)
        assert cluster.sent

    virtually(story())


def test_follower_does_not_run_recovery() -> None:
    async def story() -> None:
        cluster = Cluster()
        cluster.leads = False
        cluster.route(cluster.plain("t1"), Step.RESERVE)
        await cluster.scan()
        assert cluster.sent == []

    virtually(story())


def three(cluster: Cluster) -> PlannedTransaction:
    """A chain from A over B to C, which decides."""
    rows = linked(row("t1", debit=A, credit=B), row("t2", debit=B, credit=C))
    return cluster.chain(rows, sides=((0, 1), (1, 2)), decider=2)


def test_partly_prepared_three_group_chain_is_completed_before_its_deadline() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = three(cluster)
        cluster.groups.run(0, StepCommand(Step.RESERVE, 0, chain))
        await cluster.scan(0)
        assert cluster.states(chain) == [State.COMMITTED, State.COMMITTED, State.POSTED]

    virtually(story())


def test_partly_prepared_chain_is_aborted_after_its_deadline() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = three(cluster)
        cluster.groups.run(0, StepCommand(Step.RESERVE, 0, chain))
        cluster.deadline_ns = 2
        await cluster.scan(0)
        assert cluster.states(chain) == [State.RELEASED, State.TOMBSTONE, State.TOMBSTONE]
        decided = cluster.logged(2, chain)
        assert decided is not None
        assert decided.reason == Outcome.CHAIN_ABORTED
        assert not cluster.groups.open_states()

    virtually(story())


def test_recovery_does_not_mistake_a_referenced_transfers_state_for_its_own_transactions(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story() -> None:
        cluster = Cluster()
        original = cluster.groups.local(row("o1", debit=B, credit=B2), 1)
        cluster.groups.run(1, StepCommand(Step.DECIDE, 1, original))
        legs = linked(row("f1", debit=A, credit=C), row("f2", debit=B, credit=B2, kind=Kind.REVERSE, followed="o1"))
        chain = cluster.chain(legs, sides=((0, 2), (1, 1)), decider=2)
        cluster.groups.run(0, StepCommand(Step.RESERVE, 0, chain))
        await cluster.scan(0)
        assert cluster.sent[:2] == [(1, [Step.RESERVE]), (2, [Step.ABORT])]
        assert cluster.states(chain)[0] is State.RELEASED
        assert "recovery of cross-group transaction" not in caplog.text

    virtually(story())


@pytest.mark.long
def test_recovery_batches_hundreds_of_transactions_into_few_requests() -> None:
    async def story() -> None:
        cluster = Cluster()
        for number in range(300):
            cluster.route(cluster.plain(f"t{number}", amount=1), Step.RESERVE)
        await cluster.scan(0)
        assert not cluster.groups.open_states()
        assert len(cluster.sent) <= 8
        assert not cluster.workers[0].waits_for

    virtually(story())


def test_unavailable_group_blocks_recovery_of_only_its_own_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "PAGE_TRANSACTIONS_MAX", 8)
    monkeypatch.setattr(worker, "ACTIVE_TRANSACTIONS_MAX", 16)

    async def story() -> None:
        cluster = Cluster()
        cluster.down = {2}
        stuck = [
            cluster.chain(row(f"s{number}", debit=A, credit=C, amount=1), sides=((0, 2),), decider=2)
            for number in range(40)
        ]
        for chain in stuck:
            cluster.route(chain, Step.RESERVE)
        free = cluster.plain("t1")
        cluster.route(free, Step.RESERVE)
        await cluster.scan(0)
        assert cluster.states(free) == [State.COMMITTED, State.POSTED]
        assert set(cluster.workers[0].waits_for.values()) == {frozenset({2})}
        cluster.down.clear()
        await cluster.scan(0)
        await cluster.scan(0)
        await cluster.scan(0)
        assert not cluster.groups.open_states()
        assert cluster.workers[0].waits_for == {}

    virtually(story())


def test_group_that_rejects_prepares_still_receives_recovery_messages_that_free_funds() -> None:
    async def work() -> None:
        delivered, refused, requests = list[int](), list[int](), list[int]()

        async def send(record: StepRecord) -> StepResponses:
            requests.append(len(record.steps))
            if Step.RESERVE in record.steps["step"]:
                raise CallFailed(overloaded("the disk is nearly full", reason=Reason.DISK_NEARLY_FULL))
            return blank_step_responses(len(record.steps))

        sender = create_sender(lambda _: send)
        for at in range(60):
            order = StepCommand(
                Step.COMMIT if at % 30 else Step.RESERVE, 1, laid_out(row(f"t{at}"), sides=((1, 0),)), (30,)
            )
            sender.send(order, 1, lambda _, reply, at=at: (delivered if reply else refused).append(at))
        await asyncio.sleep(1)
        assert (refused, len(delivered), sorted(requests)) == ([0, 30], 58, [2, 58])
        assert not sender.unresponsive_groups, "it is not away"

    virtually(work())


def test_recovery_retries_a_group_even_if_its_oldest_transactions_wait_for_another_group() -> None:
    """Of what silent groups decide, a scan may come to a few only."""

    async def story() -> None:
        cluster = Cluster()
        read_all = cluster.workers[0]._pages[0]

        async def page(after: int, count: int, silent: Set[int]) -> Sequence[RecoverableTransaction]:
            found = await read_all(after, count, silent)
            return [
                one
                for one in found
                if one.logged.transaction is stuck or one.logged.transaction.coordinator not in silent
            ]

        cluster.workers[0]._pages = [page]
        both = linked(row("s1", debit=A, credit=B2, amount=1), row("s2", debit=A, credit=C, amount=1))
        stuck = cluster.chain(both, sides=((0, 1), (0, 2)), decider=2)
        free = cluster.chain(row("t1", debit=A, credit=C, amount=1), sides=((0, 2),), decider=2)
        cluster.groups.run(0, StepCommand(Step.RESERVE, 0, stuck))
        cluster.route(free, Step.RESERVE)
        cluster.down = {1, 2}
        await cluster.scan(0)
        cluster.down = {1}
        for _ in range(4):
            await cluster.scan(0, after_s=0.1)
        assert cluster.states(free) == [State.COMMITTED, State.POSTED]
        assert cluster.states(stuck)[0] is State.RESERVED

    virtually(story())


def test_overdue_reservation_ends_only_after_its_coordinator_expires_it() -> None:
    async def story() -> None:
        cluster = Cluster()
        hold = cluster.plain("h1", kind=Kind.RESERVE, timeout_s=5)
        cluster.route(hold, Step.RESERVE, Step.DECIDE, Step.HOLD)
        assert cluster.states(hold) == [State.HELD, State.HELD]
        await cluster.scan(0)
        assert cluster.sent == [], "a hold that is not due is nobody's business"
        cluster.deadline_ns = 2
        await cluster.scan(0)
        assert cluster.sent == [(1, [Step.ASK])]
        cluster.groups.expire()
        await cluster.scan(0)
        logged = cluster.logged(0, hold)
        assert logged is not None
        assert not is_open(logged)

    virtually(story())


def test_recovery_confirms_a_reservation_with_the_coordinators_decision_timestamp() -> None:
    async def story() -> None:
        cluster = Cluster()
        times: list[int] = []
        chain = cluster.plain("h1", kind=Kind.RESERVE, timeout_s=5)
        cluster.route(chain, Step.RESERVE)
        send = cluster._sender(0)

        async def watched(record: StepRecord) -> StepResponses:
            times.extend(int(step["time"]) for step in record.steps if step["step"] == Step.HOLD)
            return await send(record)

        cluster.workers[0]._sender = create_sender(lambda to: watched if to == 0 else cluster._sender(to))
        await cluster.scan(0)
        decided = cluster.logged(1, chain)
        assert decided is not None
        assert times == [decided.timestamp_ns]

    virtually(story())


def test_malformed_step_response_leaves_the_transaction_open() -> None:
    async def story() -> None:
        cluster = Cluster()
        cluster.route(cluster.plain("t1"), Step.RESERVE)

        async def nonsense(record: StepRecord) -> StepResponses:
            whole = await cluster._sender(1)(record)
            return whole._replace(entries=whole.entries[:0])

        cluster.workers[0]._sender = create_sender(lambda _: nonsense)
        await cluster.scan(0)
        assert len(list(cluster.groups.open_states())) == 1
        assert cluster.workers[0].waits_for == {b"t1".ljust(16, b"\0"): frozenset({1})}

    virtually(story())


def test_recovery_retries_after_a_delay_if_a_split_account_lacks_local_funds() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = cluster.plain("t1")
        cluster.route(chain, Step.RESERVE)
        cluster.short = {1}
        await cluster.scan()
        await cluster.scan(after_s=worker.SHORTFALL_RETRY_DELAY_S / 2)
        assert cluster.sent == [(1, [Step.DECIDE])]
        await cluster.scan(after_s=worker.SHORTFALL_RETRY_DELAY_S)
        assert cluster.sent == [(1, [Step.DECIDE])] * 2
        assert cluster.states(chain) == [State.RESERVED, State.NONE]
        cluster.short.clear()
        await cluster.scan()
        assert cluster.states(chain) == [State.COMMITTED, State.POSTED]

    virtually(story())


@pytest.mark.parametrize("deadline_s", [0, 40])
def test_recovery_aborts_after_the_deadline_if_a_split_account_still_lacks_local_funds(deadline_s: int) -> None:
    async def story() -> None:
        cluster = Cluster()
        cluster.deadline_ns = deadline_s * 10**9
        chain = cluster.plain("t1")
        cluster.route(chain, Step.RESERVE)
        cluster.short = {1}
        await cluster.scan()
        await cluster.scan(after_s=worker.SHORTFALL_WAIT_S_MAX / 2)
        assert cluster.states(chain) == [State.RESERVED, State.NONE]
        await cluster.scan(after_s=worker.SHORTFALL_WAIT_S_MAX / 2)
        if deadline_s:
            assert cluster.states(chain) == [State.RESERVED, State.NONE], "a router may be bringing the money"
            await cluster.scan(after_s=deadline_s)
        assert cluster.states(chain) == [State.RELEASED, State.TOMBSTONE]
        logged = cluster.logged(1, chain)
        assert logged is not None
        assert logged.reason == Outcome.CHAIN_ABORTED
        assert cluster.groups.account(0, A) == Account(credits=FUNDS, flags=DEBITS_LIMITED)
        await cluster.scan()
        assert cluster.workers[0]._shortfalls == {}, "what has ended is forgotten"

    virtually(story())


def test_recovery_request_timeout_doubles_after_each_timeout() -> None:
    """Else one that takes longer for every answer would never be heard, and what it decided never be obeyed."""

    async def story() -> None:
        delays_s, now_s, results = iter([9] * 5 + [99]), asyncio.get_running_loop().time, []
        sender = create_sender(lambda _: lambda _: asyncio.sleep(next(delays_s), blank_step_responses(1)))
        query, replies = StepCommand(Step.ASK, 1, laid_out(row(), sides=((0, 1),))), asyncio.Queue()
        for _ in range(6):
            started_s = now_s()
            sender.send(query, 0, lambda _, reply: replies.put_nowait(reply))
            reply = await replies.get()
            results.append((round(now_s() - started_s), reply is not None))
        sender.close()
        await asyncio.sleep(1)
        assert results == [(2, False), (4, False), (8, False), (9, True), (9, True), (18, False)]

    virtually(story())


def test_recovery_sends_only_a_few_probe_messages_to_an_unresponsive_group() -> None:
    async def story() -> None:
        cluster = Cluster()
        cluster.down = {1}
        for number in range(3 * PROBE_COMMANDS_MAX):
            cluster.route(cluster.plain(f"t{number}", amount=1), Step.RESERVE)
        await cluster.scan(0)
        await cluster.scan(0)
        assert [len(steps) for _, steps in cluster.sent] == [3 * PROBE_COMMANDS_MAX, PROBE_COMMANDS_MAX]

    virtually(story())


@pytest.mark.parametrize("is_silent", [False, True])
def test_fully_prepared_chain_waits_for_its_coordinator_past_the_deadline(is_silent: bool) -> None:
    """is_silent: another group, which cannot say that it has reserved."""

    async def story() -> None:
        cluster = Cluster()
        chain = three(cluster)
        cluster.route(chain, Step.RESERVE)
        cluster.deadline_ns, cluster.down = 2, {1, 2}
        await cluster.scan(0)
        cluster.down = {1, 2} if is_silent else {2}
        await cluster.scan(0)
        cluster.down -= {2}
        await cluster.scan(0)
        ended = [State.RELEASED, State.RESERVED, State.TOMBSTONE]
        assert cluster.states(chain) == (ended if is_silent else [State.COMMITTED, State.COMMITTED, State.POSTED])

    virtually(story())


def test_underfunded_chain_is_retried_not_aborted_after_a_coordinator_outage() -> None:
    async def story() -> None:
        cluster = Cluster()
        chain = cluster.plain("t1")
        cluster.route(chain, Step.RESERVE)
        cluster.deadline_ns, cluster.short = 30 * 10**9, {1}
        await cluster.scan()
        cluster.short, cluster.down = set(), {1}
        await cluster.scan(after_s=40)
        cluster.down.clear()
        await cluster.scan()
        assert cluster.states(chain) == [State.COMMITTED, State.POSTED]

    virtually(story())


def test_recovery_withdraws_a_chain_before_its_deadline_if_the_coordinator_cannot_decide_it() -> None:
    """What a leg follows has come since, and another group has decided that."""

    async def story() -> None:
        cluster = Cluster()
        legs = linked(row("f1", debit=A, credit=B), row("f2", debit=B, credit=B2, kind=Kind.REVERSE, followed="o1"))
        chain = cluster.chain(legs, sides=((0, 1), (1, 1)), decider=1)
        cluster.route(chain, Step.RESERVE)
        legs = linked(row("o1", debit=B, credit=B2), row("o2", debit=B, credit=C))
        cluster.route(cluster.chain(legs, sides=((1, 1), (1, 2)), decider=2), Step.RESERVE, Step.DECIDE, Step.COMMIT)
        await cluster.scan(0)
        assert cluster.states(chain) == [State.RELEASED, State.TOMBSTONE]  # These groups treat a fence as a refusal.

    virtually(story())


def test_commits_to_a_slow_group_do_not_starve_prepares() -> None:
    async def story() -> None:
        answered = list[Step]()

        async def send(record: StepRecord) -> StepResponses:
            await asyncio.sleep(0.3)
            return blank_step_responses(len(record.steps))

        sender, chain = create_sender(lambda _: send), laid_out(row(), sides=((1, 0),))
        for step in (Step.COMMIT, Step.RESERVE, *[Step.COMMIT] * 20):
            sender.send(StepCommand(step, 1, chain, (30,)), 1, lambda command, _: answered.append(command.step))
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        assert answered[:2] == [Step.COMMIT, Step.RESERVE]

    virtually(story())


@pytest.mark.parametrize("fault", [stale_placement("moved"), invalid(Reason.STEPS_UNREADABLE, "too new")])
def test_permanently_rejected_recovery_message_does_not_fail_the_rest_of_its_batch(fault: Fault) -> None:
    async def work() -> None:
        delivered, refused, requests = list[int](), list[int](), list[int]()
        orders = [StepCommand(Step.RESERVE, 1, laid_out(row(f"t{at}"), sides=((1, 0),))) for at in range(64)]

        async def send(record: StepRecord) -> StepResponses:
            requests.append(len(record.steps))
            if orders[5].transaction.transaction_id in record.steps["chain_id"].tolist():
                raise CallFailed(fault)
            return blank_step_responses(len(record.steps))

        sender = create_sender(lambda _: send)
        for at, order in enumerate(orders):
            sender.send(order, 1, lambda _, reply, at=at: (delivered if reply else refused).append(at))
        await asyncio.sleep(1)
        assert (refused, len(delivered), sender.unresponsive_groups) == ([5], 63, set())
        assert len(requests) < 20

    virtually(work())
