"""The recovery worker, with which each leader finishes the open cross-group transactions in its own log.

The worker scans the transactions that its group has prepared, oldest first and one page at a time. The pure driver that
routers use chooses the steps: prepare the missing participants, decide, and deliver the decision. Each transaction
first gets a grace period, because a live router is faster. Between scans the worker remembers only unresponsive groups
and underfunded buckets, because open transactions are in the log and every step is idempotent.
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
"""Interval between scans of the open transactions."""
PAGE_CHAINS_MAX: Final = 512
"""Maximum number of transactions read per page."""
ACTIVE_CHAINS_MAX: Final = 4096
"""Maximum number of transactions that are recovered concurrently."""
DRIVES_A_TURN_MAX: Final = 64
"""Number of transactions examined before the worker yields to the event loop."""
SHORT_AGAIN_S: Final = 0.5
"""Delay before retrying a transaction for which a split account's bucket was underfunded."""
SHORT_ENDS_AFTER_S: Final = 5.0
"""How long a bucket may stay underfunded for a transaction before the worker aborts the transaction.

The time counts from when the worker first saw the shortfall. The worker also waits for the transaction's own deadline,
because routers may be funding the bucket from slow groups.

The same limit applies to an in-doubt transaction that keeps this group from logging a cutover. This group accepts no
step that involves the new group until then, and the transaction may be waiting for exactly such a step.
"""
NONE_BEFORE: Final = -1
_NS_PER_S: Final = 1_000_000_000

_Key = tuple[Step, int, bytes, int]


class OpenChain(NamedTuple):
    """A cross-group transaction that awaits its coordinator's decision, or that has an overdue reservation."""

    position: int
    """The transaction's journal position, which also serves as the paging cursor."""
    deadline_ns: int
    """In state RESERVED, the time after which this group may request an abort (0 means never).

    In state HELD, the reservation's deadline.
    """
    logged: ChainState
    """The transaction's state as this group has logged it."""


ReadPage = Callable[[int, int, Set[int]], Awaitable[Sequence[OpenChain]]]
"""Reads a page of open transactions after a journal position, in position order, from this replica's applied state.

The arguments are the position, the page size and the unresponsive groups. The page may include only a few of the
transactions that those groups coordinate.
"""


class _Short(NamedTuple):
    """The first and the latest time, in ns, at which a bucket was underfunded for a transaction."""

    since_ns: int
    heard_ns: int


class _Drive:
    """One attempt to finish a transaction: the known state of each group and the commands sent so far.

    Each command is sent once per attempt. The next scan may send it again.
    """

    __slots__ = ("begun_ns", "facts", "opened", "outstanding", "sent", "states", "unheard", "waits_for")

    def __init__(self, opened: OpenChain, facts: Facts, group: int, begun_ns: int) -> None:
        self.opened, self.facts, self.begun_ns = opened, facts, begun_ns
        self.states: dict[int, ChainState] = {group: opened.logged}
        self.sent: set[_Key] = set()
        self.outstanding = 0
        self.waits_for: set[int] = set()
        self.unheard: set[int] = set()
        """Groups whose status query must be answered or fail before any other command is sent."""

    def asks_first(self) -> list[Order]:
        """Return the status queries to send before aborting an overdue transaction.

        If all participants have prepared, the transaction is decided normally instead.
        """
        logged = self.opened.logged
        others = logged.chain.others if self.facts.overdue and logged.state is State.RESERVED else ()
        return [Order(Step.ASK, group, logged.chain) for group in others if group not in self.states]

    def new_orders(self) -> list[Order]:
        """Return the driver's next commands that this attempt has not sent yet, and mark them as sent."""
        fresh = []
        for command in () if self.unheard else next_steps(self.opened.logged.chain, self.states, self.facts):
            key = (command.step, command.group, command.chain.digest, command.leg)
            if key not in self.sent:
                self.sent.add(key)
                fresh.append(command)
        return fresh

    def time_of(self, order: Order) -> int:
        """Return the timestamp to send with a command."""
        return time_carried(order, self.states, self.opened.deadline_ns)


class RecoveryWorker:
    """Finishes open cross-group transactions while this replica is the leader. Use it only on the event loop."""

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
        """Set up the worker for `group`.

        Each of `pages` reads one kind of open transaction. `senders` returns the send function for a group, including
        this one. `is_missing_cutover` reports whether accounts have moved in a cutover that this group has not logged
        yet.
        """
        self._lacks_cut = lacks_cut
        self._group, self._pages, self._senders = group, pages, senders
        self._is_leader, self._clock_ns, self._grace_ns = is_leader, clock_ns, grace_ns
        self._circles = circles or Circles(clock_ns)
        self._circles.waited_for = self.waited_for
        self._outboxes: dict[int, Outbox] = {}
        self._tried, self._tried_before = set[int](), set[int]()
        """The groups that were sent commands during the current scan and during the previous scan."""
        self._active: dict[bytes, _Drive] = {}
        self._moved = asyncio.Event()
        self._scanning: asyncio.Task[None] | None = None
        self.driven = 0
        """Number of recovery attempts since startup in which every contacted group responded."""
        self.waits_for: dict[bytes, frozenset[int]] = {}
        """The groups that did not respond in the last attempt, by transaction id.

        Holds at most `ACTIVE_TRANSACTIONS_MAX` entries.
        """
        self._short: dict[bytes, _Short] = {}
        """Bucket shortfalls by transaction id. Holds at most `ACTIVE_TRANSACTIONS_MAX` entries."""

    def start(self) -> None:
        """Start the periodic scan."""
        self._scanning = asyncio.create_task(self._scan_for_ever(), name="courier")

    def stop(self) -> None:
        """Stop scanning and sending. The next leader finishes the transactions that remain open."""
        if self._scanning is not None:
            self._scanning.cancel()
        for outbox in self._outboxes.values():
            outbox.close()

    def waited_for(self, chain_id: bytes) -> frozenset[int]:
        """Return the groups that did not respond during the last attempt to finish a transaction."""
        return self.waits_for.get(chain_id, frozenset())

    async def scan(self) -> None:
        """Start recovery of every open transaction whose grace period has passed."""
        open_ids = set[bytes]()
        self._tried, self._tried_before = set(), self._tried
        for read_page in self._pages:
            await self._scan_pages(read_page, open_ids)
        for chain_id in [tracked_id for tracked_id in self.waits_for if tracked_id not in open_ids]:
            del self.waits_for[chain_id]  # the transaction has finished
        for chain_id in [tracked_id for tracked_id in self._short if tracked_id not in open_ids]:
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
        """The groups that were contacted recently and did not respond.

        Older failures do not count, because a group that is skipped forever would never be seen to recover.
        """
        tried = self._tried | self._tried_before
        return {group for group, outbox in self._outboxes.items() if not outbox.answers and group in tried}

    def drive_now(self, chains: Iterable[OpenChain]) -> None:
        """Start recovery of transactions that a request is waiting for, ignoring the grace period, as capacity
        allows.
        """
        for transaction in chains:
            chain_id = transaction.logged.chain.chain_id
            if chain_id not in self._active and len(self._active) < ACTIVE_CHAINS_MAX and not self._pauses(chain_id):
                self._drive(transaction)

    async def at_rest(self) -> None:
        """Wait until no recovery attempt is in progress."""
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
                LOG.exception("the scan of open cross-group transactions failed and will be repeated")

    def _had_grace(self, opened: OpenChain) -> bool:
        return opened.logged.timestamp_ns + self._grace_ns <= self._clock_ns()

    async def _begin(self, page: Sequence[OpenChain]) -> None:
        for number, transaction in enumerate(page):
            while len(self._active) >= ACTIVE_CHAINS_MAX:
                self._moved.clear()
                await self._moved.wait()
            chain_id = transaction.logged.chain.chain_id
            if chain_id not in self._active and self._had_grace(transaction) and not self._pauses(chain_id):
                self._drive(transaction)
            if number % DRIVES_A_TURN_MAX == DRIVES_A_TURN_MAX - 1:
                await asyncio.sleep(0)

    def _pauses(self, chain_id: bytes) -> bool:
        """Return whether a transaction recently hit an underfunded bucket.

        Retries are delayed because each one costs the other group a log record.
        """
        shortfall = self._short.get(chain_id)
        return shortfall is not None and self._clock_ns() < shortfall.heard_ns + int(SHORT_AGAIN_S * _NS_PER_S)

    def _drive(self, opened: OpenChain) -> None:
        now_ns, is_deadlocked = self._clock_ns(), self._circles.is_closed(opened.logged.chain.digest)
        attempt = _Drive(
            opened, Facts(self._group, 0 < opened.deadline_ns <= now_ns, is_deadlocked), self._group, now_ns
        )
        self._active[opened.logged.chain.chain_id] = attempt
        queries = attempt.asks_first()
        attempt.unheard = {query.group for query in queries if self._outbox(query.group).answers}
        self._advance(attempt, queries)

    def _advance(self, drive: _Drive, asks: Sequence[Order] = ()) -> None:
        commands = [*asks, *drive.new_orders()]
        drive.outstanding += len(commands)
        for command in commands:
            self._outbox(command.group).put(
                Errand(
                    command,
                    drive.time_of(command),
                    lambda pending, logged, blocker: self._learned(drive, pending, logged, blocker),
                    lambda pending: self._failed(drive, pending),
                )
            )
        self._end_if_idle(drive)

    def _learned(self, drive: _Drive, errand: Errand, logged: ChainState | None, hindrance: Hindrance | None) -> None:
        # The group returned the original transfer's transaction, which has a different plan. It will never accept this
        # one.
        has_plan_mismatch = logged is not None and is_followed(logged.chain, errand.order.chain)
        may_stay_blocked = hindrance is not None and (hindrance.short or self._lacks_cut())
        must_abort = may_stay_blocked and self._stays_short(errand.order.chain.chain_id, drive)
        if must_abort or (has_plan_mismatch and drive.facts.overdue):
            drive.facts = drive.facts._replace(short=True)
        if hindrance is not None and hindrance.ahead is not None:
            self._circles.hear(errand.order.chain.digest, hindrance.ahead, self._clock_ns() - drive.begun_ns)
        drive.waits_for.discard(errand.order.group)
        if logged is not None and not has_plan_mismatch:
            drive.states[errand.order.group] = logged
        self._go_on(drive, errand)

    def _go_on(self, drive: _Drive, errand: Errand) -> None:
        drive.outstanding -= 1
        drive.unheard.discard(errand.order.group)
        try:
            self._advance(drive)
        except Exception:  # one failing transaction must not block the others in the same request
            LOG.exception("recovery of cross-group transaction %s failed", drive.opened.logged.chain.chain_id.hex())
            self._end_if_idle(drive)

    def _stays_short(self, chain_id: bytes, drive: _Drive) -> bool:
        """Record that a bucket is underfunded for a transaction, and return whether the transaction must now be
        aborted.
        """
        now_ns, shortfall = self._clock_ns(), self._short.get(chain_id)
        since_ns = shortfall.since_ns if shortfall else now_ns
        if shortfall is not None or len(self._short) < ACTIVE_CHAINS_MAX:
            self._short[chain_id] = _Short(since_ns, now_ns)
        return now_ns >= max(since_ns + int(SHORT_ENDS_AFTER_S * _NS_PER_S), drive.opened.deadline_ns)

    def _failed(self, drive: _Drive, errand: Errand) -> None:
        drive.waits_for.add(errand.order.group)
        self._go_on(drive, errand)

    def _end_if_idle(self, drive: _Drive) -> None:
        """End a recovery attempt that has no commands in flight.

        The transaction has finished, or is waiting for a group or a deadline.
        """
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


# The grace period: how long the recovery worker leaves an open transaction to its router.
#
# Recovering a transaction that a live router is still driving doubles the work, typically under overload. Transactions
# then take even longer, and more of them exceed the grace period. Each scan therefore notes the oldest transaction that
# is still within its grace period. If that transaction has finished by the next scan, the grace period becomes twice
# its duration, within bounds.

TIMES: Final = 2
"""The grace period as a multiple of the duration of the slowest recent transaction."""
GRACES_MAX: Final = 2
"""Longest grace period, as a multiple of the configured one.

It bounds the recovery delay after a router crashes under load.
"""
STANDSTILL_NS: Final = 1_000_000_000
"""How long the oldest transaction may stay open past the minimum grace period before it is presumed abandoned."""
LOOKS_APART_NS_MAX: Final = 500_000_000
"""Longest gap between two scans that still gives a usable duration.

A longer gap means that nothing was open or that another replica was the leader.
"""
REMEMBERED_NS: Final = 5_000_000_000
"""How long one slow transaction keeps the grace period extended."""
POSITION: Final = 0
TIMESTAMP: Final = 1
"""Column of the timestamp in the array from `engine.storage.cross_group.open_transactions.ages_of`."""


class GracePeriod:
    """Adapts a group's recovery grace period to how long routers currently need. Use it from one thread only."""

    def __init__(self, grace_ns: int) -> None:
        """Start at `grace_ns`, which is also the minimum grace period."""
        self._least_ns = grace_ns
        self._watched: tuple[int, int] | None = None
        self._oldest, self._oldest_since_ns = -1, 0
        self._slowest_ns, self._noted_ns, self._looked_ns = 0, 0, 0
        self.grace_ns = grace_ns
        """The age that a transaction must reach before the recovery worker takes it over."""

    def look(self, rows: Words, now_ns: int) -> None:
        """Update the grace period from the position and timestamp of each open transaction, shape (n, 2), in
        any order.
        """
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
        """Return whether the same transaction has been the oldest one past the minimum grace period for `STALL_NS`."""
        overdue = rows[rows[:, TIMESTAMP].astype(np.int64) <= now_ns - self._least_ns]
        oldest = int(overdue[:, POSITION].min()) if len(overdue) else -1
        if oldest != self._oldest:
            self._oldest, self._oldest_since_ns = oldest, now_ns
        return oldest >= 0 and now_ns - self._oldest_since_ns >= STANDSTILL_NS

    def _took(self, age_ns: int, now_ns: int) -> None:
        if age_ns >= self._slowest_ns or now_ns - self._noted_ns > REMEMBERED_NS:
            self._slowest_ns, self._noted_ns = age_ns, now_ns

    def _oldest_left(self, rows: Words, now_ns: int) -> tuple[int, int] | None:
        """Return the position and timestamp of the oldest transaction that is still within its grace period."""
        within_grace = rows[rows[:, TIMESTAMP].astype(np.int64) > now_ns - self.grace_ns]
        if not len(within_grace):
            return None
        oldest = within_grace[within_grace[:, POSITION].argmin()]
        return int(oldest[POSITION]), int(oldest[TIMESTAMP])


# Paged reads of the group's open transactions, which run on the apply thread.

JOB_CHAINS_MAX: Final = 64
"""Maximum number of transactions read per apply-thread job, so that records can be applied between jobs."""
HOLDS_EVERY_S: Final = 0.5
"""Interval between scans for overdue reservations.

It is long because there may be many reservations, and their timeouts are whole seconds.
"""
_NOTHING: Final[OpenAt] = np.empty((0, OPEN_AT_WORDS), np.int64)


class OpenPages:
    """Reads pages of transactions that await their coordinator, and of reservations that are past their deadline.

    The first page of a scan lists the positions of all candidates. Each page then loads the details of its own entries.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._grace = GracePeriod(replica.place.config.limits.courier_grace_ms * MILLISECOND_NS)
        self._holds_again_ns = 0
        self._waiting = self._overdue = _NOTHING

    async def chains(self, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        """Read up to `count` transactions past their grace period, starting after the position `after`."""
        if after == NONE_BEFORE:
            is_any = self._replica.machine.book.open_chain_count
            self._waiting = _probing(await self._replica.applier.run(self._look), silent) if is_any else _NOTHING
        return await self._page(self._waiting, after, count, silent)

    async def overdue_holds(self, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        """Read the transactions of up to `count` overdue reservations, starting after the position `after`."""
        if after == NONE_BEFORE:
            now_ns, machine, self._overdue = self._replica.now_ns(), self._replica.machine, _NOTHING
            if now_ns >= self._holds_again_ns and machine.book.open_reservation_count:
                self._holds_again_ns = now_ns + int(HOLDS_EVERY_S * 1000) * MILLISECOND_NS
                self._overdue = _probing(await self._replica.applier.run(lambda: machine.overdue(now_ns)), silent)
        return await self._page(self._overdue, after, count, silent)

    def _look(self) -> OpenAt:
        """List the open transactions that are past their grace period.

        While routers are healthy, nearly all are younger.
        """
        machine, now_ns = self._replica.machine, self._replica.now_ns()
        self._grace.look(machine.open_ages(), now_ns)
        return machine.waiting(now_ns - self._grace.grace_ns)

    async def _page(self, opened: OpenAt, after: int, count: int, silent: Set[int]) -> Sequence[OpenChain]:
        remaining = opened[np.searchsorted(opened[:, OPEN_POSITION], after, "right") :]
        if after != NONE_BEFORE and silent:
            remaining = remaining[~np.isin(remaining[:, DECIDER], list(silent))]
        transactions: list[Found] = []
        while len(transactions) < count and len(remaining):
            part, remaining = np.split(remaining, [min(JOB_CHAINS_MAX, count - len(transactions))])
            transactions += await self._replica.applier.run(partial(self._replica.machine.told, part))
        return [
            OpenChain(transaction.position, transaction.deadline_ns, transaction.logged) for transaction in transactions
        ]


def _probing(opened: OpenAt, silent: Set[int]) -> OpenAt:
    """Keep only a few transactions per unresponsive coordinator, as probes that detect its return.

    There may be a hundred thousand such transactions, and none can finish until the coordinator responds.
    """
    for group in silent:
        opened = np.delete(opened, np.flatnonzero(opened[:, DECIDER] == group)[PROBE_ORDERS_MAX:], axis=0)
    return opened


def pages_of(replica: Replica) -> tuple[ReadPage, ReadPage]:
    """Return a replica's page readers for open transactions and for overdue reservations."""
    pages = OpenPages(replica)
    return pages.chains, pages.overdue_holds
