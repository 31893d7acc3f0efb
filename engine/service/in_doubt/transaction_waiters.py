"""Lets reads and transfers wait until the cross-group transactions that they depend on have finished in this group.

A waiter names only the transactions that were open on its accounts when it arrived
(`open_queries.find_transactions_on`), so later transactions cannot delay it. One job checks all waiters after
a log record arrives, because only a record can finish a transaction.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.host.eager_tasks import enter_task
from engine.pacing.waits import RoundTime, time_to_answer_s
from engine.rpc.faults import CallFailed, deadline_passed
from engine.rpc.groups.outages import OutageDetector
from engine.service.applying.applier import Applier
from engine.service.applying.fetching import run_on_readable
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import OpenReferences, OpenTransaction

# Backoff for handing awaited transactions to the recovery worker instead of leaving them to their router.
#
# Early recovery doubles a transaction's cost, typically under overload, which makes more transactions slow. The delay
# before the next attempt therefore grows with the transaction's age.

FIRST_RECOVERY_AGE_NS: Final = 100_000_000
"""Age at which an open transaction that a request is waiting for is first handed to the recovery worker.

It is handed over again whenever its age has doubled.
"""
RECOVERY_DELAY_ROUNDS: Final = 7
"""A loaded leader adds this many rounds to that age, because the router is probably still at work."""
RECOVERY_INTERVAL_NS_MIN: Final = 50_000_000
"""Minimum interval between recovery attempts for one awaited transaction."""


class RecoveryBackoff:
    """Schedules recovery attempts, with exponential backoff, for the transactions that requests are waiting for."""

    def __init__(self) -> None:
        self._schedule: dict[int, tuple[int, int]] = {}
        """For each awaited transaction, when the wait began and when its next recovery attempt is due, keyed by journal
        position.

        Overdue reservations use negative keys.
        """

    def select_due(self, waited_for: OpenReferences, now_ns: int, delay_ns: int = 0) -> OpenReferences:
        """Select the awaited transactions that need recovery now: slow transactions and overdue reservations.

        `waited_for` and the result have one row per transaction, shape (n, 4). `delay_ns` postpones the first attempt.
        """
        previous_schedule, self._schedule, due_indexes = self._schedule, {}, list[int]()
        for index, (row, position, _, reserved_ns) in enumerate(waited_for.tolist()):
            key = position if row >= 0 else -1 - position
            if key in self._schedule:
                continue  # another waiter listed the same transaction
            since_ns, next_ns = previous_schedule.get(key) or (
                (reserved_ns, reserved_ns + FIRST_RECOVERY_AGE_NS) if row >= 0 else (now_ns, now_ns)
            )
            if next_ns <= now_ns and (row < 0 or since_ns + FIRST_RECOVERY_AGE_NS + delay_ns <= now_ns):
                due_indexes.append(index)
                next_ns = now_ns + max(now_ns - since_ns, RECOVERY_INTERVAL_NS_MIN)
            self._schedule[key] = since_ns, next_ns
        return waited_for[due_indexes]


PROMPT_CHECKS_MAX: Final = 4
POLL_INTERVAL_S: Final = 0.002
"""The shortest interval between checks, after `PROMPT_CHECKS_MAX` consecutive checks have ended no wait."""
INLINE_TRANSACTIONS_MAX: Final = 4096
"""The most awaited transactions that one check examines on the event loop."""
RECOVERY_CHECK_INTERVAL_S: Final = 0.05
"""Interval between checks of which awaited transactions are due for recovery."""
RECOVERIES_PER_CHECK_MAX: Final = 32
"""Maximum number of awaited transactions that one check hands to the recovery worker.

Larger numbers come from big batches, which their routers finish sooner.
"""
STUCK_AGE_NS: Final = 3_000_000_000
"""During an outage, an open transaction of this age is assumed to have a participant that is down."""


_STILL_OPEN_MESSAGE: Final = (
    "this request depends on an open cross-group transfer, and {} not reported its outcome; retry later, "
    "or use a stale read"
)


class _WaitingRequest:
    """A request that waits for cross-group transactions: those that are still open, and the future that wakes the
    request.
    """

    __slots__ = ("done", "transactions")

    def __init__(self, chains: OpenReferences) -> None:
        self.transactions = chains
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class TransactionWaiter:
    """Waits for cross-group transactions to finish in this group. Use it only on the event loop."""

    def __init__(
        self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int], round_time: RoundTime
    ) -> None:
        """Start with no waiters. `now_ns` returns the group's time, and `round_time` is `Turns.round_time`."""
        self._machine, self._applier, self._now_ns, self._round_time = machine, applier, now_ns, round_time
        self._backoff = RecoveryBackoff()
        self.drive: Callable[[list[OpenTransaction]], None] = lambda _: None
        """Callback that starts recovery of awaited transactions.

        It may be called repeatedly for the same transaction.
        """
        self.list_outages: Callable[[], list[OutageDetector]] = list
        """Returns the detectors of the other groups that are down."""
        self.on_next_wait: dict[Callable[[], None], None] = {}
        """Callbacks that are called and removed when the next wait starts."""
        self._drive_at_s = 0.0
        self._needs_check = applier.record_arrived
        self._waiting: list[_WaitingRequest] = []
        self._poll_task: asyncio.Task[None] | None = None

    async def wait_until_finished(self, chains: OpenReferences, deadline_s: float) -> OpenReferences:
        """Wait until the given transactions have finished or `deadline_s` (event loop time) passes. Return those still
        open.

        `chains` has shape (n, 4), as returned by `open_queries.find_transactions_on` and `find_overdue_on`.
        """
        if not len(chains):
            return chains
        await enter_task()
        while self.on_next_wait:
            self.on_next_wait.popitem()[0]()
        request = _WaitingRequest(chains)
        self._waiting.append(request)
        self._needs_check.set()
        if self._poll_task is None or self._poll_task.done():
            self._poll_task = asyncio.create_task(self._poll(), name="chains that are waited for")
        try:
            async with asyncio.timeout_at(deadline_s):
                await request.done
        except TimeoutError:
            pass
        finally:
            self._waiting.remove(request)
        return request.transactions

    async def require_finished(self, chains: OpenReferences, deadline_s: float) -> None:
        """Wait until the given transactions have finished.

        Shortly before the deadline, raise `CallFailed` naming the groups that have not reported an outcome. If such a
        group is down, the rules of `engine.rpc.groups.outages` apply.
        """
        now_s = asyncio.get_running_loop().time()
        with self._admit(chains, deadline_s):
            still_open = await self.wait_until_finished(chains, now_s + time_to_answer_s(deadline_s - now_s))
        if len(still_open):
            groups = sorted(set(still_open[:, 2].tolist()))
            names = f"group {groups[0]} has" if len(groups) == 1 else f"groups {', '.join(map(str, groups))} have"
            raise CallFailed(deadline_passed(_STILL_OPEN_MESSAGE.format(names))._replace(group=groups[0]))

    async def recover_now(self, chains: OpenReferences) -> None:
        """Hand the oldest of some awaited transactions to the recovery worker, however young they are."""
        check = partial(self._check_open, chains)
        _, transactions = await run_on_readable(self._applier, self._machine, check, chains)
        self.drive(transactions)

    def find_outage(self, chains: OpenReferences) -> OutageDetector | None:
        """Return the detector of a group that is down and that one of the transactions needs, or None."""
        if not (outages := self.list_outages()):
            return None
        awaited = [outage for outage in outages if outage.group in chains[:, 2]]
        if not awaited and not ((chains[:, 0] >= 0) & (chains[:, 3] < self._now_ns() - STUCK_AGE_NS)).any():
            return None
        return (awaited or outages)[0]

    def _admit(self, chains: OpenReferences, deadline_s: float) -> AbstractContextManager[None]:
        """Count a request as waiting for a group that is down, if its transactions need such a group."""
        if (outage := self.find_outage(chains)) is None:
            return nullcontext()
        message = _STILL_OPEN_MESSAGE.format(f"group {outage.group} has")
        return outage.admit(deadline_s, outage.build_fault()._replace(message=message))

    async def _poll(self) -> None:
        """Poll while any request is waiting. An error during a poll fails all of its waiters."""
        loop, fruitless_checks = asyncio.get_running_loop(), 0
        while requests := [waiter for waiter in self._waiting if not waiter.done.done()]:
            self._needs_check.clear()
            try:
                await self._poll_once(requests)
            except Exception as error:
                for waiter in requests:
                    if not waiter.done.done():
                        waiter.done.set_exception(error)
            if all(waiter.done.done() for waiter in requests):
                fruitless_checks = 0
                continue
            fruitless_checks = 0 if any(waiter.done.done() for waiter in requests) else fruitless_checks + 1
            if fruitless_checks >= PROMPT_CHECKS_MAX:
                await asyncio.sleep(POLL_INTERVAL_S)
            timer = loop.call_at(self._drive_at_s + POLL_INTERVAL_S, self._needs_check.set)
            await self._needs_check.wait()
            timer.cancel()

    async def _poll_once(self, waiters: list[_WaitingRequest]) -> None:
        awaited_transactions, now_s = (
            np.concatenate([waiter.transactions for waiter in waiters]),
            asyncio.get_running_loop().time(),
        )
        due_transactions = awaited_transactions[:0]
        if now_s >= self._drive_at_s:
            self._drive_at_s = now_s + RECOVERY_CHECK_INTERVAL_S
            delay_ns = int(RECOVERY_DELAY_ROUNDS * self._round_time.usual_s * 1e9)
            due_transactions = self._backoff.select_due(awaited_transactions, self._now_ns(), delay_ns)
        check = partial(self._check_open, awaited_transactions)
        open_mask, transactions_to_recover = await (
            run_on_readable(self._applier, self._machine, check, due_transactions)
            if len(due_transactions) or len(awaited_transactions) > INLINE_TRANSACTIONS_MAX
            else self._applier.run(partial(check, due_transactions), is_short=True)
        )
        end = 0
        for waiter in waiters:
            start, end = end, end + len(waiter.transactions)
            waiter.transactions = waiter.transactions[open_mask[start:end]]
            if not len(waiter.transactions) and not waiter.done.done():
                waiter.done.set_result(None)
        if transactions_to_recover:
            self.drive(transactions_to_recover)

    def _check_open(
        self, chains: OpenReferences, due_references: OpenReferences
    ) -> tuple[npt.NDArray[np.bool_], list[OpenTransaction]]:
        """Return a mask of the transactions that are still open, and load `due_references` for recovery.

        Runs on the apply thread.
        """
        return self._machine.open_queries.check_still_open(chains), self._machine.open_queries.describe_oldest_open(
            due_references, RECOVERIES_PER_CHECK_MAX
        ) if len(due_references) else []
