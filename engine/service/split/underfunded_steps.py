"""Gets final responses for two-phase commit steps that found this group's bucket of a split account underfunded.

The recall runs in the background, because a request carries the steps of many callers, which must not wait for a slow
group. If it takes longer than `STEP_WAIT_S_MAX`, the step is reported as in doubt, and its retry collects the response.
A combined request does not wait at all.

A chain can use one account in several buckets. No mark is true for such a chain, because its legs in the other groups
change what it has. The recall then only gathers money, and the final response is SHORT if that is not enough
(`router.split.bucket_chains`).
"""

import asyncio
from collections.abc import Set
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    SHORT,
    StepResponses,
    blank_step_responses,
    join_step_responses,
    merge_responses,
    split_step_responses,
)
from engine.core.formats.words import Mask
from engine.core.split.buckets import is_share_id
from engine.rpc.faults import CallFailed, Reason
from engine.service.in_doubt.resolver import accounts_in_doubt, build_step_keys
from engine.service.pipeline.kinds import wrap_steps
from engine.service.pipeline.steps import join_responses, select_callers_steps, slice_steps
from engine.service.pipeline.write import Caller
from engine.service.recall.needs import BucketUse
from engine.service.recall.recalls import EXTENSION_S
from engine.service.recall.waits import RecallWait
from engine.service.replica import Replica

STEP_WAIT_S_MAX: Final = 0.25
"""How long a request waits for the recall of its underfunded steps."""
RESPONSE_RETENTION_S: Final = 3.0
"""How long the response to a recalled step is kept for a retry. A later retry gets the step's stored state."""


class StepBatchResult(NamedTuple):
    """The responses to some two-phase commit steps, and the log index that they reflect."""

    answers: StepResponses
    log_index: int


class StepScreening(NamedTuple):
    """The steps of a request that cannot simply be logged. Each mask has one entry per step."""

    is_held: Mask
    """The steps that are in doubt for now, because of a seal or a new leader."""
    needs_recall: Mask
    """The steps that must wait for a recall without being logged first."""
    use: BucketUse


def classify_steps(replica: Replica, record: StepRecord) -> BucketUse:
    """Return how the RESERVE and DECIDE steps of a record use this group's buckets."""
    is_validated = np.repeat(record.steps["step"] <= Step.DECIDE, record.steps["rows"])
    return replica.recalls.classify(record.rows, (record.sides == replica.identity.group) & is_validated[:, None])


def screen_steps(replica: Replica, record: StepRecord, caller: Caller) -> StepScreening:
    """Find the steps that must be held back or recalled before they are logged."""
    recalls, use = replica.recalls, classify_steps(replica, record)

    def select_any(sides: Mask) -> Mask:
        has_side: Mask = np.logical_or.reduceat(sides.any(axis=1), record.steps["first_row"])
        return has_side

    # A sealed round waits for open transactions, so a seal must not keep recovery workers from finishing them.
    is_held = select_any(use.is_bucket & use.select(recalls.turns.seals.accounts)) & (not caller.is_recovery_worker)
    if recalls.is_taking_over:
        is_held |= select_any(use.is_spending)
    needs_recall = select_any(recalls.find_indebted_sides(use))
    if recalls.pending_steps:
        needs_recall |= np.array([key in recalls.pending_steps for key in build_step_keys(record)])
    return StepScreening(is_held & ~needs_recall, needs_recall, use)


def build_provisional_responses(count: int, flag: int) -> StepResponses:
    """Return responses that report no state, and have `flag`."""
    responses = blank_step_responses(count)
    responses.entries["flags"] = flag
    return responses


async def recall_steps(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float, pending_flag: int
) -> StepBatchResult:
    """Start or join the recalls for these steps, and wait briefly for their responses.

    A step whose recall is still running gets `pending_flag`. Raises `CallFailed` if a step could not be logged.
    """
    loop, pending_steps, keys = asyncio.get_running_loop(), replica.recalls.pending_steps, build_step_keys(record)
    indexes_by_spread = dict[frozenset[bytes], list[int]]()
    for index, key in enumerate(keys):
        if key not in pending_steps:
            pending_steps[key] = loop.create_future()
            indexes_by_spread.setdefault(_list_spread_accounts(replica, record, index), []).append(index)
    futures = [pending_steps[key] for key in keys]
    for spread_accounts, indexes in indexes_by_spread.items():
        own_steps, own_caller = select_callers_steps(record, caller, np.isin(np.arange(len(keys)), indexes))
        own_caller = replace(own_caller, never_waits=False)
        _RecalledSteps(replica, own_steps, own_caller, spread_accounts).start(deadline_s + EXTENSION_S)
    if not caller.never_waits:
        await asyncio.wait(futures, timeout=max(0.0, min(STEP_WAIT_S_MAX, (deadline_s - loop.time()) / 2)))
    for key, future in zip(keys, futures, strict=True):
        if future.done():
            _forget(replica, key, future)
    results = [future.result() if future.done() else None for future in futures]
    if error := next((result for result in results if isinstance(result, CallFailed)), None):
        raise CallFailed(error.fault)
    pending = StepBatchResult(build_provisional_responses(1, pending_flag), 0)
    outcomes = [result if isinstance(result, StepBatchResult) else pending for result in results]
    responses = join_step_responses([outcome.answers for outcome in outcomes])
    return StepBatchResult(
        responses._replace(entries=responses.entries.copy()), max(outcome[1] for outcome in outcomes)
    )


def _forget(replica: Replica, key: bytes, future: asyncio.Future[Any]) -> None:
    if replica.recalls.pending_steps.get(key) is future:
        del replica.recalls.pending_steps[key]


def _list_spread_accounts(replica: Replica, record: StepRecord, index: int) -> frozenset[bytes]:
    """Return the limited split accounts that one step's chain uses both in this group and in another."""
    if record.steps["rows"][index] == 1:
        return frozenset()
    use = classify_steps(replica, slice_steps(record, index, index + 1))
    return frozenset(use.list_accounts(use.is_remote_limited)).intersection(use.list_accounts(use.is_bucket))


class _RecalledSteps:
    """Steps that share one recall, which logs them again after each round until they have final responses."""

    def __init__(self, replica: Replica, record: StepRecord, caller: Caller, spread_accounts: Set[bytes]) -> None:
        self._replica, self._record, self._caller, self._spread_accounts = replica, record, caller, spread_accounts

    def start(self, deadline_s: float) -> None:
        """Run the recall in the background until `deadline_s`, in event loop time."""
        wait = self._replica.recalls.start_wait()
        if wait is None or not self._replica.recalls.extend(self._run(wait, deadline_s), len(self._record.rows)):
            self._finish(None)

    async def _run(self, wait: RecallWait, deadline_s: float) -> None:
        recalls, error = self._replica.recalls, None
        try:
            while len(self._record.steps):
                needs, log = (
                    recalls.list_needs(classify_steps(self._replica, self._record)),
                    partial(self._log, wait, deadline_s),
                )
                outcomes = await wait.retry(needs, log, deadline_s, self._spread_accounts)
                if outcomes is None:
                    break
                is_open = outcomes.answers.entries["flags"] & SHORT != 0
                if wait.has_gathered_all and self._spread_accounts:
                    is_open &= ~self._is_short_of_spread_account(outcomes.answers)
                if not is_open.all():
                    wait.close()
                    self._respond(outcomes, is_open)
        except CallFailed as call_error:
            error = call_error
        finally:
            wait.close()
            self._finish(error)

    async def _log(self, wait: RecallWait, deadline_s: float, marks: bytes) -> StepBatchResult:
        """Log the steps with `marks`. A step that needs another mark because of a debt stays underfunded."""
        use = classify_steps(self._replica, self._record)
        is_indebted = self._replica.recalls.find_indebted_sides(use, marks)
        if wait.has_gathered_all:  # A spread account gets no mark, but the round has paid its debts as far as possible.
            is_indebted &= ~use.select(self._spread_accounts)
        is_logged = ~np.logical_or.reduceat(is_indebted.any(axis=1), self._record.steps["first_row"])
        underfunded = build_provisional_responses(len(is_logged), SHORT)
        if not is_logged.any():
            return StepBatchResult(underfunded, 0)
        record, caller = select_callers_steps(self._record, self._caller, is_logged)
        write = await self._replica.submit(wrap_steps(record, caller, deadline_s, marks))
        responses = join_responses(write)
        return StepBatchResult(merge_responses(underfunded, np.flatnonzero(is_logged), responses), write.log_index)

    def _is_short_of_spread_account(self, answers: StepResponses) -> Mask:
        accounts = accounts_in_doubt(self._record, answers.entries, np.arange(len(answers.entries)))
        ids = (account[:2].tobytes() for account in accounts)
        return np.array([account in self._spread_accounts or is_share_id(account) for account in ids])

    def _respond(self, outcomes: StepBatchResult, is_open: Mask) -> None:
        responses = split_step_responses(outcomes.answers, [1] * len(is_open))
        for key, response, is_step_open in zip(build_step_keys(self._record), responses, is_open, strict=True):
            if not is_step_open:
                self._resolve(key, StepBatchResult(response, outcomes.log_index))
        self._record, self._caller = select_callers_steps(self._record, self._caller, is_open)

    def _finish(self, error: CallFailed | None) -> None:
        """Give the remaining steps the error, or else report them as underfunded.

        Under overload they are reported as in doubt, because an error would fail the other steps of their request too.
        """
        flag = SHORT
        if error is not None and error.fault.reason == Reason.OVERLOADED:
            error, flag = None, IN_DOUBT
        for key in build_step_keys(self._record):
            self._resolve(key, error or StepBatchResult(build_provisional_responses(1, flag), 0))

    def _resolve(self, key: bytes, result: StepBatchResult | CallFailed) -> None:
        future = self._replica.recalls.pending_steps[key]
        future.set_result(result)
        is_stored = isinstance(result, StepBatchResult) and not result.answers.entries["flags"][0] & IN_DOUBT
        retention_s = RESPONSE_RETENTION_S if is_stored else STEP_WAIT_S_MAX
        asyncio.get_running_loop().call_later(retention_s, _forget, self._replica, key, future)
