"""The recovery worker: each leader drives the open chains of its own log to their end, whatever died.

It scans the chains that its group still reserves for, oldest first, a page at a time, and lets the pure driver that
routers use say what to send: reserve where that is missing, decide, tell the others. A router that lives is faster;
so it has a grace period for each. Nothing is remembered between two scans but which groups did not answer, and what
buckets of split accounts were short for: what is open is in the log, and every step may be repeated.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.driver import Facts, next_steps
from engine.core.cross_group.plan import is_followed
from engine.core.cross_group.states import ChainState, Order, State, Step
from engine.core.cross_group.step_record import time_carried
from engine.core.records import Words
from engine.rpc.faults import MILLISECOND_NS
from engine.service.recovery.outbox import PROBE_ORDERS_MAX, Circles, Errand, Hindrance, Outbox, Send
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import DECIDER, OPEN_AT_WORDS, OpenAt
from engine.storage.cross_group.open_transactions import POSITION as OPEN_POSITION
from engine.storage.cross_group.open_transactions import OpenChain as Found

LOG: Final = logging.getLogger(__name__)

SCAN_EVERY_S: Final = 0.1
"""Between two scans of all that is open."""
PAGE_CHAINS_MAX: Final = 512
"""Chains read in one go."""
ACTIVE_CHAINS_MAX: Final = 4096
"""Chains driven at a time."""
DRIVES_A_TURN_MAX: Final = 64
"""Chains begun before the event loop may do something else."""
SHORT_AGAIN_S: Final = 0.5
"""Between two tries of a chain that a bucket of a split account is short for."""
SHORT_ENDS_AFTER_S: Final = 5.0
"""So long a bucket may stay short for a chain, from when the recovery worker first heard of it, and until the chain's
own deadline, as routers may be bringing money from slow groups; if it is short still, the chain is aborted. So long,
too, a chain may stay in doubt while it keeps this group from logging a cut: this group takes no step of a plan with the
new one before, and that may be what the chain waits for."""
NONE_BEFORE: Final = -1
_NS_PER_S: Final = 1_000_000_000

_Key = tuple[Step, int, bytes, int]


class OpenChain(NamedTuple):
    """A chain that waits for its coordinator here, or a hold of it that is past its deadline."""

    position: int
    """Journal position that pages go by: the next one is behind the last of this one."""
    deadline_ns: int
    """RESERVED: after which this group may ask the coordinator to abort; 0: never. HELD: of the hold."""
    logged: ChainState
    """This group's."""


ReadPage = Callable[[int, int, Set[int]], Awaitable[Sequence[OpenChain]]]
"""Reads up to so many open chains behind a position, in order of position, as this replica has applied them; of those
that silent groups decide, it may tell but a few."""


class _Short(NamedTuple):
    """Since when, and when last, a bucket was short for a chain; ns."""

    since_ns: int
    heard_ns: int


class _Drive:
    """One chain on its way: the states that are known, and what was sent. Each order is sent once; the next scan
    may."""

    __slots__ = ("begun_ns", "facts", "opened", "outstanding", "sent", "states", "unheard", "waits_for")

    def __init__(self, opened: OpenChain, facts: Facts, group: int, begun_ns: int) -> None:
        self.opened, self.facts, self.begun_ns = opened, facts, begun_ns
        self.states: dict[int, ChainState] = {group: opened.logged}
        self.sent: set[_Key] = set()
        self.outstanding = 0
        self.waits_for: set[int] = set()
        self.unheard: set[int] = set()
        """Groups that are asked, and whose answer or silence everything else waits for."""

    def asks_first(self) -> list[Order]:
        """Return the questions before an abort by deadline: the others may all have reserved, and then it is none."""
        logged = self.opened.logged
        others = logged.chain.others if self.facts.overdue and logged.state is State.RESERVED else ()
        return [Order(Step.ASK, group, logged.chain) for group in others if group not in self.states]

    def new_orders(self) -> list[Order]:
        """Return what the driver says now and was not sent before."""
        fresh = []
        for order in () if self.unheard else next_steps(self.opened.logged.chain, self.states, self.facts):
            key = (order.step, order.group, order.chain.digest, order.leg)
            if key not in self.sent:
                self.sent.add(key)
                fresh.append(order)
        return fresh

    def time_of(self, order: Order) -> int:
        """Return the time that a step carries."""
        return time_carried(order, self.states, self.opened.deadline_ns)


class RecoveryWorker:
    """Drives open chains while `is_leader` says so. On the event loop's thread."""

    def __init__(
        self,
        group: int,
        pages: Sequence[ReadPage],
        senders: Callable[[int], Send],
        *,
        is_leader: Callable[[], bool],
        clock_ns: Callable[[], int],
        grace_ns: int,
        circles: Circles | None = None,
        lacks_cut: Callable[[], bool] = lambda: False,
    ) -> None:
        """`pages` read one sort of what is open each; `senders` gives the way to a group, the own one included;
        `lacks_cut` tells whether accounts have moved, and this group is still to log that."""
        self._lacks_cut = lacks_cut
        self._group, self._pages, self._senders = group, pages, senders
        self._is_leader, self._clock_ns, self._grace_ns = is_leader, clock_ns, grace_ns
        self._circles = circles or Circles(clock_ns)
        self._circles.waited_for = self.waited_for
        self._outboxes: dict[int, Outbox] = {}
        self._tried, self._tried_before = set[int](), set[int]()
        """Groups for which there were orders since this scan began, and in the one before."""
        self._active: dict[bytes, _Drive] = {}
        self._moved = asyncio.Event()
        self._scanning: asyncio.Task[None] | None = None
        self.driven = 0
        """Chains driven as far as they would go, since the start."""
        self.waits_for: dict[bytes, frozenset[int]] = {}
        """By chain id: the groups that did not answer when it was driven last; at most `ACTIVE_CHAINS_MAX`."""
        self._short: dict[bytes, _Short] = {}
        """By chain id; at most `ACTIVE_CHAINS_MAX`."""

    def start(self) -> None:
        """Begin to scan."""
        self._scanning = asyncio.create_task(self._scan_for_ever(), name="courier")

    def stop(self) -> None:
        """Send nothing more; what is open is for the next leader."""
        if self._scanning is not None:
            self._scanning.cancel()
        for outbox in self._outboxes.values():
            outbox.close()

    def waited_for(self, chain_id: bytes) -> frozenset[int]:
        """Return the groups that did not answer when a chain was driven last."""
        return self.waits_for.get(chain_id, frozenset())

    async def scan(self) -> None:
        """Begin to drive everything that is open and has had its grace, page after page."""
        found = set[bytes]()
        self._tried, self._tried_before = set(), self._tried
        for read_page in self._pages:
            await self._scan_pages(read_page, found)
        for chain_id in [one for one in self.waits_for if one not in found]:
            del self.waits_for[chain_id]  # open no more: it waits for nobody
        for chain_id in [one for one in self._short if one not in found]:
            del self._short[chain_id]

    async def _scan_pages(self, read_page: ReadPage, found: set[bytes]) -> None:
        after = NONE_BEFORE
        while self._is_leader():
            page = await read_page(after, PAGE_CHAINS_MAX, self._silent)
            await self._begin(page)
            found.update(opened.logged.chain.chain_id for opened in page)
            if not page or not self._had_grace(page[-1]):
                return
            after = max(opened.position for opened in page)

    @property
    def _silent(self) -> set[int]:
        """The groups that do not answer, though they are tried: else what waits for one of them might never try it."""
        tried = self._tried | self._tried_before
        return {group for group, outbox in self._outboxes.items() if not outbox.answers and group in tried}

    def drive_now(self, chains: Iterable[OpenChain]) -> None:
        """Begin to drive chains that somebody waits for, however young they are, as far as there is room."""
        for opened in chains:
            chain_id = opened.logged.chain.chain_id
            if chain_id not in self._active and len(self._active) < ACTIVE_CHAINS_MAX and not self._pauses(chain_id):
                self._drive(opened)

    async def at_rest(self) -> None:
        """Wait until nothing is being driven."""
        while self._active:
            self._moved.clear()
            await self._moved.wait()

    async def _scan_for_ever(self) -> None:
        while True:
            await asyncio.sleep(SCAN_EVERY_S)
            try:
                await self.scan()
            except asyncio.CancelledError:
                raise
            except Exception:
                LOG.exception("a scan of the open chains failed; the next one follows")

    def _had_grace(self, opened: OpenChain) -> bool:
        return opened.logged.timestamp_ns + self._grace_ns <= self._clock_ns()

    async def _begin(self, page: Sequence[OpenChain]) -> None:
        for number, opened in enumerate(page):
            while len(self._active) >= ACTIVE_CHAINS_MAX:
                self._moved.clear()
                await self._moved.wait()
            chain_id = opened.logged.chain.chain_id
            if chain_id not in self._active and self._had_grace(opened) and not self._pauses(chain_id):
                self._drive(opened)
            if number % DRIVES_A_TURN_MAX == DRIVES_A_TURN_MAX - 1:
                await asyncio.sleep(0)

    def _pauses(self, chain_id: bytes) -> bool:
        """Whether a bucket was short for it just now: each try is a log record over there."""
        short = self._short.get(chain_id)
        return short is not None and self._clock_ns() < short.heard_ns + int(SHORT_AGAIN_S * _NS_PER_S)

    def _drive(self, opened: OpenChain) -> None:
        now_ns, ends = self._clock_ns(), self._circles.is_closed(opened.logged.chain.digest)
        drive = _Drive(opened, Facts(self._group, 0 < opened.deadline_ns <= now_ns, ends), self._group, now_ns)
        self._active[opened.logged.chain.chain_id] = drive
        asks = drive.asks_first()
        drive.unheard = {one.group for one in asks if self._outbox(one.group).answers}
        self._advance(drive, asks)

    def _advance(self, drive: _Drive, asks: Sequence[Order] = ()) -> None:
        orders = [*asks, *drive.new_orders()]
        drive.outstanding += len(orders)
        for order in orders:
            self._outbox(order.group).put(
                Errand(
                    order,
                    drive.time_of(order),
                    lambda errand, logged, hindrance: self._learned(drive, errand, logged, hindrance),
                    lambda errand: self._failed(drive, errand),
                )
            )
        self._end_if_idle(drive)

    def _learned(self, drive: _Drive, errand: Errand, logged: ChainState | None, hindrance: Hindrance | None) -> None:
        is_astray = logged is not None and is_followed(logged.chain, errand.order.chain)  # the group will never take it
        may_stay = hindrance is not None and (hindrance.short or self._lacks_cut())
        is_short = may_stay and self._stays_short(errand.order.chain.chain_id, drive)
        if is_short or (is_astray and drive.facts.overdue):
            drive.facts = drive.facts._replace(short=True)
        if hindrance is not None and hindrance.ahead is not None:
            self._circles.hear(errand.order.chain.digest, hindrance.ahead, self._clock_ns() - drive.begun_ns)
        drive.waits_for.discard(errand.order.group)
        if logged is not None and not is_astray:
            drive.states[errand.order.group] = logged
        self._go_on(drive, errand)

    def _go_on(self, drive: _Drive, errand: Errand) -> None:
        drive.outstanding -= 1
        drive.unheard.discard(errand.order.group)
        try:
            self._advance(drive)
        except Exception:  # one chain that cannot be driven must not hold up the others of its request
            LOG.exception("chain %s cannot be driven", drive.opened.logged.chain.chain_id.hex())
            self._end_if_idle(drive)

    def _stays_short(self, chain_id: bytes, drive: _Drive) -> bool:
        """Note that a bucket is short for a chain just now; return whether that ends it."""
        now_ns, known = self._clock_ns(), self._short.get(chain_id)
        since_ns = known.since_ns if known else now_ns
        if known is not None or len(self._short) < ACTIVE_CHAINS_MAX:
            self._short[chain_id] = _Short(since_ns, now_ns)
        return now_ns >= max(since_ns + int(SHORT_ENDS_AFTER_S * _NS_PER_S), drive.opened.deadline_ns)

    def _failed(self, drive: _Drive, errand: Errand) -> None:
        drive.waits_for.add(errand.order.group)
        self._go_on(drive, errand)

    def _end_if_idle(self, drive: _Drive) -> None:
        """Let go of a chain for which nothing is on its way: it has ended, or waits for a group, or a deadline."""
        chain_id = drive.opened.logged.chain.chain_id
        if drive.outstanding or self._active.get(chain_id) is not drive:
            return
        del self._active[chain_id]
        self.waits_for.pop(chain_id, None)
        if drive.waits_for and len(self.waits_for) < ACTIVE_CHAINS_MAX:
            self.waits_for[chain_id] = frozenset(drive.waits_for)
        self.driven += not drive.waits_for
        self._moved.set()

    def _outbox(self, group: int) -> Outbox:
        self._tried.add(group)
        if group not in self._outboxes:
            self._outboxes[group] = Outbox(group, self._senders(group))
        return self._outboxes[group]


# How long a recovery worker leaves open chains to the routers that drive them: longer than those take under load.
#
# A recovery worker that drives what a live router is driving doubles the work just where there is too much of it
# already: then chains take longer still, and more of them have had their grace. So each look notes the oldest chain
# that is still the routers'. If it is gone at the next look, it took so long, and the others may take twice that,
# within bounds.

TIMES: Final = 2
"""How much longer than the slowest chain of late another one may take before a recovery worker drives it."""
GRACES_MAX: Final = 2
"""The bound, in graces: a router that died under load keeps its chains open for no longer."""
STANDSTILL_NS: Final = 1_000_000_000
"""If the oldest chain that has had the least grace is open for so long still, nobody drives it."""
LOOKS_APART_NS_MAX: Final = 500_000_000
"""With more time between two looks, the first says nothing of when a chain ended: none was open, or another led."""
REMEMBERED_NS: Final = 5_000_000_000
"""For how long one slow chain makes a recovery worker more patient."""
POSITION: Final = 0
TIMESTAMP: Final = 1
"""Of an open chain, as a look sees it (`engine.storage.cross_group.open_transactions.ages_of`)."""


class GracePeriod:
    """The grace of one group's open chains. Used by one thread."""

    def __init__(self, grace_ns: int) -> None:
        """`grace_ns`: the least."""
        self._least_ns = grace_ns
        self._watched: tuple[int, int] | None = None
        self._oldest, self._oldest_since_ns = -1, 0
        self._slowest_ns, self._noted_ns, self._looked_ns = 0, 0, 0
        self.grace_ns = grace_ns
        """How old a chain must be to be driven."""

    def look(self, rows: Words, now_ns: int) -> None:
        """Take in what is open now: position and time of each chain, shape (n, 2), in any order."""
        if now_ns - self._looked_ns > LOOKS_APART_NS_MAX:
            self._watched = None
        self._looked_ns = now_ns
        if self._watched is not None and not (rows[:, POSITION] == self._watched[0]).any():
            self._took(now_ns - self._watched[1], now_ns)
        if now_ns - self._noted_ns > REMEMBERED_NS:
            self._slowest_ns = 0
        self.grace_ns = max(self._least_ns, min(TIMES * self._slowest_ns, GRACES_MAX * self._least_ns))
        if self._stands_still(rows, now_ns):
            self.grace_ns = self._least_ns
        self._watched = self._oldest_left(rows, now_ns)

    def _stands_still(self, rows: Words, now_ns: int) -> bool:
        """Whether the oldest of the chains that have had the least grace has been that for long."""
        overdue = rows[rows[:, TIMESTAMP].astype(np.int64) <= now_ns - self._least_ns]
        oldest = int(overdue[:, POSITION].min()) if len(overdue) else -1
        if oldest != self._oldest:
            self._oldest, self._oldest_since_ns = oldest, now_ns
        return oldest >= 0 and now_ns - self._oldest_since_ns >= STANDSTILL_NS

    def _took(self, age_ns: int, now_ns: int) -> None:
        if age_ns >= self._slowest_ns or now_ns - self._noted_ns > REMEMBERED_NS:
            self._slowest_ns, self._noted_ns = age_ns, now_ns

    def _oldest_left(self, rows: Words, now_ns: int) -> tuple[int, int] | None:
        """Return position and time of the oldest chain that is not for the recovery worker yet."""
        left = rows[rows[:, TIMESTAMP].astype(np.int64) > now_ns - self.grace_ns]
        if not len(left):
            return None
        oldest = left[left[:, POSITION].argmin()]
        return int(oldest[POSITION]), int(oldest[TIMESTAMP])


# What a recovery worker scans: pages of what is open in its group, read on the apply thread.

JOB_CHAINS_MAX: Final = 64
"""Chains read by one job of the apply thread, which has records to apply in between."""
HOLDS_EVERY_S: Final = 0.5
"""Between two looks through all reservations: there may be many, and their deadlines are in seconds."""
_NOTHING: Final[OpenAt] = np.empty((0, OPEN_AT_WORDS), np.int64)


class OpenPages:
    """Readers of the chains that wait for their coordinators, and of holds that are past their deadline.

    Each scan looks once where all of it is, and page by page what it is."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._grace = GracePeriod(replica.place.config.limits.courier_grace_ms * MILLISECOND_NS)
        self._holds_again_ns = 0
        self._waiting = self._overdue = _NOTHING

    async def chains(self, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        """Read up to `count` chains that have had their grace, behind a position."""
        if after == NONE_BEFORE:
            is_any = self._replica.machine.book.open_chain_count
            self._waiting = _probing(await self._replica.applier.run(self._look), silent) if is_any else _NOTHING
        return await self._page(self._waiting, after, count, silent)

    async def overdue_holds(self, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        """Read the chains of up to `count` overdue holds behind a position."""
        if after == NONE_BEFORE:
            now_ns, machine, self._overdue = self._replica.now_ns(), self._replica.machine, _NOTHING
            if now_ns >= self._holds_again_ns and machine.book.open_reservation_count:
                self._holds_again_ns = now_ns + int(HOLDS_EVERY_S * 1000) * MILLISECOND_NS
                self._overdue = _probing(await self._replica.applier.run(lambda: machine.overdue(now_ns)), silent)
        return await self._page(self._overdue, after, count, silent)

    def _look(self) -> OpenAt:
        """Find only chains that have had their grace: with routers at work, nearly all are younger."""
        machine, now_ns = self._replica.machine, self._replica.now_ns()
        self._grace.look(machine.open_ages(), now_ns)
        return machine.waiting(now_ns - self._grace.grace_ns)

    async def _page(self, opened: OpenAt, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        left = opened[np.searchsorted(opened[:, OPEN_POSITION], after, "right") :]
        if after != NONE_BEFORE and silent:
            left = left[~np.isin(left[:, DECIDER], list(silent))]
        found: list[Found] = []
        while len(found) < count and len(left):
            part, left = np.split(left, [min(JOB_CHAINS_MAX, count - len(found))])
            found += await self._replica.applier.run(partial(self._replica.machine.told, part))
        return [OpenChain(one.position, one.deadline_ns, one.logged) for one in found]


def _probing(opened: OpenAt, silent: Set[int]) -> OpenAt:
    """Leave out what groups decide that do not answer, but for a few of each: those show when it does. There may be a
    hundred thousand, which nobody can end."""
    for group in silent:
        opened = np.delete(opened, np.flatnonzero(opened[:, DECIDER] == group)[PROBE_ORDERS_MAX:], axis=0)
    return opened


def pages_of(replica: Replica) -> tuple[ReadPage, ReadPage]:
    """Return the readers of a replica."""
    pages = OpenPages(replica)
    return pages.chains, pages.overdue_holds
