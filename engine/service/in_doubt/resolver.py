"""Handles in-doubt transfers: those that exceed a limit only because of money that another group may release.

The result is known after the account's cross-group transactions finish, usually within milliseconds. Until then no
outcome is recorded and the ids stay unused, so a caller never gets a refusal that could turn out to be false. At the
deadline, the fault names the group that is being waited for. Later transfers of the same call that depend on an
in-doubt transfer wait too, and are logged again after it (`engine.core.cross_group.kernel.in_doubt`).

A transfer that found a split account's bucket underfunded waits in the same way, for a recall of the other buckets
(`engine.service.recall`).

A two-phase commit step can be in doubt too. Its sender retries it, because other groups may be involved. To avoid
logging every retry, the leader remembers which transactions a step waits for and repeats its response while they are
open.
"""

import asyncio
import hashlib
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import RECALL_ACCOUNTS_MAX
from engine.core.code_sets import is_one_of
from engine.core.cross_group.plan import chain_starts
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses, blank_step_responses, doubts_plan
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, Kind, Words, as_records, extract_kinds
from engine.core.outcomes import Outcome, ResultFlag
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.messages.batch import SHARED_BATCH_GRACE_S, SHARED_BATCH_WAIT_S
from engine.messages.texts import Texts
from engine.rpc.faults import CallFailed, Fault, Reason, after_unknown, unavailable
from engine.rpc.groups.outages import build_blocked_fault, has_blocked_wait_ended
from engine.service.applying.applier import Applier
from engine.service.in_doubt.prepare_gate import PrepareGate, find_briefly_locked
from engine.service.in_doubt.transaction_waiters import TransactionWaiter
from engine.service.pipeline.kinds import wrap_marked
from engine.service.pipeline.leader import Pipeline
from engine.service.pipeline.transfers import Transfers, fail_rows, merge_retry, view_results
from engine.service.pipeline.write import Caller, MustWait
from engine.service.recall.needs import BucketUse
from engine.service.recall.recalls import EXTENSION_S, Recalls
from engine.service.recall.waits import RecallWait
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import OpenReferences

PARTIAL_PROGRESS_RETRY_S: Final = 0.01
"""How long to wait for all blocking transactions before retrying because some of them have finished."""
RETRY_DELAY_S_MIN: Final = 0.5
"""Minimum wait before a transfer that is blocked by undecided transactions is retried even though none of them has
finished.

The total wait doubles with each retry.
"""
CACHED_STEPS_MAX: Final = 1 << 14
"""Maximum number of cached responses to two-phase commit steps that are blocked by undecided transactions.

On overflow the cache is cleared.
"""
CACHE_TTL_S_MIN: Final = 0.05
"""Minimum time for which the leader caches its response to a two-phase commit step that undecided transactions block.

The step is then validated again, because money may have arrived from elsewhere. The total wait doubles each time.
"""
CACHE_TTL_S_MAX: Final = 3.0
"""Maximum time for which the leader caches its response to a two-phase commit step that undecided transactions
block.
"""
_CREDIT_SIDE_OUTCOMES: Final = (
    Outcome.CREDIT_ACCOUNT_FROZEN,
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.CREDIT_ACCOUNT_OVERFLOW,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
)
_BALANCE_LIMIT_OUTCOMES: Final = (Outcome.CREDIT_LIMIT_EXCEEDED, Outcome.INSUFFICIENT_FUNDS)
_HANDED_BACK: Final = unavailable(
    Reason.ROUTER_REQUIRED, "a transfer of this shared batch must wait for another group: retry it through a router"
)


class InDoubtResolver:
    """Resubmits transfers whose result depends on undecided cross-group transactions, after waiting for those
    transactions.

    It runs on a group's leader. Use it only on the event loop.
    """

    def __init__(
        self,
        machine: StateMachine,
        pipeline: Pipeline,
        waiter: TransactionWaiter,
        now_ns: Callable[[], int],
        recalls: Recalls,
        gate: PrepareGate,
    ) -> None:
        """Set up the resolver. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._pipeline, self._waiter = machine, pipeline.applier, pipeline, waiter
        self._now_ns, self._recalls, self._gate = now_ns, recalls, gate

    async def post_on_buckets(self, rows: Words, caller: Caller, deadline_s: float, texts: Texts) -> Transfers:
        """Log and resolve a call for which `Recalls.needs_attention` is true. Raises `CallFailed`."""
        recalls, use = self._recalls, self._recalls.classify(rows)
        if caller.never_waits and recalls.may_delay(use):
            raise MustWait
        if caller.prefers_router and (recalls.may_delay(use) or use.needs_mark_rules.any()):
            raise CallFailed(_HANDED_BACK)
        await recalls.wait_for_buckets(use, deadline_s)
        toggles_freeze = use.toggles_freeze.any()
        is_marked = toggles_freeze or recalls.find_indebted_sides(use).any() or use.needs_mark_rules.any()
        if texts and not caller.texts and is_marked:
            await self._pipeline.log_texts(texts, deadline_s, frees=False)
        if toggles_freeze:
            # If a cancelled call ended the pauses, the buckets could pay again just before its record is committed
            # (`test_buckets_stay_paused_while_the_record_of_an_abandoned_block_can_still_commit`).
            return await join_shared_task(start_shared_task(self._post_freezes(rows, use, caller, deadline_s)))
        if is_marked:
            write = await self._post_marked(rows, caller, deadline_s, b"")
        else:
            write = await self._pipeline.post(rows, caller, deadline_s, texts)
        await self.resolve(write, rows, deadline_s)
        await recalls.pay_forced_debts(use, deadline_s)
        return write

    async def _post_freezes(self, rows: Words, use: BucketUse, caller: Caller, deadline_s: float) -> Transfers:
        """Log account updates, of which some change a split account's freeze or blocks. Raises `CallFailed`.

        If a bucket is not paused, all updates of those accounts fail, because a later update that overtook the freeze
        would be refused permanently. The updates of other accounts are still logged.

        No update is logged after this method has ended the pauses: unlike an ordinary write, a marked one waits
        for its proposed record even after the deadline, and no recall goes on in the background.
        """
        accounts, write = use.list_accounts(use.toggles_freeze), wrap_marked(rows, caller, deadline_s)
        async with self._recalls.pause_for_freezes(accounts, deadline_s) as fault:
            is_logged = np.ones(len(rows), np.bool_)
            if fault is not None:
                is_logged = ~use.select(accounts)[:, 0]
                fail_rows(write, np.flatnonzero(~is_logged), fault)
            if is_logged.any():
                part = await self._post_marked(rows[is_logged], caller.select_rows(is_logged), deadline_s, b"")
                await self.resolve(part, rows[is_logged], deadline_s, may_extend=False)
                merge_retry(write, np.flatnonzero(is_logged), part)
        return write

    async def resolve(self, write: Transfers, words: Words, deadline_s: float, *, may_extend: bool = True) -> None:
        """Retry a call's transfers that undecided transactions or underfunded buckets block, until each has an outcome.

        Transfers that are still blocked at the deadline get a fault. `words` holds all of the call's transfer rows,
        shape (n, 16). If several callers share the batch, the deadline is shortened so that one blocked transfer does
        not delay the other callers. The affected callers then retry. A merged or tentative batch is not retried here,
        and keeps its flags for the router. With `may_extend`, a recall goes on in the background after the deadline.
        """
        if write.caller.is_merged or write.caller.is_tentative:
            return
        if not len(rows := _find_blocked_rows(write)):
            return
        if write.caller.prefers_router:
            fail_rows(write, rows, _HANDED_BACK)
            return
        wait_until_s = deadline_s
        if write.caller.is_shared:
            is_brief = len(rows) < len(words) and not _has_underfunded_row(write)
            wait_s = SHARED_BATCH_GRACE_S if is_brief else SHARED_BATCH_WAIT_S
            wait_until_s = min(deadline_s, asyncio.get_running_loop().time() + wait_s)
        if self._recalls.pending_posts and not await self._await_earlier_attempt(write, words, rows, wait_until_s):
            return
        wait = self._recalls.start_wait()
        try:
            await self._retry_blocked(write, words, wait, wait_until_s)
            if wait is not None and len(rows := _find_blocked_rows(write)):
                remainder = wrap_marked(words[rows], write.caller, deadline_s + EXTENSION_S)
                view_results(remainder)[:] = view_results(write)[rows]
                fail_rows(write, rows, self._recalls.build_pending_fault())
                if not may_extend:
                    return
                if task := self._recalls.extend(self._finish_in_background(remainder, words[rows], wait), len(rows)):
                    wait, pending_posts, key = None, self._recalls.pending_posts, _digest(words[rows])
                    pending_posts[key] = task
                    task.add_done_callback(lambda _: pending_posts.pop(key, None))
        finally:
            self._gate.remove_waiter(id(write))
            if wait is not None:
                wait.close()

    async def _await_earlier_attempt(
        self, write: Transfers, words: Words, rows: npt.NDArray[np.int64], deadline_s: float
    ) -> bool:
        """If an earlier attempt's recall is running for the same blocked `rows`, wait for it and log them again.

        Returns False if the rows got a fault.
        """
        if (task := self._recalls.pending_posts.get(_digest(words[rows]))) is None:
            return True
        await asyncio.wait([task], timeout=max(0.0, deadline_s - asyncio.get_running_loop().time()))
        if not task.done():
            fail_rows(write, rows, self._recalls.build_pending_fault())
            return False
        try:
            retry = await self._post_again(words[rows], write.caller, write.deadline_s, b"")
        except CallFailed as error:
            fail_rows(write, rows, after_unknown(error.fault))
            return False
        merge_retry(write, rows, retry)
        return True

    async def _finish_in_background(self, write: Transfers, words: Words, wait: RecallWait) -> None:
        try:
            await self._retry_blocked(write, words, wait, write.deadline_s)
        finally:
            wait.close()

    async def _retry_blocked(self, write: Transfers, words: Words, wait: RecallWait | None, deadline_s: float) -> None:
        """Log a call's blocked transfers again until none is left.

        Transfers keep their flags if a recall is still running at the deadline.
        """
        recalls, since_s = self._recalls, asyncio.get_running_loop().time()
        while len(blocked_rows := _find_blocked_rows(write, has_recalls=wait is not None)):
            rows = blocked_rows
            if 2 * len(rows) > RECALL_ACCOUNTS_MAX and wait is not None and _has_underfunded_row(write):
                rows = rows[: recalls.classify(words[rows]).count_rows_for_recall()]
            blocked_words = words[rows]
            log = partial(self._post_again, blocked_words, write.caller, max(deadline_s, write.deadline_s))
            try:
                if wait is None or not _has_underfunded_row(write):
                    if not await self._wait_for_change(blocked_words, write, rows, since_s, deadline_s):
                        return
                    retry: Transfers | None = await log(b"")
                else:
                    retry = await wait.retry(recalls.list_needs(recalls.classify(blocked_words)), log, deadline_s)
            except CallFailed as error:
                if len(blocked_rows) == write.count:
                    raise
                fail_rows(write, blocked_rows, error.fault)  # the other rows keep their outcomes
                return
            if retry is not None:
                merge_retry(write, rows, retry)
                if wait is not None and view_results(retry)["outcome"].any():
                    wait.close()
            elif wait is not None:
                return

    async def _post_again(self, rows: Words, caller: Caller, deadline_s: float, marks: bytes) -> Transfers:
        if self._recalls.buckets.has_buckets:
            return await self._post_marked(rows, caller, deadline_s, marks)
        return await self._pipeline.post(rows, caller, deadline_s)

    async def _post_marked(self, rows: Words, caller: Caller, deadline_s: float, marks: bytes) -> Transfers:
        """Log rows in a record of format version 12, or report them as underfunded if a debt needs another mark."""
        recalls, write = self._recalls, wrap_marked(rows, caller, deadline_s, marks)
        if recalls.turns.debts and recalls.find_indebted_sides(recalls.classify(rows), marks).any():
            view_results(write)["flags"] = ResultFlag.SHORT
        else:
            await self._pipeline.submit(write)
        return write

    async def _wait_for_change(
        self, words: Words, write: Transfers, rows: npt.NDArray[np.int64], since_s: float, deadline_s: float
    ) -> bool:
        """Wait until a cross-group transaction that blocks these transfers finishes or a retry is due, and return True.

        At the deadline, or earlier in an outage, give the blocked transfers a fault and return False.

        A shared batch hands its blockers to the recovery worker after one interval without progress, because another
        router may delay their final steps for longer than the batch can wait.
        """
        ids, accounts, reasons = _limited_accounts(words, view_results(write)[rows])
        awaits_all = self._gate.mask_awaiting_all(ids, reasons)
        find_locked = partial(find_briefly_locked, self._machine, accounts, self._now_ns(), awaits_all)
        blockers, locked_accounts = await self._applier.run(lambda: (self._find_blockers(accounts), find_locked()))
        meets_lock = bool(locked_accounts)
        self._gate.add_waiter(
            id(write), locked_accounts, meets_lock=meets_lock, awaits_all=meets_lock and bool(awaits_all.any())
        )
        still_open, now_s = blockers, asyncio.get_running_loop().time
        retry_at_s, needs_recovery = now_s() + max(RETRY_DELAY_S_MIN, now_s() - since_s), write.caller.is_shared
        while (
            len(still_open)
            and len(still_open) == len(blockers)
            and not retry_at_s <= now_s() < deadline_s - RETRY_DELAY_S_MIN
        ):
            outage = self._waiter.find_outage(still_open)
            if now_s() >= deadline_s or (outage and has_blocked_wait_ended(since_s, deadline_s)):
                fault = build_blocked_fault(outage.group) if outage else _build_undecided_fault(still_open)
                fail_rows(write, rows, fault)
                return False
            still_open = await self._waiter.wait_until_finished(
                still_open, min(deadline_s, now_s() + PARTIAL_PROGRESS_RETRY_S)
            )
            if needs_recovery and len(still_open) == len(blockers):
                needs_recovery = False
                await self._waiter.recover_now(still_open)
        return True

    def _find_blockers(self, accounts: Words) -> OpenReferences:
        """Return the undecided transactions and overdue reservations on the accounts with these ids, shape (n, 2)."""
        rows = self._machine.ledger_state.find_accounts(accounts)
        return self._machine.open_queries.find_unresolved_on(rows[rows >= 0], self._now_ns())


def _find_blocked_rows(write: Transfers, *, has_recalls: bool = True) -> npt.NDArray[np.int64]:
    """Return the indexes of the blocked transfers that the leader must retry.

    Without recalls, an underfunded bucket is left to the router, and so are the transfers that wait behind it.
    """
    flags = view_results(write)["flags"]
    if has_recalls:
        return np.flatnonzero(flags & (ResultFlag.IN_DOUBT | ResultFlag.SHORT))
    if write.caller.resends_waiting and len(underfunded_rows := np.flatnonzero(flags & ResultFlag.SHORT)):
        flags = flags[: underfunded_rows[0]]
    return np.flatnonzero(flags & ResultFlag.IN_DOUBT)


def _digest(rows: Words) -> bytes:
    return hashlib.blake2b(rows.tobytes(), digest_size=16).digest()


def _has_underfunded_row(write: Transfers) -> bool:
    return bool((view_results(write)["flags"] & ResultFlag.SHORT).any())


def _limited_accounts(
    words: Words, results: npt.NDArray[np.void]
) -> tuple[npt.NDArray[np.void], Words, npt.NDArray[np.uint64]]:
    """Return the ids of the legs that wait for undecided cross-group transactions, their accounts and the reasons.

    There is one account per blocked transfer or linked chain, shape (blocked, 2). `words` holds the rows of the
    blocked transfers, with complete chains. In `results`, the `position` field holds the index of the blocked leg and
    the `timestamp` field holds the reason. A transfer without a reason only waits for an earlier transfer, and is
    skipped.
    """
    starts = chain_starts(words)
    starts = starts[results["timestamp"][starts] != 0]
    legs, reasons = words[starts + results["position"][starts].astype(np.int64)], results["timestamp"][starts]
    return as_records(legs)["id"], _limited_account_per_leg(legs, reasons), reasons


def _limited_account_per_leg(legs: Words, reasons: npt.NDArray[np.uint64]) -> Words:
    """For each transfer, return the id of the account (debit or credit) whose limit it would exceed, given its refusal
    reason.

    `legs` holds the transfer rows, shape (n, 16). The result has shape (n, 2).
    """
    is_reversal = extract_kinds(legs[:, LAST_WORD]) == np.uint64(Kind.REVERSE)
    concerns_credit_account = is_one_of(reasons, _CREDIT_SIDE_OUTCOMES) ^ (
        is_reversal & is_one_of(reasons, _BALANCE_LIMIT_OUTCOMES)
    )
    account_ids: Words = np.where(
        concerns_credit_account[:, None], legs[:, CREDIT : CREDIT + 2], legs[:, DEBIT : DEBIT + 2]
    )
    return account_ids


def _build_undecided_fault(blockers: OpenReferences) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(blockers[:, 2].tolist())))
    message = f"the outcome of this request depends on a transfer that group {groups} has not decided yet"
    return unavailable(Reason.GROUP_UNREACHABLE, f"{message}; retry with the same ids")


class _StepBlockers(NamedTuple):
    """The open cross-group transactions that block some of the two-phase commit steps in one log record."""

    opened: OpenReferences
    since_s: float
    until_s: float
    """The event loop time at which the blocked two-phase commit steps must be validated again."""


class InDoubtStepCache:
    """Caches a leader's responses to two-phase commit steps that undecided transactions block, so that retries are not
    logged.

    Use it only on the event loop.
    """

    def __init__(self, machine: StateMachine, applier: Applier, now_ns: Callable[[], int]) -> None:
        """Start with an empty cache. `now_ns` returns the timestamp that a new record would get."""
        self._machine, self._applier, self._now_ns = machine, applier, now_ns
        self._entries = dict[bytes, tuple[_StepBlockers, np.void]]()
        """The blocking transactions and the cached response for each blocked two-phase commit step, keyed by
        transaction hash and step kind.
        """
        self._until_s, self.has_entries = 0.0, False
        """Whether the cache may hold an unexpired entry."""

    async def find_still_in_doubt(self, record: StepRecord) -> tuple[npt.NDArray[np.bool_], StepResponses]:
        """Find the two-phase commit steps that the cache shows to be still blocked by undecided transactions.

        Returns a mask with one entry per step of `record`, and the cached responses to the blocked steps.
        """
        entries, now_s = [self._entries.get(key) for key in build_step_keys(record)], asyncio.get_running_loop().time()
        self.has_entries = now_s < self._until_s
        blockers_by_key = {id(entry[0]): entry[0] for entry in entries if entry is not None}
        unexpired_blockers = {key: entry for key, entry in blockers_by_key.items() if now_s < entry.until_s}
        open_flags = (
            await self._applier.run(lambda: list(map(self._still_open, unexpired_blockers.values())))
            if unexpired_blockers
            else []
        )
        blocked_keys = {key for key, is_open in zip(unexpired_blockers, open_flags, strict=True) if is_open}
        still_in_doubt = [entry is not None and id(entry[0]) in blocked_keys for entry in entries]
        responses = blank_step_responses(sum(still_in_doubt))
        responses.entries[:] = [
            entry[1] for entry, is_chosen in zip(entries, still_in_doubt, strict=True) if entry and is_chosen
        ]
        return np.array(still_in_doubt, np.bool_), responses

    def _still_open(self, doubt: _StepBlockers) -> bool:
        return bool(self._machine.open_queries.check_still_open(doubt.opened).all())

    async def remember(self, record: StepRecord, answers: npt.NDArray[np.void]) -> None:
        """Cache the responses to two-phase commit steps that undecided transactions block, together with those
        transactions.
        """
        # No transaction blocks a plan that may be out of date, and its next step may not be tentative.
        in_doubt_indexes = np.flatnonzero((answers["flags"] & IN_DOUBT != 0) & ~doubts_plan(answers))
        now_s = asyncio.get_running_loop().time()
        accounts: Words = np.unique(accounts_in_doubt(record, answers, in_doubt_indexes).reshape(-1, 2), axis=0)

        def under_way() -> OpenReferences:
            rows = self._machine.ledger_state.find_accounts(accounts)
            return self._machine.open_queries.find_unresolved_on(rows[rows >= 0], self._now_ns())

        open_transactions = await self._applier.run(under_way)
        if len(self._entries) + len(in_doubt_indexes) > CACHED_STEPS_MAX:
            self._entries.clear()
        keys, responses = build_step_keys(record), answers.copy()
        first_seen_times_s = [
            entry[0].since_s for index in in_doubt_indexes.tolist() if (entry := self._entries.pop(keys[index], None))
        ]
        if len(open_transactions):
            since_s = min(first_seen_times_s, default=now_s)
            blockers = _StepBlockers(
                open_transactions, since_s, now_s + min(max(CACHE_TTL_S_MIN, now_s - since_s), CACHE_TTL_S_MAX)
            )
            self._until_s, self.has_entries = max(self._until_s, blockers.until_s), True
            self._entries.update({keys[index]: (blockers, responses[index]) for index in in_doubt_indexes.tolist()})


def accounts_in_doubt(record: StepRecord, answers: npt.NDArray[np.void], doubts: npt.NDArray[np.int64]) -> Words:
    """For each blocked two-phase commit step, return the two account ids on which to look for the blocking
    transactions.

    `doubts` holds the indexes of the blocked steps, and the result has shape (len(doubts), 4). The ids are both
    accounts of a reservation, or twice the account whose limit is in doubt, because transactions on the transfer's
    other account do not matter.
    """
    legs, reasons = record.rows[record.steps["first_row"][doubts] + answers["leg"][doubts]], answers["reason"][doubts]
    concerns_reservation = reasons == Outcome.AMOUNT_EXCEEDS_RESERVATION
    account_ids: Words = np.where(
        concerns_reservation[:, None], legs[:, DEBIT : CREDIT + 2], np.tile(_limited_account_per_leg(legs, reasons), 2)
    )
    return account_ids


def build_step_keys(record: StepRecord) -> list[bytes]:
    """Return a key for each two-phase commit step, which consists of its transaction's digest and its kind."""
    digests, steps = record.steps["digest"].tobytes(), record.steps["step"].tobytes()
    return [digests[16 * index : 16 * index + 16] + steps[index : index + 1] for index in range(len(steps))]
