"""Caches a cluster's ledgers for the clients, the gateway and the commands, and keeps their codes current."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from math import inf
from typing import Final, TypeAlias

from postingengine.common.amounts import Amount, LedgerName, minor_units
from postingengine.common.faults import Fault, InvalidItem, invalid
from postingengine.common.ledgers import Ledger
from postingengine.common.real_time import monotonic

Ledgers: TypeAlias = Mapping[LedgerName, Ledger]
"""Ledgers indexed by number, by the number as a string, and by code."""
CODES_AGE_S_MAX: Final = 10.0
"""How long a client uses cached ledger codes. A ledger can be renamed, and another ledger can then take its code."""
CODES_REFRESH_S_MAX: Final = 2.0
"""Timeout for reading expired ledger codes. After a failure the cached codes stay in use for another period, because a
direct post can succeed while no router responds.
"""
_REFRESH_OUTDATED_S: Final = CODES_AGE_S_MAX
"""An unfinished refresh of this age is replaced, because the event loop has been paused since it was sent."""


def by_name(ledgers: Iterable[Ledger]) -> Ledgers:
    """Index ledgers by every form that can name them: number, number as a string, and code."""
    all_ledgers = tuple(ledgers)
    numbers: dict[LedgerName, Ledger] = {
        name: ledger for ledger in all_ledgers for name in (ledger.ledger, str(ledger.ledger))
    }
    return numbers | {ledger.code: ledger for ledger in all_ledgers}


def measured(amount: Amount, ledger: LedgerName, known: Ledgers) -> tuple[int, int] | None:
    """Return an amount in minor units together with its ledger number, or None if that requires a ledger that is not
    among the `known` ledgers.

    Raises `InvalidItem` for an invalid amount.
    """
    if isinstance(amount, int) and not isinstance(ledger, str):
        return minor_units(amount, 0), ledger
    known_ledger = known.get(ledger)
    return None if known_ledger is None else (minor_units(amount, known_ledger.scale), known_ledger.ledger)


def no_ledger(ledger: LedgerName, known: Ledgers) -> InvalidItem:
    """Build the fault for a ledger that the cluster does not have."""
    codes = ", ".join(dict.fromkeys(known_ledger.code for known_ledger in known.values()))
    return invalid(f"the cluster has no ledger {ledger}; it has {codes}", "ledger", "LEDGER_UNKNOWN")


class LedgerCache[Index]:
    """A cluster's ledgers, indexed as their user needs them, and the age of their codes."""

    def __init__(self, empty: Index) -> None:
        self.ledgers, self._stored_s = empty, -inf

    def store(self, ledgers: Index) -> None:
        """Replace the cached ledgers, and restart their lifetime."""
        self.ledgers, self._stored_s = ledgers, monotonic()

    @property
    def is_expired(self) -> bool:
        """Whether there are cached codes that must be read again before they are used."""
        return monotonic() - self._stored_s > CODES_AGE_S_MAX and bool(self.ledgers)

    def refresh_blocking(self, read: Callable[[], Index], failure: type[Exception]) -> None:
        """Store the result of `read`. If it raises `failure`, keep the cached codes for another lifetime."""
        with suppress(failure):
            self.ledgers = read()
        self._stored_s = monotonic()


type FindLedger = Callable[[LedgerName], Awaitable[Ledger]]
"""A function that returns the ledger with a code or a number. It raises if a code is unknown."""


class LedgerCodes(LedgerCache[Ledgers]):
    """Converts amounts and ledger codes with a cache of the ledgers. Use it only on the event loop.

    A code that is used in the second half of the cache's lifetime starts a refresh in the background. Callers wait only
    if the cache is empty or has expired, and then they share one read.
    """

    def __init__(self, read_ledgers: Callable[[float], Awaitable[object]]) -> None:
        """`read_ledgers` takes a deadline on the event loop's clock, and must pass the ledgers to `store_all`."""
        super().__init__({})
        self._read_ledgers, self._refresh_started_s = read_ledgers, -inf
        self._refresh_task: asyncio.Task[None] | None = None
        self._refreshed = asyncio.Event()
        """Callers wait for this event, because `asyncio.wait` on a shared task takes quadratic time."""

    def store_all(self, ledgers: Iterable[Ledger]) -> None:
        """Cache these ledgers by number and by code, instead of the previous ledgers."""
        self.store(by_name(ledgers))

    def refresh_if_aging(self) -> bool:
        """Start a refresh in the second half of the cache's lifetime, and return whether the codes have expired."""
        if monotonic() - self._stored_s <= CODES_AGE_S_MAX / 2:
            return False
        self._start_refresh()
        return self.is_expired

    async def wait_for_refresh(self) -> None:
        """Wait until the refresh has ended, which takes at most `CODES_REFRESH_S_MAX`."""
        await self._refreshed.wait()

    def resolve_cached(self, amount: Amount, ledger: LedgerName) -> tuple[int, int] | None:
        """Return the result of `resolve`, or None if it requires a read."""
        if isinstance(ledger, str) and self.refresh_if_aging():
            return None
        return measured(amount, ledger, self.ledgers)

    async def resolve(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return the amount in minor units and the ledger number. Raise `InvalidItem` if either is invalid."""
        if resolved := self.resolve_cached(amount, ledger):
            return resolved
        self._start_refresh()
        with suppress(TimeoutError):
            async with asyncio.timeout((deadline_s - asyncio.get_running_loop().time()) / 2):
                await self.wait_for_refresh()
        if resolved := measured(amount, ledger, self.ledgers):
            return resolved
        # The shared read may have failed, or may have started before this ledger was created.
        await self._read_ledgers(deadline_s)
        if resolved := measured(amount, ledger, self.ledgers):
            return resolved
        raise no_ledger(ledger, self.ledgers)

    async def find(self, ledger: LedgerName, deadline_s: float) -> Ledger:
        """Return the ledger with a code or a number. Raise `InvalidItem` if there is none."""
        if not (isinstance(ledger, str) and self.refresh_if_aging()) and ledger in self.ledgers:
            return self.ledgers[ledger]
        _, number = await self.resolve(Decimal(0), ledger, deadline_s)  # A decimal needs the ledger's scale.
        return self.ledgers[number]

    async def close(self) -> None:
        """Cancel the refresh that is in progress, if any."""
        if self._refresh_task is not None and self._refresh_task.cancel():
            await asyncio.wait([self._refresh_task])

    def _start_refresh(self) -> None:
        if self._refresh_task is not None and not self._refresh_task.done():
            if monotonic() - self._refresh_started_s < _REFRESH_OUTDATED_S:
                return
            self._refresh_task.cancel()
        self._refreshed.clear()
        self._refresh_task, self._refresh_started_s = asyncio.create_task(self._refresh()), monotonic()
        self._refresh_task.add_done_callback(self._wake_callers)

    async def _refresh(self) -> None:
        # After a failure, the cached codes stay in use. The read gets a second timeout, because gRPC reports its own
        # timeout many iterations late on a busy event loop.
        with suppress(Fault, TimeoutError):
            async with asyncio.timeout(CODES_REFRESH_S_MAX):
                await self._read_ledgers(asyncio.get_running_loop().time() + CODES_REFRESH_S_MAX)
        self._stored_s = self._refresh_started_s

    def _wake_callers(self, task: asyncio.Task[None]) -> None:
        if task is self._refresh_task:
            self._refreshed.set()
