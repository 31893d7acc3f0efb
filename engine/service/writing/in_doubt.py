"""Handles in-doubt transfers and steps: those that exceed a limit only because of money that another group may release.

The result is known after the account's cross-group transactions finish, usually within milliseconds. Until then no
outcome is recorded and the ids stay unused, so a caller never gets a refusal that could turn out to be false. At the
deadline, the fault names the group that is being waited for. Later rows of the same call that depend on an in-doubt row
wait too, and are logged again after it (`engine.core.kernel.in_doubt`).

Steps are retried by their sender, because other groups may be involved. To avoid logging every retry, the leader
remembers which transactions a step waits for and repeats its response while they are open.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import chain_starts
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses, blank_step_responses
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import Kind, Words, extract_kinds
from engine.replication.interface import NEVER_HEARD_S, LogStatus
from engine.rpc.batch import SHARED_BATCH_GRACE_S, SHARED_BATCH_WAIT_S
from engine.rpc.faults import CallFailed, Fault, Reason, unavailable
from engine.service.writing.applier import Applier
from engine.service.writing.batcher import Batcher
from engine.service.writing.submission import Submission
from engine.service.writing.transaction_waiters import TransactionWaiter
from engine.storage.cross_group.open_transactions import OpenReferences
from engine.storage.state_machine import StateMachine

PARTIAL_PROGRESS_RETRY_S: Final = 0.01
"""How long to wait for all blocking transactions before retrying because some of them have finished."""
RETRY_DELAY_S_MIN: Final = 0.5
"""Minimum wait before in-doubt transfers are retried even though no blocker has finished.

The total wait doubles with each retry.
"""
DUE_SOON_NS: Final = 1_000_000_000
"""Margin within which a reservation's deadline may have passed by the time of the next record."""
CACHED_STEPS_MAX: Final = 1 << 14
"""Maximum number of cached in-doubt steps. On overflow the cache is cleared."""
CACHE_TTL_S_MIN: Final = 0.05
"""Minimum time for which an in-doubt response is cached.

The step is then validated again, because money may have arrived from elsewhere. The total wait doubles each time.
"""
CACHE_TTL_S_MAX: Final = 3.0
"""Maximum time for which an in-doubt response is cached."""
_CREDIT_SIDE_OUTCOMES: Final = (
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.CREDIT_ACCOUNT_OVERFLOW,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
)
_BALANCE_LIMIT_OUTCOMES: Final = (Outcome.CREDIT_LIMIT_EXCEEDED, Outcome.INSUFFICIENT_FUNDS)


class InDoubtResolver:
    """Waits for and resubmits in-doubt transfers on a group's leader. Use it only on the event loop."""

    def __init__(
        self,
        machine: StateMachine,
        applier: Applier,
        batcher: Batcher,
        ended: TransactionWaiter,
        now_ns: Callable[[], int],
    ) -> None:
        """Set up the resolver. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._batcher, self._waiter = machine, applier, batcher, ended
        self._now_ns = now_ns

    def needs_ordered_record(self, status: Callable[[], LogStatus], steps_in_flight: bool) -> bool:
        """Return whether the next record must keep each call's rows in order.

        It must if one of its rows could be in doubt and every replica is known to support ordered records.
        `steps_in_flight` means that some steps are proposed but not yet applied.
        """
        book = self._machine.book
        if book.settings is None or all(slot_range.group == book.group for slot_range in book.settings.slots):
            return False
        log = status()
        if any(peer.is_older_release or peer.since_contact_s >= NEVER_HEARD_S for peer in log.peers):
            return False
        is_behind = self._machine.head.term != log.term  # an earlier leader's steps may be unapplied
        soon_ns = max(self._now_ns(), book.last_timestamp_ns) + DUE_SOON_NS
        return (
            steps_in_flight
            or is_behind
            or book.open_transaction_count > 0
            or book.has_overdue_remote_reservation(soon_ns)
        )

    async def resolve(self, submission: Submission, words: Words, deadline_s: float) -> None:
        """Retry the in-doubt rows of `submission` until each has an outcome, or give them a fault at the deadline.

        `words` holds all of the submission's rows, shape (n, 16). A shared batch gets its faults early so that other
        callers are not delayed, and the affected callers retry.
        """
        rows, since_s = _find_in_doubt_rows(submission), asyncio.get_running_loop().time()
        if submission.caller.is_shared:
            deadline_s = min(
                deadline_s, since_s + (SHARED_BATCH_GRACE_S if len(rows) < len(words) else SHARED_BATCH_WAIT_S)
            )
        while len(rows):
            accounts = _limited_accounts(words[rows], submission.results[rows])
            if not await self._wait_for_change(accounts, submission, rows, since_s, deadline_s):
                return
            try:
                retry = await self._batcher.post(np.ascontiguousarray(words[rows]), submission.caller, deadline_s)
            except CallFailed as error:
                if len(rows) == submission.count:
                    raise
                submission.fail_rows(rows, error.fault)  # the other rows keep their outcomes
                return
            submission.merge_retry(rows, retry)
            rows = rows[_find_in_doubt_rows(retry)]

    async def _wait_for_change(
        self, accounts: Words, submission: Submission, rows: npt.NDArray[np.int64], since_s: float, deadline_s: float
    ) -> bool:
        """Wait until a transaction on these accounts finishes or a retry is due.

        At the deadline, give the rows a fault and return False.
        """
        blockers = await self._applier.run(lambda: self._find_blockers(accounts))
        still_open, now_s = blockers, asyncio.get_running_loop().time
        retry_at_s = now_s() + max(RETRY_DELAY_S_MIN, now_s() - since_s)
        while (
            len(still_open)
            and len(still_open) == len(blockers)
            and not retry_at_s <= now_s() < deadline_s - RETRY_DELAY_S_MIN
        ):
            if now_s() >= deadline_s:
                submission.fail_rows(rows, _build_undecided_fault(still_open))
                return False
            still_open = await self._waiter.wait_until_finished(
                still_open, min(deadline_s, now_s() + PARTIAL_PROGRESS_RETRY_S)
            )
        return True

    def _find_blockers(self, accounts: Words) -> OpenReferences:
        """Return the undecided transactions and overdue reservations on the accounts with these ids, shape (n, 2)."""
        rows = self._machine.book.find_accounts(accounts)
        return self._machine.find_unresolved_on(rows[rows >= 0], self._now_ns())


def _find_in_doubt_rows(submission: Submission) -> npt.NDArray[np.int64]:
    return np.flatnonzero(submission.results["flags"] & ResultFlag.IN_DOUBT)


def _limited_accounts(words: Words, results: npt.NDArray[np.void]) -> Words:
    """Return the id of the account whose limit is in doubt for each transfer or chain, shape (u, 2).

    `words` holds complete in-doubt transfers and chains. Their results carry the leg in `position` and the reason in
    `timestamp`. A result without a reason only waits for an earlier row, and is skipped.
    """
    starts = chain_starts(words)
    starts = starts[results["timestamp"][starts] != 0]
    return _limited_account_per_leg(
        words[starts + results["position"][starts].astype(np.int64)], results["timestamp"][starts]
    )


def _limited_account_per_leg(legs: Words, reasons: npt.NDArray[np.uint64]) -> Words:
    """Return the id, shape (n, 2), of the account that each leg's refusal reason concerns. `legs` has shape (n, 16)."""
    is_reversal = extract_kinds(legs[:, 15]) == np.uint64(Kind.REVERSE)
    credited = np.isin(reasons, _CREDIT_SIDE_OUTCOMES) ^ (is_reversal & np.isin(reasons, _BALANCE_LIMIT_OUTCOMES))
    account_ids: Words = np.where(credited[:, None], legs[:, 4:6], legs[:, 2:4])
    return account_ids


def _build_undecided_fault(blockers: OpenReferences) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(blockers[:, 2].tolist())))
    message = f"whether the account's limit allows this depends on a transfer that group {groups} has not decided yet"
    return unavailable(Reason.GROUP_UNREACHABLE, f"{message}; retry with the same ids")


class _StepBlockers(NamedTuple):
    """The open transactions that block some steps of one log record."""

    opened: OpenReferences
    since_s: float
    until_s: float
    """The event loop time at which the steps must be validated again."""


class InDoubtStepCache:
    """Caches a leader's responses to in-doubt steps, so that retries are not logged. Use it only on the event loop."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """Start with an empty cache. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._entries = dict[bytes, tuple[_StepBlockers, np.void]]()
        """The blockers and the cached response, keyed by transaction digest and step kind."""
        self._until_s = 0.0

    @property
    def has_entries(self) -> bool:
        """Whether the cache may hold an unexpired entry."""
        return self._until_s > 0 and asyncio.get_running_loop().time() < self._until_s

    async def find_still_in_doubt(self, record: StepRecord) -> tuple[npt.NDArray[np.bool_], StepResponses]:
        """Return a mask, shape (s,), of the steps that are still in doubt, and the cached responses to those steps."""
        entries, now_s = [self._entries.get(key) for key in _cache_keys(record)], asyncio.get_running_loop().time()
        doubts = {id(entry[0]): entry[0] for entry in entries if entry is not None}
        fresh = {key: entry for key, entry in doubts.items() if now_s < entry.until_s}
        opened = await self._applier.run(lambda: list(map(self._still_open, fresh.values()))) if fresh else []
        waiting = {key for key, is_open in zip(fresh, opened, strict=True) if is_open}
        still_in_doubt = [entry is not None and id(entry[0]) in waiting for entry in entries]
        responses = blank_step_responses(sum(still_in_doubt))
        responses.entries[:] = [
            entry[1] for entry, is_chosen in zip(entries, still_in_doubt, strict=True) if entry and is_chosen
        ]
        return np.array(still_in_doubt, np.bool_), responses

    def _still_open(self, doubt: _StepBlockers) -> bool:
        return bool(self._machine.check_still_open(doubt.opened).all())

    async def remember(self, record: StepRecord, answers: npt.NDArray[np.void]) -> None:
        """Cache the responses that are in doubt, together with the transactions that block them."""
        doubts, now_s = np.flatnonzero(answers["flags"] & IN_DOUBT), asyncio.get_running_loop().time()
        accounts: Words = np.unique(accounts_in_doubt(record, answers, doubts).reshape(-1, 2), axis=0)

        def under_way() -> OpenReferences:
            rows = self._machine.book.find_accounts(accounts)
            return self._machine.find_unresolved_on(rows[rows >= 0], self._now_ns())

        opened = await self._applier.run(under_way)
        if len(self._entries) + len(doubts) > CACHED_STEPS_MAX:
            self._entries.clear()
        keys, responses = _cache_keys(record), answers.copy()
        first_seen = [
            entry[0].since_s for number in doubts.tolist() if (entry := self._entries.pop(keys[number], None))
        ]
        if len(opened):
            since_s = min(first_seen, default=now_s)
            doubt = _StepBlockers(opened, since_s, now_s + min(max(CACHE_TTL_S_MIN, now_s - since_s), CACHE_TTL_S_MAX))
            self._until_s = max(self._until_s, doubt.until_s)
            self._entries.update({keys[number]: (doubt, responses[number]) for number in doubts.tolist()})


def accounts_in_doubt(record: StepRecord, answers: npt.NDArray[np.void], doubts: npt.NDArray[np.int64]) -> Words:
    """Return two account ids for each of d in-doubt responses, shape (d, 4).

    They are both accounts of a reservation, or twice the account whose limit is in doubt, because transactions on the
    leg's other account do not matter.
    """
    legs, reasons = record.rows[record.steps["first_row"][doubts] + answers["leg"][doubts]], answers["reason"][doubts]
    concerns_reservation = reasons == Outcome.AMOUNT_EXCEEDS_RESERVATION
    account_ids: Words = np.where(
        concerns_reservation[:, None], legs[:, 2:6], np.tile(_limited_account_per_leg(legs, reasons), 2)
    )
    return account_ids


def _cache_keys(record: StepRecord) -> list[bytes]:
    digests, steps = record.steps["digest"].tobytes(), record.steps["step"].tobytes()
    return [digests[16 * index : 16 * index + 16] + steps[index : index + 1] for index in range(len(steps))]
