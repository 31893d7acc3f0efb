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
from engine.core.cross_group.step_responses import IN_DOUBT, StepAnswers, blank_answers
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import Kind, Words, kinds_of
from engine.replication.interface import NEVER_HEARD_S, LogStatus
from engine.rpc.batch import GRACE_S, PATIENCE_S
from engine.rpc.faults import CallFailed, Fault, Reason, unavailable
from engine.service.writing.applier import Applier
from engine.service.writing.batcher import Batcher
from engine.service.writing.submission import Submission
from engine.service.writing.transaction_waiters import ChainsEnded
from engine.storage.cross_group.open_transactions import OpenAt
from engine.storage.state_machine import StateMachine

AGAIN_AFTER_S: Final = 0.01
"""How long to wait for all blocking transactions before retrying because some of them have finished."""
WAITS_S: Final = 0.5
"""Minimum wait before in-doubt transfers are retried even though no blocker has finished.

The total wait doubles with each retry.
"""
DUE_SOON_NS: Final = 1_000_000_000
"""Margin within which a reservation's deadline may have passed by the time of the next record."""
STEPS_KNOWN_MAX: Final = 1 << 14
"""Maximum number of cached in-doubt steps. On overflow the cache is cleared."""
JUDGED_AGAIN_S: Final = 0.05
"""Minimum time for which an in-doubt response is cached.

The step is then validated again, because money may have arrived from elsewhere. The total wait doubles each time.
"""
JUDGED_AGAIN_S_MAX: Final = 3.0
"""Maximum time for which an in-doubt response is cached."""
_ON_CREDIT: Final = (
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.CREDIT_ACCOUNT_OVERFLOW,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
)
_LIMITS: Final = (Outcome.CREDIT_LIMIT_EXCEEDED, Outcome.INSUFFICIENT_FUNDS)


class InDoubt:
    """Waits for and resubmits in-doubt transfers on a group's leader. Use it only on the event loop."""

    def __init__(
        self,
        machine: StateMachine,
        applier: Applier,
        batcher: Batcher,
        ended: ChainsEnded,
        now_ns: Callable[[], int],
    ) -> None:
        """Set up the resolver. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._batcher, self._ended = machine, applier, batcher, ended
        self._now_ns = now_ns

    def keeps_order(self, status: Callable[[], LogStatus], steps_go: bool) -> bool:
        """Return whether the next record must keep each call's rows in order.

        It must if one of its rows could be in doubt and every replica is known to support ordered records.
        `steps_in_flight` means that some steps are proposed but not yet applied.
        """
        book = self._machine.book
        if book.settings is None or all(slot_range.group == book.group for slot_range in book.settings.slots):
            return False
        log = status()
        if any(peer.is_earlier or peer.heard_s >= NEVER_HEARD_S for peer in log.peers):
            return False
        is_behind = self._machine.head.term != log.term  # an earlier leader's steps may be unapplied
        soon_ns = max(self._now_ns(), book.last_timestamp_ns) + DUE_SOON_NS
        return steps_go or is_behind or book.open_chain_count > 0 or book.has_far_due(soon_ns)

    async def settle(self, submission: Submission, words: Words, deadline_s: float) -> None:
        """Retry the in-doubt rows of `submission` until each has an outcome, or give them a fault at the deadline.

        `words` holds all of the submission's rows, shape (n, 16). A shared batch gets its faults early so that other
        callers are not delayed, and the affected callers retry.
        """
        rows, since_s = _doubtful(submission), asyncio.get_running_loop().time()
        if submission.caller.is_shared:
            deadline_s = min(deadline_s, since_s + (GRACE_S if len(rows) < len(words) else PATIENCE_S))
        while len(rows):
            accounts = _limited_accounts(words[rows], submission.results[rows])
            if not await self._changed(accounts, submission, rows, since_s, deadline_s):
                return
            try:
                retry = await self._batcher.post(np.ascontiguousarray(words[rows]), submission.caller, deadline_s)
            except CallFailed as error:
                if len(rows) == submission.count:
                    raise
                submission.miss(rows, error.fault)  # the other rows keep their outcomes
                return
            submission.take_over(rows, retry)
            rows = rows[_doubtful(retry)]

    async def _changed(
        self, accounts: Words, submission: Submission, rows: npt.NDArray[np.int64], since_s: float, deadline_s: float
    ) -> bool:
        """Wait until a transaction on these accounts finishes or a retry is due.

        At the deadline, give the rows a fault and return False.
        """
        blockers = await self._applier.run(lambda: self._under_way(accounts))
        still_open, now_s = blockers, asyncio.get_running_loop().time
        retry_at_s = now_s() + max(WAITS_S, now_s() - since_s)
        while len(still_open) and len(still_open) == len(blockers) and not retry_at_s <= now_s() < deadline_s - WAITS_S:
            if now_s() >= deadline_s:
                submission.miss(rows, _waits_for(still_open))
                return False
            still_open = await self._ended.until_ended(still_open, min(deadline_s, now_s() + AGAIN_AFTER_S))
        return True

    def _under_way(self, accounts: Words) -> OpenAt:
        """Return the undecided transactions and overdue reservations on the accounts with these ids, shape (n, 2)."""
        rows = self._machine.book.find_accounts(accounts)
        return self._machine.under_way(rows[rows >= 0], self._now_ns())


def _doubtful(submission: Submission) -> npt.NDArray[np.int64]:
    return np.flatnonzero(submission.results["flags"] & ResultFlag.IN_DOUBT)


def _limited_accounts(words: Words, results: npt.NDArray[np.void]) -> Words:
    """Return the id of the account whose limit is in doubt for each transfer or chain, shape (u, 2).

    `words` holds complete in-doubt transfers and chains. Their results carry the leg in `position` and the reason in
    `timestamp`. A result without a reason only waits for an earlier row, and is skipped.
    """
    starts = chain_starts(words)
    starts = starts[results["timestamp"][starts] != 0]
    return _limited_in(words[starts + results["position"][starts].astype(np.int64)], results["timestamp"][starts])


def _limited_in(legs: Words, reasons: npt.NDArray[np.uint64]) -> Words:
    """Return the id, shape (n, 2), of the account that each leg's refusal reason concerns. `legs` has shape (n, 16)."""
    is_reversal = kinds_of(legs[:, 15]) == np.uint64(Kind.REVERSE)
    credited = np.isin(reasons, _ON_CREDIT) ^ (is_reversal & np.isin(reasons, _LIMITS))
    account_ids: Words = np.where(credited[:, None], legs[:, 4:6], legs[:, 2:4])
    return account_ids


def _waits_for(left: OpenAt) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(left[:, 2].tolist())))
    message = f"whether the account's limit allows this depends on a transfer that group {groups} has not decided yet"
    return unavailable(Reason.GROUP_UNREACHABLE, f"{message}; retry with the same ids")


class _Doubt(NamedTuple):
    """The open transactions that block some steps of one log record."""

    opened: OpenAt
    since_s: float
    until_s: float
    """The event loop time at which the steps must be validated again."""


class StepsInDoubt:
    """Caches a leader's responses to in-doubt steps, so that retries are not logged. Use it only on the event loop."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """Start with an empty cache. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._known = dict[bytes, tuple[_Doubt, np.void]]()
        """The blockers and the cached response, keyed by transaction digest and step kind."""
        self._until_s = 0.0

    @property
    def are_known(self) -> bool:
        """Whether the cache may hold an unexpired entry."""
        return self._until_s > 0 and asyncio.get_running_loop().time() < self._until_s

    async def still(self, record: StepRecord) -> tuple[npt.NDArray[np.bool_], StepAnswers]:
        """Return a mask, shape (s,), of the steps that are still in doubt, and the cached responses to those steps."""
        entries, now_s = [self._known.get(key) for key in _keys(record)], asyncio.get_running_loop().time()
        doubts = {id(entry[0]): entry[0] for entry in entries if entry is not None}
        fresh = {key: entry for key, entry in doubts.items() if now_s < entry.until_s}
        opened = await self._applier.run(lambda: list(map(self._still_open, fresh.values()))) if fresh else []
        waiting = {key for key, is_open in zip(fresh, opened, strict=True) if is_open}
        still_in_doubt = [entry is not None and id(entry[0]) in waiting for entry in entries]
        responses = blank_answers(sum(still_in_doubt))
        responses.answers[:] = [
            entry[1] for entry, is_chosen in zip(entries, still_in_doubt, strict=True) if entry and is_chosen
        ]
        return np.array(still_in_doubt, np.bool_), responses

    def _still_open(self, doubt: _Doubt) -> bool:
        return bool(self._machine.still_open(doubt.opened).all())

    async def note(self, record: StepRecord, answers: npt.NDArray[np.void]) -> None:
        """Cache the responses that are in doubt, together with the transactions that block them."""
        doubts, now_s = np.flatnonzero(answers["flags"] & IN_DOUBT), asyncio.get_running_loop().time()
        accounts: Words = np.unique(accounts_in_doubt(record, answers, doubts).reshape(-1, 2), axis=0)

        def under_way() -> OpenAt:
            rows = self._machine.book.find_accounts(accounts)
            return self._machine.under_way(rows[rows >= 0], self._now_ns())

        opened = await self._applier.run(under_way)
        if len(self._known) + len(doubts) > STEPS_KNOWN_MAX:
            self._known.clear()
        keys, responses = _keys(record), answers.copy()
        first_seen = [entry[0].since_s for number in doubts.tolist() if (entry := self._known.pop(keys[number], None))]
        if len(opened):
            since_s = min(first_seen, default=now_s)
            doubt = _Doubt(opened, since_s, now_s + min(max(JUDGED_AGAIN_S, now_s - since_s), JUDGED_AGAIN_S_MAX))
            self._until_s = max(self._until_s, doubt.until_s)
            self._known.update({keys[number]: (doubt, responses[number]) for number in doubts.tolist()})


def accounts_in_doubt(record: StepRecord, answers: npt.NDArray[np.void], doubts: npt.NDArray[np.int64]) -> Words:
    """Return two account ids for each of d in-doubt responses, shape (d, 4).

    They are both accounts of a reservation, or twice the account whose limit is in doubt, because transactions on the
    leg's other account do not matter.
    """
    legs, reasons = record.rows[record.steps["first_row"][doubts] + answers["leg"][doubts]], answers["reason"][doubts]
    concerns_reservation = reasons == Outcome.AMOUNT_EXCEEDS_RESERVATION
    account_ids: Words = np.where(concerns_reservation[:, None], legs[:, 2:6], np.tile(_limited_in(legs, reasons), 2))
    return account_ids


def _keys(record: StepRecord) -> list[bytes]:
    digests, steps = record.steps["digest"].tobytes(), record.steps["step"].tobytes()
    return [digests[16 * index : 16 * index + 16] + steps[index : index + 1] for index in range(len(steps))]
