"""What is in doubt: transfers, chains and steps that a limit refuses only for what other groups may still give back.

Whether the money is there is known once the cross-group transactions on the account have ended, mostly within
milliseconds. Until then nothing is logged and the ids stay free. No caller gets a refusal that could turn out false:
past the deadline the fault names which group is waited for. Later rows of the same call that depend on one in doubt
wait with it, and are logged again behind it (`engine.core.kernel.in_doubt`).

Steps are asked for again by whoever sent them, as other groups may have a part in them. Each try would be logged, and
take room from others: so a leader remembers what they wait for, and says the same again while that is open.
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
"""How long all that is waited for may take before what has ended by then is worth another try."""
WAITS_S: Final = 0.5
"""Transfers are judged again once they have waited so long, or as long again as before, though nothing has ended."""
DUE_SOON_NS: Final = 1_000_000_000
"""A hold whose deadline is so near may be overdue at the time of the next record."""
STEPS_KNOWN_MAX: Final = 1 << 14
"""Beyond it all are forgotten, and judged anew."""
JUDGED_AGAIN_S: Final = 0.05
"""A step is judged again once it has waited for so long, or as long again as before, whatever is open: money may have
come from elsewhere;"""
JUDGED_AGAIN_S_MAX: Final = 3.0
"""and after this at the latest."""
_ON_CREDIT: Final = (
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.CREDIT_ACCOUNT_OVERFLOW,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
)
_LIMITS: Final = (Outcome.CREDIT_LIMIT_EXCEEDED, Outcome.INSUFFICIENT_FUNDS)


class InDoubt:
    """Settles the doubts of one group's leader. On the event loop's thread."""

    def __init__(
        self,
        machine: StateMachine,
        applier: Applier,
        batcher: Batcher,
        ended: ChainsEnded,
        now_ns: Callable[[], int],
    ) -> None:
        """now_ns: the time that a record would get now."""
        self._machine, self._applier, self._batcher, self._ended = machine, applier, batcher, ended
        self._now_ns = now_ns

    def keeps_order(self, status: Callable[[], LogStatus], steps_go: bool) -> bool:
        """Whether something of the next record may be in doubt, and every replica is known to read one that keeps calls
        in order. steps_go: some are logged and not answered."""
        book = self._machine.book
        if book.settings is None or all(one.group == book.group for one in book.settings.slots):
            return False
        log = status()
        if any(one.is_earlier or one.heard_s >= NEVER_HEARD_S for one in log.peers):
            return False
        is_behind = self._machine.head.term != log.term  # an earlier leader's steps may be still to apply
        soon_ns = max(self._now_ns(), book.last_timestamp_ns) + DUE_SOON_NS
        return steps_go or is_behind or book.open_chain_count > 0 or book.has_far_due(soon_ns)

    async def settle(self, submission: Submission, words: Words, deadline_s: float) -> None:
        """Give every row of `submission`, made of `words`, shape (n, 16), its outcome, or by the deadline a fault.

        In a shared batch the fault comes soon: nothing is logged, and whoever is in doubt asks again.
        """
        rows, since_s = _doubtful(submission), asyncio.get_running_loop().time()
        if submission.caller.is_shared:
            deadline_s = min(deadline_s, since_s + (GRACE_S if len(rows) < len(words) else PATIENCE_S))
        while len(rows):
            accounts = _limited_accounts(words[rows], submission.results[rows])
            if not await self._changed(accounts, submission, rows, since_s, deadline_s):
                return
            try:
                again = await self._batcher.post(np.ascontiguousarray(words[rows]), submission.caller, deadline_s)
            except CallFailed as failed:
                if len(rows) == submission.count:
                    raise
                submission.miss(rows, failed.fault)  # the others have their outcomes
                return
            submission.take_over(rows, again)
            rows = rows[_doubtful(again)]

    async def _changed(
        self, accounts: Words, submission: Submission, rows: npt.NDArray[np.int64], since_s: float, deadline_s: float
    ) -> bool:
        """Wait until something has ended on these accounts, or money may have come from elsewhere; False: the deadline
        has come, and the rows say so."""
        opened = await self._applier.run(lambda: self._under_way(accounts))
        left, now_s = opened, asyncio.get_running_loop().time
        again_s = now_s() + max(WAITS_S, now_s() - since_s)
        while len(left) and len(left) == len(opened) and not again_s <= now_s() < deadline_s - WAITS_S:
            if now_s() >= deadline_s:
                submission.miss(rows, _waits_for(left))
                return False
            left = await self._ended.until_ended(left, min(deadline_s, now_s() + AGAIN_AFTER_S))
        return True

    def _under_way(self, accounts: Words) -> OpenAt:
        """Return what another group decides, or has let expire, on accounts, ids of shape (n, 2)."""
        rows = self._machine.book.find_accounts(accounts)
        return self._machine.under_way(rows[rows >= 0], self._now_ns())


def _doubtful(submission: Submission) -> npt.NDArray[np.int64]:
    return np.flatnonzero(submission.results["flags"] & ResultFlag.IN_DOUBT)


def _limited_accounts(words: Words, results: npt.NDArray[np.void]) -> Words:
    """Return the account of each unit whose limit is in doubt, shape (u, 2).

    words: whole units that are in doubt; their results name the leg, as position, and the reason, as timestamp. One
    without a reason only waits for an earlier one.
    """
    starts = chain_starts(words)
    starts = starts[results["timestamp"][starts] != 0]
    return _limited_in(words[starts + results["position"][starts].astype(np.int64)], results["timestamp"][starts])


def _limited_in(legs: Words, reasons: npt.NDArray[np.uint64]) -> Words:
    """Return the account of each leg, shape (n, 16), that its reason is about, shape (n, 2)."""
    backwards = kinds_of(legs[:, 15]) == np.uint64(Kind.REVERSE)
    credited = np.isin(reasons, _ON_CREDIT) ^ (backwards & np.isin(reasons, _LIMITS))
    found: Words = np.where(credited[:, None], legs[:, 4:6], legs[:, 2:4])
    return found


def _waits_for(left: OpenAt) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(left[:, 2].tolist())))
    words = f"whether the account's limit allows this depends on a transfer that group {groups} has not decided yet"
    return unavailable(Reason.GROUP_UNREACHABLE, f"{words}; ask again with the same ids")


class _Doubt(NamedTuple):
    """What some steps that were logged together wait for."""

    opened: OpenAt
    since_s: float
    until_s: float
    """Then it is judged again."""


class StepsInDoubt:
    """Those that one leader has judged of late. On the event loop's thread."""

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """now_ns: the time that a record would get now."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._known = dict[bytes, tuple[_Doubt, np.void]]()
        """By digest and step, with what was answered."""
        self._until_s = 0.0

    @property
    def are_known(self) -> bool:
        """Whether there may be any."""
        return self._until_s > 0 and asyncio.get_running_loop().time() < self._until_s

    async def still(self, record: StepRecord) -> tuple[npt.NDArray[np.bool_], StepAnswers]:
        """Tell which of s steps, shape (s,), would be in doubt again; return the answers to these."""
        found, now_s = [self._known.get(key) for key in _keys(record)], asyncio.get_running_loop().time()
        doubts = {id(one[0]): one[0] for one in found if one is not None}
        fresh = {key: one for key, one in doubts.items() if now_s < one.until_s}
        opened = await self._applier.run(lambda: list(map(self._still_open, fresh.values()))) if fresh else []
        waiting = {key for key, is_open in zip(fresh, opened, strict=True) if is_open}
        chosen = [one is not None and id(one[0]) in waiting for one in found]
        told = blank_answers(sum(chosen))
        told.answers[:] = [one[1] for one, is_chosen in zip(found, chosen, strict=True) if one and is_chosen]
        return np.array(chosen, np.bool_), told

    def _still_open(self, doubt: _Doubt) -> bool:
        return bool(self._machine.still_open(doubt.opened).all())

    async def note(self, record: StepRecord, answers: npt.NDArray[np.void]) -> None:
        """Take in what steps were just answered, of which some are in doubt."""
        doubts, now_s = np.flatnonzero(answers["flags"] & IN_DOUBT), asyncio.get_running_loop().time()
        accounts: Words = np.unique(accounts_in_doubt(record, answers, doubts).reshape(-1, 2), axis=0)

        def under_way() -> OpenAt:
            rows = self._machine.book.find_accounts(accounts)
            return self._machine.under_way(rows[rows >= 0], self._now_ns())

        opened = await self._applier.run(under_way)
        if len(self._known) + len(doubts) > STEPS_KNOWN_MAX:
            self._known.clear()
        keys, told = _keys(record), answers.copy()
        before = [known[0].since_s for number in doubts.tolist() if (known := self._known.pop(keys[number], None))]
        if len(opened):
            since_s = min(before, default=now_s)
            doubt = _Doubt(opened, since_s, now_s + min(max(JUDGED_AGAIN_S, now_s - since_s), JUDGED_AGAIN_S_MAX))
            self._until_s = max(self._until_s, doubt.until_s)
            self._known.update({keys[number]: (doubt, told[number]) for number in doubts.tolist()})


def accounts_in_doubt(record: StepRecord, answers: npt.NDArray[np.void], doubts: npt.NDArray[np.int64]) -> Words:
    """Return two accounts for each of d answers in doubt, shape (d, 4): both of a hold, or twice the one whose limit it
    is about. What is open on the leg's other account is not waited for."""
    legs, reasons = record.rows[record.steps["first_row"][doubts] + answers["leg"][doubts]], answers["reason"][doubts]
    of_holds = reasons == Outcome.AMOUNT_EXCEEDS_RESERVATION
    found: Words = np.where(of_holds[:, None], legs[:, 2:6], np.tile(_limited_in(legs, reasons), 2))
    return found


def _keys(record: StepRecord) -> list[bytes]:
    digests, steps = record.steps["digest"].tobytes(), record.steps["step"].tobytes()
    return [digests[16 * at : 16 * at + 16] + steps[at : at + 1] for at in range(len(steps))]
