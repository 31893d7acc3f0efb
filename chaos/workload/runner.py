"""Drives a chaos run: creates accounts, generates load, retries unknown outcomes and reads the final state."""

import asyncio
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from chaos.fault_injection.injector import Breaker
from chaos.history import EVENTS, Account, Writer
from chaos.judge.facts import Facts
from chaos.workload.callers import PATIENT_S, Callers, accounts_of
from chaos.workload.recorder import NS_PER_S, Recorder
from postingengine import Account as NewAccount
from postingengine import AccountFlag, AsyncClient, Limits

SCENARIOS_MAX: Final = 300
"""Maximum number of concurrent scenarios. No new ones start while the cluster is not responding."""
ASKING_AGAIN: Final = 8
UNANSWERED_MAX: Final = 5000
"""No new scenarios start while this many payments have an unknown outcome."""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 1.0
TOLD_EVERY_S: Final = 5.0
HOLDS_A_CALL: Final = 500
STATEMENTS_AT_ONCE: Final = 16
"""Number of statements read concurrently. It is high enough that an unresponsive group does not block the others."""
ENDING: Final = 0.25
"""The fraction of the settle time allowed for running scenarios to finish, and also reserved for the final reads."""
LAST: Final = "last look"
RUN_BYTES: Final = 4
"""Random bytes in a run's name. They ignore the seed, so that a repeated run does not reuse earlier accounts."""


class Plan(NamedTuple):
    """The parameters of a chaos run."""

    ledger: int
    rate: float
    """Scenarios started per second. Each makes one to four calls."""
    seconds: float | None
    """The duration of the load, or None to run until stopped."""
    settle_s: float
    """The time allowed after the load for retries and the final reads."""
    seed: int
    day_max: int = 0
    """Each wallet's daily debit limit in minor units, or 0 for no limit."""


class Progress(NamedTuple):
    """A periodic progress report: the elapsed time and the numbers of answered and unanswered payments."""

    elapsed_s: float
    answered: int
    unanswered: int


async def run(
    servers: Sequence[AsyncClient],
    path: Path,
    plan: Plan,
    stopped: asyncio.Event,
    tell: Callable[[Progress], None],
    breaker: Breaker | None = None,
) -> None:
    """Run the workload and write its history to a new file. Raises `Fault` if the accounts cannot be created.

    If `injector` is given, it injects faults during the load.
    """
    rng, name = random.Random(plan.seed), secrets.token_hex(RUN_BYTES)
    accounts = accounts_of(name, plan.day_max)
    with Writer(path) as writer:
        writer.begin(name, accounts, began_at=datetime.now(UTC).isoformat(timespec="seconds"), ledger=plan.ledger)
        begin_ns = await _open_accounts(servers[0], accounts, plan.ledger)
        recorder = Recorder(servers, writer, accounts, plan.ledger)
        callers = Callers(recorder, accounts, rng)
        await callers.fund()
        subscriber = _Following(recorder, begin_ns)
        progress_task = asyncio.create_task(_tell(recorder, callers, tell))
        injection_task = asyncio.create_task(breaker.go_on(recorder.note)) if breaker else None
        try:
            end_s = await _play(recorder, callers, plan, stopped)
            if breaker is not None:
                breaker.end()
            await _look_last(recorder, callers, list(accounts), end_s, plan.settle_s * ENDING, subscriber)
            if injection_task is not None:  # wait until every fault is undone
                await injection_task
        finally:
            progress_task.cancel()
            await subscriber.close()
            if injection_task is not None:  # cancelling resumes any frozen process
                injection_task.cancel()
                await asyncio.gather(injection_task, return_exceptions=True)


async def settle(servers: Sequence[AsyncClient], path: Path, settle_s: float, tell: Callable[[Progress], None]) -> None:
    """Resume an unfinished run: retry the payments with unknown outcomes, and read the final state."""
    writer, history = Writer.going_on(path)
    facts = Facts(history)
    with writer:
        if history.over_ns is None:
            writer.over(history.ended_ns, is_cut=True)
        recorder = Recorder(servers, writer, history.accounts, history.ledger, history.ended_ns + NS_PER_S)
        for payment in facts.payments:
            recorder.saw(result for _, answer in payment.answers for result in answer)
        first_subscription = next((call for call in history.calls if call.do == EVENTS), None)
        subscriber = _Following(recorder, first_subscription.time) if first_subscription else None
        callers = Callers(recorder, history.accounts, random.Random())
        callers.unanswered.extend((LAST, earlier.legs) for earlier in facts.payments if earlier.took_effect is None)
        callers.holds += [leg.id for earlier in facts.payments for leg in earlier.legs if leg.kind == "RESERVE"]
        progress_task = asyncio.create_task(_tell(recorder, callers, tell))
        try:
            end_s = asyncio.get_running_loop().time() + settle_s
            await _look_last(recorder, callers, list(history.accounts), end_s, settle_s * ENDING, subscriber)
        finally:
            progress_task.cancel()
            if subscriber is not None:
                await subscriber.close()


class _Following:
    """Subscribes to the run's accounts throughout the run, and reads all events a second time at the end."""

    def __init__(self, recorder: Recorder, begin_ns: int) -> None:
        self._recorder, self._begin_ns, self._over = recorder, begin_ns, asyncio.Event()
        self._live = asyncio.create_task(recorder.events("events", begin_ns, self._over))

    async def end(self) -> None:
        """Wait until both the live stream and a new stream from the start have passed every acknowledged payment."""
        self._over.set()
        await asyncio.gather(self._live, self._recorder.events(LAST, self._begin_ns, self._over))

    async def close(self) -> None:
        """Cancel the live subscription."""
        self._live.cancel()
        await asyncio.gather(self._live, return_exceptions=True)


async def _open_accounts(server: AsyncClient, accounts: dict[str, Account], ledger: int) -> int:
    """Create the run's accounts, and return the earliest creation time in nanoseconds since 1970."""
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    new_accounts = [
        NewAccount(
            bytes.fromhex(account.id),
            ledger,
            flags=limited if account.is_limited else AccountFlag.NONE,
            debit_limits=Limits(day_max=account.day_max) if account.day_max else None,
        )
        for account in accounts.values()
    ]
    results = (await server.create_accounts(new_accounts, timeout_s=PATIENT_S)).results()
    return min(result.timestamp for result in results)


async def _play(recorder: Recorder, callers: Callers, plan: Plan, stopped: asyncio.Event) -> float:
    """Start scenarios at the planned rate and retry unknown outcomes, until the load ends.

    Returns the deadline for settling, on the event loop's clock.
    """
    loop, running = asyncio.get_running_loop(), set[asyncio.Task[None]]()
    next_s = loop.time()
    end_s = math.inf if plan.seconds is None else next_s + plan.seconds
    async with asyncio.TaskGroup() as group:
        retry_tasks = [group.create_task(_ask_again(callers)) for _ in range(ASKING_AGAIN)]
        while not stopped.is_set() and loop.time() < end_s:
            if len(running) < SCENARIOS_MAX and len(callers.unanswered) < UNANSWERED_MAX:
                task = group.create_task(callers.next())
                running.add(task)
                task.add_done_callback(running.discard)
            next_s = max(next_s + 1 / plan.rate, loop.time())
            await asyncio.sleep(next_s - loop.time())
        recorder.over()
        settled_s = loop.time() + plan.settle_s
        if running:
            await asyncio.wait(running, timeout=plan.settle_s * ENDING)
        for pending in [*retry_tasks, *running]:
            pending.cancel()
    return settled_s


async def _ask_again(callers: Callers) -> None:
    pause_s = PAUSE_S
    while True:
        pause_s = PAUSE_S if await callers.ask_unanswered(PATIENT_S) else min(pause_s * 2, PAUSE_S_MAX)
        await asyncio.sleep(pause_s)


async def _look_last(
    recorder: Recorder,
    callers: Callers,
    names: Sequence[str],
    end_s: float,
    books_s: float,
    following: _Following | None,
) -> None:
    """Retry until every payment has an outcome, then read the final balances, statements and events.

    The last `final_reads_s` seconds before `end_s` are reserved for those reads. Anything unanswered by then stays
    unknown.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s - books_s):
            await _ask_all(recorder, callers)
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s - books_s / 2):
            await _insist(lambda: recorder.balances(LAST, names, 0, PATIENT_S))
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end_s):
            events = following.end() if following is not None else asyncio.sleep(0)
            await asyncio.gather(_read_statements(recorder, names), events)


async def _ask_all(recorder: Recorder, callers: Callers) -> None:
    """Retry until every payment has an outcome, then wait until every reservation has ended."""

    async def answered() -> bool | None:
        """Retry the unanswered payments. Return True if none is left, or None after a failure."""
        while callers.unanswered:
            if not await callers.ask_unanswered(PATIENT_S):
                return None
        return True

    await asyncio.gather(*(_insist(answered) for _ in range(ASKING_AGAIN)))
    left = list(callers.holds)

    async def ended() -> bool | None:
        """Return True if no reservation is still open, and otherwise None."""
        for first in range(0, len(left), HOLDS_A_CALL):
            states = await recorder.holds(LAST, left[first : first + HOLDS_A_CALL], 0, PATIENT_S)
            if states is None or any(state.state == "OPEN" for state in states):
                del left[:first]
                return None
        return True

    await _insist(ended)


async def _read_statements(recorder: Recorder, names: Sequence[str]) -> None:
    turns = asyncio.Semaphore(STATEMENTS_AT_ONCE)

    async def read(name: str) -> None:
        async with turns:
            await _insist(lambda: recorder.statement(LAST, name, 0, PATIENT_S))

    await asyncio.gather(*map(read, names))


async def _insist(ask: Callable[[], Awaitable[object]]) -> None:
    """Call `request` with exponential back-off until it returns something other than None."""
    pause_s = PAUSE_S
    while await ask() is None:
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 2, PAUSE_S_MAX)


async def _tell(recorder: Recorder, callers: Callers, tell: Callable[[Progress], None]) -> None:
    while True:
        await asyncio.sleep(TOLD_EVERY_S)
        tell(Progress(recorder.now_ns() / NS_PER_S, callers.answered, len(callers.unanswered)))
