"""Calls the cluster by the public client. The history has each call before it is sent, and its answer after."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import cycle
from typing import Any, Final, TypeVar

from chaos.history import (
    BALANCES,
    EVENTS,
    HOLDS,
    OWN,
    PAST,
    POST,
    STALE,
    STATEMENT,
    Account,
    Event,
    Held,
    HoldState,
    Leg,
    Line,
    PastHeld,
    Told,
    Writer,
)
from postingengine import AccountFlag, AccountState, AsyncClient, Consistency, Fault, Flag, Kind, Transfer
from postingengine import Event as Happened
from postingengine.events import Place

Answer = TypeVar("Answer")

NS_PER_S: Final = 10**9
PAGE_LINES: Final = 4000
FOLLOWED_S: Final = (0.5, 5.0, 20.0)
"""How long somebody follows one server, before they go on elsewhere with the cursor that they were told."""
PAUSE_S: Final = 0.5
_CONSISTENCIES: Final = {
    BALANCES: Consistency.LINEARIZABLE,
    OWN: Consistency.OWN_WRITES,
    STALE: Consistency.STALE,
}


class Recorder:
    """Of one run. Every method returns None where there was no answer."""

    def __init__(
        self,
        servers: Sequence[AsyncClient],
        writer: Writer,
        accounts: dict[str, Account],
        ledger: int,
        after_ns: int = 0,
    ) -> None:
        """`servers`: clients of the same cluster, each of which asks another server first. `after_ns`: the run's time
        now."""
        self.servers, self._writer, self._ledger = servers, writer, ledger
        self._ids = {name: bytes.fromhex(one.id) for name, one in accounts.items()}
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time() - after_ns / NS_PER_S
        self.ends: dict[int, int] = {}
        """By group: the last position that a payment was told to have."""

    def now_ns(self) -> int:
        """Return the run's time."""
        return int((self._loop.time() - self._began_s) * NS_PER_S)

    def note(self, text: str, kind: str) -> None:
        """Note what is done to the cluster; `kind` as in `history.Note`."""
        self._writer.note(self.now_ns(), text, kind)

    def over(self) -> None:
        """Note that callers have stopped."""
        self._writer.over(self.now_ns())

    async def post(self, by: str, legs: Sequence[Leg], through: int, timeout_s: float) -> list[Told] | Fault:
        """Post a transfer or a chain."""
        transfers = [self._transfer(leg) for leg in legs]
        number = self._writer.ask(self.now_ns(), POST, by, through, legs=legs)
        try:
            results = await self.servers[through].post_chain(transfers, timeout_s=timeout_s)
        except Fault as fault:
            self._fail(number, fault)
            return fault
        told = [Told(one.outcome.name, one.timestamp, one.group, one.position, one.replayed) for one in results]
        self._writer.answer(number, self.now_ns(), told)
        self.saw(told)
        return told

    def saw(self, told: Iterable[Told]) -> None:
        """Know how far the journals are, at least."""
        for one in told:
            if one.position is not None:
                self.ends[one.group] = max(one.position, self.ends.get(one.group, 0))

    async def balances(
        self, by: str, names: Sequence[str], through: int, timeout_s: float, do: str = BALANCES
    ) -> list[Held] | None:
        """Read what accounts hold; `do`: BALANCES, OWN or STALE."""

        async def read() -> list[Held]:
            ids, fresh = [self._ids[name] for name in names], _CONSISTENCIES[do]
            found = await self.servers[through].accounts(ids, consistency=fresh, timeout_s=timeout_s)
            return [_held(one) if one else Held(0, 0, 0, 0, 0) for one in found]

        return await self._read(do, by, through, names, read)

    async def past(
        self, by: str, names: Sequence[str], time: int, through: int, timeout_s: float
    ) -> list[PastHeld] | None:
        """Read what accounts held at a time, each by a call of its own."""

        async def one(name: str) -> PastHeld:
            found = await self.servers[through].balance_at(self._ids[name], time, timeout_s=timeout_s)
            return PastHeld(found.debits_posted, found.credits_posted, found.read_at.as_of)

        async def read() -> list[PastHeld]:
            return list(await asyncio.gather(*map(one, names)))

        return await self._read(PAST, by, through, names, read, time)

    async def holds(self, by: str, ids: Sequence[str], through: int, timeout_s: float) -> list[HoldState] | None:
        """Read how far holds are."""

        async def read() -> list[HoldState]:
            found = await self.servers[through].transfers(map(bytes.fromhex, ids), timeout_s=timeout_s)
            return [
                HoldState(one.reservation_state.name, one.remaining) if one else HoldState("NONE", 0) for one in found
            ]

        return await self._read(HOLDS, by, through, ids, read)

    async def statement(self, by: str, name: str, through: int, timeout_s: float) -> int | None:
        """Read an account's whole statement; return how many lines it has."""
        number = self._writer.ask(self.now_ns(), STATEMENT, by, through, names=[name])
        count = 0
        pages = self.servers[through].statement_pages(self._ids[name], page_entries=PAGE_LINES, timeout_s=timeout_s)
        try:
            async for page in pages:
                lines = [
                    Line(
                        one.transfer_id.hex(),
                        one.side.name,
                        one.amount,
                        one.running_balance,
                        one.timestamp,
                        one.group,
                        one.position,
                    )
                    for one in page
                ]
                self._writer.page(number, lines)
                count += len(lines)
        except Fault as fault:
            self._fail(number, fault)
            return None
        self._writer.answer(number, self.now_ns(), count)
        return count

    async def events(self, by: str, begin_ns: int, over: asyncio.Event) -> int | None:
        """Follow the accounts from a time on until `over`, and until all is told that was answered by then; return how
        many events there were."""
        number = self._writer.ask(self.now_ns(), EVENTS, by, names=self._ids, time=begin_ns)
        cursor: str | int = begin_ns
        count = 0
        for server, lasts_s in zip(cycle(self.servers), cycle(FOLLOWED_S), strict=False):
            leaves_s = self._loop.time() + lasts_s
            try:
                async with aclosing(server.event_batches(cursor, accounts=self._ids.values(), refusals=True)) as told:
                    async for batch in told:
                        cursor = batch.cursor
                        if batch:
                            self._writer.page(number, [_event(one) for one in batch])
                            count += len(batch)
                        if over.is_set() and self._has_ended(batch.places):
                            self._writer.answer(number, self.now_ns(), count)
                            return count
                        if self._loop.time() > leaves_s:
                            break
            except Fault as fault:
                if not fault.told.is_transient:  # once it has begun, it is refused the place that it was told
                    self._writer.fail(number, self.now_ns(), str(fault), unknown=cursor == begin_ns)
                    return None
                await asyncio.sleep(PAUSE_S)
        return None

    def _has_ended(self, places: Mapping[int, Place]) -> bool:
        """Whether events are told up to the last payment that was answered."""
        return all(group in places and places[group].position > end for group, end in self.ends.items())

    async def _read(
        self,
        do: str,
        by: str,
        through: int,
        names: Sequence[str],
        read: Callable[[], Awaitable[list[Answer]]],
        time: int = 0,
    ) -> list[Answer] | None:
        number = self._writer.ask(self.now_ns(), do, by, through, names=names, time=time)
        try:
            told = await read()
        except Fault as fault:
            self._fail(number, fault)
            return None
        self._writer.answer(number, self.now_ns(), told)
        return told

    def _fail(self, number: int, fault: Fault) -> None:
        # A chain's fault has the ids of every leg whose outcome is unknown.
        unknown = fault.outcome_unknown or bool(fault.ids)
        self._writer.fail(number, self.now_ns(), str(fault), unknown=unknown)

    def _transfer(self, leg: Leg) -> Transfer:
        flags = Flag.KEEP_REST if leg.keep_rest else Flag.NONE
        optional: dict[str, Any] = {"followed": bytes.fromhex(leg.of)} if leg.of else {}
        return Transfer(
            self._ids[leg.debit],
            self._ids[leg.credit],
            leg.amount,
            self._ledger,
            Kind[leg.kind],
            bytes.fromhex(leg.id),
            flags,
            expires_after_s=leg.expires_s,
            **optional,
        )


def _event(one: Happened) -> Event:
    return Event(one.id.hex(), one.kind.name, one.outcome.name, one.amount, one.timestamp, one.group, one.position)


def _held(state: AccountState) -> Held:
    is_split = bool(state.flags & AccountFlag.BUCKET)
    overdraft = None if is_split else state.overdraft_limit
    return Held(*state.balance[:4], state.balance.available, overdraft, state.balance.read_at.stale_ms)
