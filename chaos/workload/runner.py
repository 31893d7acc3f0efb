"""A run: accounts of its own, callers at a steady rate, then an answer for everything, and a last look at the books."""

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
"""Under way at a time: while nothing is answered, no more are begun."""
ASKING_AGAIN: Final = 8
UNANSWERED_MAX: Final = 5000
"""With more payments without an answer, no new ones are sent."""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 1.0
TOLD_EVERY_S: Final = 5.0
HOLDS_A_CALL: Final = 500
STATEMENTS_AT_ONCE: Final = 16
"""More than the accounts of a silent group or two, so that the others are read."""
ENDING: Final = 0.25
"""The share of the time to settle in which callers may end what they began; and, last, that for the books."""
LAST: Final = "last look"
RUN_BYTES: Final = 4
"""Of a run's name, which is its own whatever the seed: by that it would meet the accounts of the run before."""


class Plan(NamedTuple):
    """What a run is to do."""

    ledger: int
    rate: float
    """Scenarios begun a second; each is one to four calls."""
    seconds: float | None
    """None: until stopped."""
    settle_s: float
    """How long the cluster has in the end to answer for everything."""
    seed: int
    day_max: int = 0
    """Of each wallet, minor units; 0: none."""


class Progress(NamedTuple):
    """How far a run is."""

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
    """Write the history of a run to a new file. Raises `Fault` if not even the accounts could be made.

    `breaker`: breaks the cluster under the load.
    """
    rng, name = random.Random(plan.seed), secrets.token_hex(RUN_BYTES)
    accounts = accounts_of(name, plan.day_max)
    with Writer(path) as writer:
        writer.begin(name, accounts, began_at=datetime.now(UTC).isoformat(timespec="seconds"), ledger=plan.ledger)
        begin_ns = await _open_accounts(servers[0], accounts, plan.ledger)
        recorder = Recorder(servers, writer, accounts, plan.ledger)
        callers = Callers(recorder, accounts, rng)
        await callers.fund()
        following = _Following(recorder, begin_ns)
        telling = asyncio.create_task(_tell(recorder, callers, tell))
        breaking = asyncio.create_task(breaker.go_on(recorder.note)) if breaker else None
        try:
            end_s = await _play(recorder, callers, plan, stopped)
            if breaker is not None:
                breaker.end()
            await _look_last(recorder, callers, list(accounts), end_s, plan.settle_s * ENDING, following)
            if breaking is not None:  # all is mended, then
                await breaking
        finally:
            telling.cancel()
            await following.close()
            if breaking is not None:  # what it froze goes on
                breaking.cancel()
                await asyncio.gather(breaking, return_exceptions=True)


async def settle(servers: Sequence[AsyncClient], path: Path, settle_s: float, tell: Callable[[Progress], None]) -> None:
    """Go on with a run that ended before all was answered: ask for that again, and look at the books."""
    writer, history = Writer.going_on(path)
    facts = Facts(history)
    with writer:
        if history.over_ns is None:
            writer.over(history.ended_ns, is_cut=True)
        recorder = Recorder(servers, writer, history.accounts, history.ledger, history.ended_ns + NS_PER_S)
        for payment in facts.payments:
            recorder.saw(told for _, answer in payment.answers for told in answer)
        begun = next((call for call in history.calls if call.do == EVENTS), None)
        following = _Following(recorder, begun.time) if begun else None
        callers = Callers(recorder, history.accounts, random.Random())
        callers.unanswered.extend((LAST, one.legs) for one in facts.payments if one.took_effect is None)
        callers.holds += [leg.id for one in facts.payments for leg in one.legs if leg.kind == "RESERVE"]
        telling = asyncio.create_task(_tell(recorder, callers, tell))
        try:
            end_s = asyncio.get_running_loop().time() + settle_s
            await _look_last(recorder, callers, list(history.accounts), end_s, settle_s * ENDING, following)
        finally:
            telling.cancel()
            if following is not None:
                await following.close()


class _Following:
    """Somebody who follows the run's accounts from the beginning, while it lasts; and, in the end, all of it again."""

    def __init__(self, recorder: Recorder, begin_ns: int) -> None:
        self._recorder, self._begin_ns, self._over = recorder, begin_ns, asyncio.Event()
        self._live = asyncio.create_task(recorder.events("events", begin_ns, self._over))

    async def end(self) -> None:
        """Return once all that was answered was told, both times."""
        self._over.set()
        await asyncio.gather(self._live, self._recorder.events(LAST, self._begin_ns, self._over))

    async def close(self) -> None:
        """Follow no more."""
        self._live.cancel()
        await asyncio.gather(self._live, return_exceptions=True)


async def _open_accounts(server: AsyncClient, accounts: dict[str, Account], ledger: int) -> int:
    """Return when the first of them was made, nanoseconds since 1970."""
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    new = [
        NewAccount(
            bytes.fromhex(one.id),
            ledger,
            flags=limited if one.is_limited else AccountFlag.NONE,
            debit_limits=Limits(day_max=one.day_max) if one.day_max else None,
        )
        for one in accounts.values()
    ]
    made = (await server.create_accounts(new, timeout_s=PATIENT_S)).results()
    return min(one.timestamp for one in made)


async def _play(recorder: Recorder, callers: Callers, plan: Plan, stopped: asyncio.Event) -> float:
    """Begin scenarios at the rate, and ask again for what has no answer, until the time is over.

    Returns by when, on the loop's clock, all is to be answered.
    """
    loop, under_way = asyncio.get_running_loop(), set[asyncio.Task[None]]()
    next_s = loop.time()
    end_s = math.inf if plan.seconds is None else next_s + plan.seconds
    async with asyncio.TaskGroup() as group:
        again = [group.create_task(_ask_again(callers)) for _ in range(ASKING_AGAIN)]
        while not stopped.is_set() and loop.time() < end_s:
            if len(under_way) < SCENARIOS_MAX and len(callers.unanswered) < UNANSWERED_MAX:
                task = group.create_task(callers.next())
                under_way.add(task)
                task.add_done_callback(under_way.discard)
            next_s = max(next_s + 1 / plan.rate, loop.time())
            await asyncio.sleep(next_s - loop.time())
        recorder.over()
        settled_s = loop.time() + plan.settle_s
        if under_way:
            await asyncio.wait(under_way, timeout=plan.settle_s * ENDING)
        for one in [*again, *under_way]:
            one.cancel()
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
    """Ask until everything has its answer, then read it all. What is not told in time stays unknown.

    `books_s`: of the time until the end, what is left for the books whatever has no answer.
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
    """Ask until every payment has its answer, and every hold has ended."""

    async def answered() -> bool | None:
        """Whether nothing is left to ask for."""
        while callers.unanswered:
            if not await callers.ask_unanswered(PATIENT_S):
                return None
        return True

    await asyncio.gather(*(_insist(answered) for _ in range(ASKING_AGAIN)))
    left = list(callers.holds)

    async def ended() -> bool | None:
        """Whether no hold is open any more."""
        for first in range(0, len(left), HOLDS_A_CALL):
            states = await recorder.holds(LAST, left[first : first + HOLDS_A_CALL], 0, PATIENT_S)
            if states is None or any(one.state == "OPEN" for one in states):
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
    """Ask until there is an answer."""
    pause_s = PAUSE_S
    while await ask() is None:
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 2, PAUSE_S_MAX)


async def _tell(recorder: Recorder, callers: Callers, tell: Callable[[Progress], None]) -> None:
    while True:
        await asyncio.sleep(TOLD_EVERY_S)
        tell(Progress(recorder.now_ns() / NS_PER_S, callers.answered, len(callers.unanswered)))
