"""Drives a chaos run: creates accounts, generates load, retries unknown outcomes and reads the final state."""

import asyncio
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from chaos.fault_injection.injector import FaultInjector
from chaos.history import EVENTS, HistoryWriter, OrderAccount, RunAccount
from chaos.judge.facts import HistoryFacts
from chaos.judge.rejections import list_rejected_ids
from chaos.workload.callers import DEFAULT_TIMEOUT_S, WALLET_CODE, Scenarios, build_run_accounts, get_account_code
from chaos.workload.orders import OrderScenarios, build_order_accounts
from chaos.workload.recorder import NS_PER_S, CallRecorder
from postingengine import Account as NewAccount
from postingengine import AccountFlag, AsyncClient, Limits
from postingengine.backoff import Backoff

SCENARIOS_MAX: Final = 300
"""Maximum number of concurrent scenarios. No new ones start while the cluster is not responding."""
RETRY_WORKERS: Final = 8
FINAL_RETRY_WORKERS: Final = 32
"""Concurrent retries after the load has ended. One lost response to a bulk call leaves this many payments to retry."""
UNANSWERED_MAX: Final = 5000
"""No new scenarios start while this many payments have an unknown outcome."""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 1.0
PROGRESS_INTERVAL_S: Final = 5.0
IDS_PER_READ: Final = 500
CONCURRENT_STATEMENTS: Final = 16
"""Number of statements read concurrently. It is high enough that an unresponsive group does not block the others."""
SETTLE_PHASE_FRACTION: Final = 0.25
"""Fraction of the wind-down time after the load (`settle_s`) that running scenarios get to finish.

The same fraction is reserved for the final reads.
"""
FINAL_READ_SCENARIO: Final = "last look"
ORDER_FREQUENCY: Final = 2.0
"""The relative frequency of an order among the scenarios. An order makes ten calls."""
RUN_NAME_BYTES: Final = 4
"""Number of random bytes in a run's name.

They do not depend on the seed, so that a repeated run does not reuse earlier accounts.
"""


class RunPlan(NamedTuple):
    """The parameters of a chaos run."""

    ledger: int
    rate: float
    """Workload scenarios, such as a payment or a balance read, started per second. Most make one to four calls."""
    seconds: float | None
    """The duration of the load, or None to run until stopped."""
    settle_s: float
    """The time allowed after the load for retries and the final reads."""
    seed: int
    day_max: int = 0
    """Each wallet's daily debit limit in minor units, or 0 for no limit."""
    locks: bool = False
    """Whether the run owns the cluster, so that it may lock periods and expect the rules of this release."""
    orders: bool = False
    """Whether the run also sends orders through PostPayments, which release 0.5.0 can refuse after a race."""


class RunProgress(NamedTuple):
    """A periodic progress report: the elapsed time and the numbers of answered and unanswered payments."""

    elapsed_s: float
    answered: int
    unanswered: int


async def run(
    servers: Sequence[AsyncClient],
    path: Path,
    plan: RunPlan,
    stopped: asyncio.Event,
    report_progress: Callable[[RunProgress], None],
    injector: FaultInjector | None = None,
) -> None:
    """Run the workload and write its history to a new file. Raises `Fault` if the accounts cannot be created.

    If `injector` is given, it injects faults during the load.
    """
    rng, name = random.Random(plan.seed), secrets.token_hex(RUN_NAME_BYTES)
    accounts = build_run_accounts(name, plan.day_max)
    with HistoryWriter(path) as writer:
        writer.write_header(
            name,
            accounts,
            began_at=datetime.now(UTC).isoformat(timespec="seconds"),
            ledger=plan.ledger,
            faults=injector.kinds if injector else (),
        )
        begin_ns = await _open_accounts(servers[0], accounts, plan.ledger)
        recorder = CallRecorder(servers, writer, accounts, plan.ledger)
        callers = Scenarios(recorder, accounts, rng, locks=plan.locks)
        orders = OrderScenarios(recorder, name, plan.ledger, rng) if plan.orders else None
        if orders is not None:
            await _open_order_accounts(servers[0], name, plan.ledger)
            callers.add_scenario(orders.run_order, ORDER_FREQUENCY)
        await callers.fund()
        subscriber = _EventSubscriber(recorder, begin_ns)
        progress_task = asyncio.create_task(_report_progress(recorder, callers, report_progress))
        injection_task = asyncio.create_task(injector.run(recorder.note)) if injector else None
        try:
            end_s = await _generate_load(recorder, callers, plan, stopped)
            if injector is not None:
                injector.end()
            await _settle_and_read(
                recorder, callers, orders, list(accounts), end_s, plan.settle_s * SETTLE_PHASE_FRACTION, subscriber
            )
            if injection_task is not None:  # wait until every fault is undone
                await injection_task
        finally:
            progress_task.cancel()
            await subscriber.close()
            if injection_task is not None:  # cancelling resumes any frozen process
                injection_task.cancel()
                await asyncio.gather(injection_task, return_exceptions=True)


async def settle(
    servers: Sequence[AsyncClient], path: Path, settle_s: float, report_progress: Callable[[RunProgress], None]
) -> None:
    """Resume an unfinished run: retry the payments with unknown outcomes, and read the final state."""
    writer, history = HistoryWriter.reopen(path)
    facts = HistoryFacts(history)
    with writer:
        if history.load_ended_ns is None:
            writer.write_load_end(history.ended_ns, is_cut=True)
        recorder = CallRecorder(servers, writer, history.accounts, history.ledger, history.ended_ns + NS_PER_S)
        for payment in facts.payments:
            recorder.track_positions(result for _, answer in payment.responses for result in answer)
        first_subscription = next((call for call in history.calls if call.operation == EVENTS), None)
        subscriber = _EventSubscriber(recorder, first_subscription.time) if first_subscription else None
        callers = Scenarios(recorder, history.accounts, random.Random())
        callers.unanswered.extend(
            (FINAL_READ_SCENARIO, earlier_payment.sent_legs)
            for earlier_payment in facts.payments
            if earlier_payment.took_effect is None
        )
        callers.rejected_ids += list_rejected_ids(facts)
        orders = None
        if any(call.payment for call in history.calls):
            orders = OrderScenarios(recorder, history.run, history.ledger, random.Random())
            orders.resume(history.calls)
        callers.reservation_ids += [
            leg.id for earlier_payment in facts.payments for leg in earlier_payment.legs if leg.kind == "RESERVE"
        ]
        progress_task = asyncio.create_task(_report_progress(recorder, callers, report_progress))
        try:
            end_s = asyncio.get_running_loop().time() + settle_s
            await _settle_and_read(
                recorder, callers, orders, list(history.accounts), end_s, settle_s * SETTLE_PHASE_FRACTION, subscriber
            )
        finally:
            progress_task.cancel()
            if subscriber is not None:
                await subscriber.close()


class _EventSubscriber:
    """Subscribes to the run's accounts throughout the run, and reads all events a second time at the end."""

    def __init__(self, recorder: CallRecorder, begin_ns: int) -> None:
        self._recorder, self._begin_ns, self._over = recorder, begin_ns, asyncio.Event()
        self._live = asyncio.create_task(recorder.follow_events("events", begin_ns, self._over))

    async def end(self) -> None:
        """Wait until both the live event stream and a new stream from the run's start have passed every acknowledged
        payment.
        """
        self._over.set()
        await asyncio.gather(self._live, self._recorder.follow_events(FINAL_READ_SCENARIO, self._begin_ns, self._over))

    async def close(self) -> None:
        """Cancel the live subscription."""
        self._live.cancel()
        await asyncio.gather(self._live, return_exceptions=True)


async def _open_accounts(server: AsyncClient, accounts: dict[str, RunAccount], ledger: int) -> int:
    """Create the run's accounts, and return the earliest creation time in nanoseconds since 1970."""
    no_overdraft_flag = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    new_accounts = [
        NewAccount(
            bytes.fromhex(account.id),
            ledger,
            get_account_code(name),
            flags=no_overdraft_flag if account.is_limited else AccountFlag.NONE,
            debit_limits=Limits(account.payment_max or None, account.day_max or None),
        )
        for name, account in accounts.items()
    ]
    results = (await server.create_accounts(new_accounts, timeout_s=DEFAULT_TIMEOUT_S)).results()
    return min(result.timestamp for result in results)


async def _open_order_accounts(server: AsyncClient, run: str, ledger: int) -> None:
    limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    accounts = [
        NewAccount(id, ledger, WALLET_CODE, flags=limit if name == OrderAccount.GIFT_CARD else AccountFlag.NONE)
        for name, id in build_order_accounts(run).items()
    ]
    (await server.create_accounts(accounts, timeout_s=DEFAULT_TIMEOUT_S)).results()


async def _generate_load(recorder: CallRecorder, callers: Scenarios, plan: RunPlan, stopped: asyncio.Event) -> float:
    """Start workload scenarios at the planned rate and retry unknown outcomes, until the load ends.

    Returns the deadline for the remaining retries and the final reads, on the event loop's clock.
    """
    loop, scenario_tasks = asyncio.get_running_loop(), set[asyncio.Task[None]]()
    next_s = loop.time()
    end_s = math.inf if plan.seconds is None else next_s + plan.seconds
    async with asyncio.TaskGroup() as group:
        retry_tasks = [group.create_task(_retry_forever(callers)) for _ in range(RETRY_WORKERS)]
        while not stopped.is_set() and loop.time() < end_s:
            if len(scenario_tasks) < SCENARIOS_MAX and len(callers.unanswered) < UNANSWERED_MAX:
                task = group.create_task(callers.run_random_scenario())
                scenario_tasks.add(task)
                task.add_done_callback(scenario_tasks.discard)
            next_s = max(next_s + 1 / plan.rate, loop.time())
            await asyncio.sleep(next_s - loop.time())
        recorder.record_load_end()
        settled_s = loop.time() + plan.settle_s
        if scenario_tasks:
            await asyncio.wait(scenario_tasks, timeout=plan.settle_s * SETTLE_PHASE_FRACTION)
        for pending_task in [*retry_tasks, *scenario_tasks]:
            pending_task.cancel()
    return settled_s


async def _retry_forever(callers: Scenarios) -> None:
    backoff = Backoff(PAUSE_S, PAUSE_S_MAX)
    while True:
        if await callers.retry_unanswered(DEFAULT_TIMEOUT_S):
            backoff.reset()
        await asyncio.sleep(backoff.next_pause_s())


async def _settle_and_read(
    recorder: CallRecorder,
    callers: Scenarios,
    orders: OrderScenarios | None,
    names: Sequence[str],
    end_s: float,
    final_reads_s: float,
    subscriber: _EventSubscriber | None,
) -> None:
    """Retry until every payment has an outcome, then read the final balances, statements and events.

    The last `final_reads_s` seconds before `end_s` are reserved for those reads. Anything unanswered by then stays
    unknown.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s - final_reads_s):
            await asyncio.gather(_resolve_outstanding(recorder, callers), *([orders.settle(names)] if orders else []))
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s - final_reads_s / 2):
            await _retry_until_answered(
                lambda: recorder.read_balances(FINAL_READ_SCENARIO, names, 0, DEFAULT_TIMEOUT_S)
            )
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s):
            events = subscriber.end() if subscriber is not None else asyncio.sleep(0)
            await asyncio.gather(_read_statements(recorder, names), _look_up(recorder, callers.rejected_ids), events)


async def _resolve_outstanding(recorder: CallRecorder, callers: Scenarios) -> None:
    """Retry until every payment has an outcome, then wait until every reservation has ended."""

    async def answered() -> bool | None:
        """Retry the unanswered payments. Return True if none is left, or None after a failure."""
        while callers.unanswered:
            if not await callers.retry_unanswered(DEFAULT_TIMEOUT_S):
                return None
        return True

    await asyncio.gather(*(_retry_until_answered(answered) for _ in range(FINAL_RETRY_WORKERS)))
    remaining_ids = list(callers.reservation_ids)

    async def ended() -> bool | None:
        """Return True if no reservation is still open, and otherwise None."""
        for start_index in range(0, len(remaining_ids), IDS_PER_READ):
            states = await recorder.read_reservations(
                FINAL_READ_SCENARIO,
                remaining_ids[start_index : start_index + IDS_PER_READ],
                0,
                DEFAULT_TIMEOUT_S,
            )
            if states is None or any(state.state == "OPEN" for state in states):
                del remaining_ids[:start_index]
                return None
        return True

    await _retry_until_answered(ended)


async def _look_up(recorder: CallRecorder, ids: Sequence[str]) -> None:
    for start in range(0, len(ids), IDS_PER_READ):
        part = ids[start : start + IDS_PER_READ]
        await _retry_until_answered(
            partial(recorder.look_up_transfers, FINAL_READ_SCENARIO, part, 0, DEFAULT_TIMEOUT_S)
        )


async def _read_statements(recorder: CallRecorder, names: Sequence[str]) -> None:
    turns = asyncio.Semaphore(CONCURRENT_STATEMENTS)

    async def read(name: str) -> None:
        async with turns:
            await _retry_until_answered(
                lambda: recorder.read_statement(FINAL_READ_SCENARIO, name, 0, DEFAULT_TIMEOUT_S)
            )

    await asyncio.gather(*map(read, names))


async def _retry_until_answered(request: Callable[[], Awaitable[object]]) -> None:
    """Call `request` with exponential back-off until it returns something other than None."""
    backoff = Backoff(PAUSE_S, PAUSE_S_MAX)
    while await request() is None:
        await asyncio.sleep(backoff.next_pause_s())


async def _report_progress(
    recorder: CallRecorder, callers: Scenarios, report_progress: Callable[[RunProgress], None]
) -> None:
    while True:
        await asyncio.sleep(PROGRESS_INTERVAL_S)
        report_progress(RunProgress(recorder.now_ns() / NS_PER_S, callers.answered, len(callers.unanswered)))
