"""Takes one part of a `Step` request through the log with callbacks (`step_requests`).

A part is validated and admitted before `start` returns, and ends in the callback that delivers its record's results.
It gets a task only if it must read stored state or wait for something other than the log, or if a result has a flag.
The task continues with the functions that recovery workers, recalls and callers' batches use.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from itertools import accumulate
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from engine import short_path
from engine.core.cross_group.runs.results import encode_results
from engine.core.cross_group.step_record import PAYLOAD_HEADER, is_run_payload
from engine.core.cross_group.step_responses import STEP_RESPONSE, encode_step_responses
from engine.core.formats.records import as_words
from engine.messages.batch import Batch, find_item_faults, refuse_commands, require_count
from engine.messages.moved_amounts import mask_open_amounts
from engine.rpc.faults import CALLER_CANCELLED, INTERNAL_ERROR, CallFailed, Fault, Reason, after_unknown, invalid
from engine.rpc.short_calls import CallContinuation
from engine.rpc.wire.posts import serialize_log_index, serialize_packed_results
from engine.rpc.wire.steps import MUST_WAIT, encode_answers
from engine.service.api.post_requests import PostRequest, finish_post, serve_post
from engine.service.callers import (
    RequestMetadata,
    bind_to_placement,
    must_check_ids,
    require_current_router,
)
from engine.service.cross_group.id_claims import describe_claims, require_own_claims
from engine.service.cross_group.runs import handle_runs, mask_skipped_rows, read_valid_runs
from engine.service.cross_group.step_validation import read_valid_steps
from engine.service.cross_group.transaction_steps import handle_steps, has_obstacle, resolve_step_flags
from engine.service.lookups import is_probably_stored
from engine.service.pipeline.claim_queue import ClaimSubmission
from engine.service.pipeline.completion import Completion
from engine.service.pipeline.run_queue import RunSubmission
from engine.service.pipeline.step_queue import StepSubmission
from engine.service.pipeline.submission import Caller, MustWait, Submission, ends_in_open_chain
from engine.service.pipeline.write_scope import WriteScope
from engine.service.replica import Replica
from engine.service.split.buckets import may_have_retries
from engine.service.split.underfunded_steps import StepBatchResult

LOG: Final = logging.getLogger(__name__)

Answers: TypeAlias = tuple[bytes, int]
"""The encoded answers of a part, and the log index that they reflect."""
Lookup: TypeAlias = Callable[[Replica, bytes, Caller, float], Coroutine[Any, Any, bytes]]

_BUG_MESSAGE: Final = "a part of a cross-group request failed with an unexpected error: report this as a bug"
_FLAGS_OFFSET: Final = PAYLOAD_HEADER.size + 1
"""The offset of the first step's flags in encoded responses."""


class Part(ABC):
    """Work for one group that succeeds or fails on its own. Use it only on the event loop."""

    response: bytes | Fault
    """The serialized `PartResponse` or the fault, after the part has ended."""
    continuation: CallContinuation | None = None
    _done: Completion | None = None

    def __init__(self, replica: Replica, caller: Caller, sender: RequestMetadata, deadline_s: float) -> None:
        """`deadline_s` is in event loop time."""
        self._replica, self._caller, self._sender, self._deadline_s = replica, caller, sender, deadline_s

    def start(self, rows: memoryview, payload: bytes, on_end: Callable[[], None]) -> None:
        """Queue the part without waking the batcher. `on_end` is called once, possibly before this returns."""
        self._on_end = on_end
        try:
            self._submit(rows, payload)
        except MustWait:
            self._end(MUST_WAIT)
        except CallFailed as error:
            self._end(error.fault)
        except Exception:
            LOG.exception(_BUG_MESSAGE)
            self._end(INTERNAL_ERROR)

    def cancel(self) -> None:
        """End the part unless it has ended. Rows that are still queued are not logged."""
        if self.continuation is not None:
            self.continuation.cancel()
        elif self._done is not None:
            self._done.cancel()

    @abstractmethod
    def _submit(self, rows: memoryview, payload: bytes) -> None:
        """Admit the part, or continue it in a task. Raises `CallFailed` or `MustWait`."""

    def _on_admitted(self, done: Completion, release: Callable[[], None], respond: Callable[[], None]) -> None:
        """Call `release` after an admitted request has ended, and `respond` before that unless it has failed."""

        def end() -> None:
            try:
                if done.cancelled():
                    self._end(CALLER_CANCELLED)
                elif isinstance(error := done.exception(), CallFailed):
                    self._end(error.fault)
                else:
                    respond()
            except Exception:  # The exception would otherwise end the process, because a record is being applied.
                LOG.exception(_BUG_MESSAGE)
                if hasattr(self, "_on_end"):
                    self._end(INTERNAL_ERROR)
            release()

        self._done, done.on_end = done, end

    def _answer(self, answers: bytes, log_index: int) -> None:
        if self._has_unlogged_texts():
            self._continue(_return_answers(answers, log_index))
        else:
            self._end(encode_answers(answers, log_index))

    def _has_unlogged_texts(self) -> bool:
        return bool(self._caller.texts) and not self._replica.batcher.has_applied_texts(self._caller.texts)

    def _continue(self, rest: Coroutine[Any, Any, Answers]) -> None:
        def end(response: bytes | Fault) -> None:
            rest.close()  # A task that is cancelled before it starts never awaits the coroutine.
            self._end(response)

        self.continuation = CallContinuation(self._finish(rest), self._deadline_s, end)

    async def _finish(self, rest: Coroutine[Any, Any, Answers]) -> bytes:
        try:
            answers = await rest
        except MustWait:
            return MUST_WAIT
        try:  # The sender may omit these texts from now on, even if their rows needed no log record.
            if self._has_unlogged_texts():
                await self._replica.log_texts(self._caller.texts, self._deadline_s, frees=True)
        except CallFailed as error:
            raise CallFailed(after_unknown(error.fault)) from error
        return encode_answers(*answers)

    def _end(self, response: bytes | Fault) -> None:
        self.response, on_end = response, self._on_end
        del self._on_end  # It refers to the request, which refers to this object.
        on_end()


class StepsPart(Part):
    """Ordinary steps, or runs and settlements."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        replica, caller, deadline_s = self._replica, self._caller, self._deadline_s
        if caller.epoch is not None:
            require_current_router(caller.epoch, self._sender, replica)
            if len(rows) and must_check_ids(self._sender, replica):
                self._caller = caller = replace(caller, has_unclaimed_ids=True)
        group, done = replica.identity.group, Completion()
        submission: StepSubmission | RunSubmission
        if is_run_payload(payload):
            request, settled_count = read_valid_runs(rows, payload, group)
            submission = RunSubmission(request, settled_count, caller, deadline_s, done)
            is_held = replica.prepare_gate.has_waiters or mask_skipped_rows(replica, request) is not None
        else:
            submission = StepSubmission(read_valid_steps(bytes(rows), payload, group), caller, deadline_s, done)
            is_held = has_obstacle(replica, submission)
        self._submission = submission
        if is_held or not (replica.can_admit_steps(submission) and short_path.is_taken()):
            self._continue(self._submit_after_waiting())
        else:
            self._on_admitted(done, replica.admit_steps(submission), self._respond)

    def _respond(self) -> None:
        submission = self._submission
        if isinstance(submission, RunSubmission):
            self._answer(encode_results(submission.results), submission.log_index)
            return
        answers = encode_step_responses(submission.joined_responses())
        if any(answers[_FLAGS_OFFSET :: STEP_RESPONSE.itemsize][: submission.count]):
            self._continue(self._resolve_flags(submission))
        else:
            self._answer(answers, submission.log_index)

    async def _submit_after_waiting(self) -> Answers:
        replica, submission, caller, deadline_s = self._replica, self._submission, self._caller, self._deadline_s
        with WriteScope():
            if isinstance(submission, RunSubmission):
                results, log_index = await handle_runs(replica, submission.record, caller, deadline_s)
                return encode_results(results), log_index
            is_retry = caller.attempt > 1
            result = await handle_steps(replica, submission.record, caller, deadline_s, check_stored_first=is_retry)
        return encode_step_responses(result.answers), result.log_index

    async def _resolve_flags(self, submission: StepSubmission) -> Answers:
        result = StepBatchResult(submission.joined_responses(), submission.log_index)
        with WriteScope(submission):
            result = await resolve_step_flags(self._replica, submission.record, result, self._caller, self._deadline_s)
        return encode_step_responses(result.answers), result.log_index


class TransfersPart(Part):
    """Transfers and chains that run entirely in this group."""

    caller_rows: list[int]
    """The number of rows of each caller."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        replica, sender = self._replica, self._sender
        if must_check_ids(sender, replica):
            self._caller = replace(self._caller, has_unclaimed_ids=True)
        require_current_router(sender.epoch or 0, sender, replica)
        transfers = as_words(rows)
        require_count(len(transfers), "rows")
        if rows.readonly or not transfers.flags.aligned:
            transfers = transfers.copy()
        refuse_commands(transfers)
        for end in accumulate(self.caller_rows[:-1]):
            if end and ends_in_open_chain(transfers[:end]):
                raise build_invalid_part_error(
                    "a router's request is malformed: it assigns the legs of one chain to different callers; report "
                    "this as a bug"
                )
        self._transfers, self._caller = transfers, (caller := bind_to_placement(self._caller, replica))
        batcher, done = replica.batcher, Completion()
        self._submission = submission = batcher.wrap(transfers, caller, self._deadline_s, done)
        if (
            find_item_faults(transfers, [])
            or replica.recalls.needs_attention(transfers)
            or is_probably_stored(replica, transfers[-1:])
            or not (batcher.can_admit(submission) and short_path.is_taken())
        ):
            self._continue(self._post(None))
        else:
            self._on_admitted(done, batcher.admit(submission, caller.texts), self._respond)

    def _respond(self) -> None:
        replica, submission = self._replica, self._submission
        if (
            submission.missing
            or not submission.has_no_flags
            or mask_open_amounts(self._transfers) is not None
            or (replica.recalls.buckets.has_buckets and may_have_retries(submission.results))
        ):
            self._continue(self._post(submission))
        else:
            log_index = serialize_log_index(replica.identity.group, submission.log_index)
            self._answer(serialize_packed_results(bytes(submission.packed_results), log_index), 0)

    async def _post(self, ended: Submission | None) -> Answers:
        """Post the transfers like a caller's batch, or continue from their ended submission."""
        caller = self._caller
        batch = Batch(self._transfers, True, caller.attempt, [], caller.is_shared, caller.texts)
        request = PostRequest(batch, [], caller, self._sender)
        if ended is None:
            return await serve_post(self._replica, request, self._deadline_s, None), 0
        return await finish_post(self._replica, request, ended, self._deadline_s, None), 0


class ClaimsPart(Part):
    """Claims of ids that hash to this group's slots."""

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        replica = self._replica
        require_own_claims(replica, payload)
        if not (settings := replica.settings()).unique_ids:  # The setting must be logged first.
            raise MustWait
        self._submission = ClaimSubmission(payload, done := Completion(), self._deadline_s)
        caller = Caller(self._caller.identity, 1, epoch=settings.placement_epoch)
        self._on_admitted(done, replica.batcher.admit_claims(self._submission, caller), self._respond)

    def _respond(self) -> None:
        are_all_first = 0 not in self._submission.is_first
        self._answer(b"" if are_all_first else describe_claims(self._submission).SerializeToString(), 0)


class LookupPart(Part):
    """A lookup that a router needs for its plans. It always has a task, because it may wait for a read barrier."""

    lookup: Lookup

    def _submit(self, rows: memoryview, payload: bytes) -> None:
        self._continue(self._look_up(payload))

    async def _look_up(self, payload: bytes) -> Answers:
        answers = await self.lookup(self._replica, payload, self._caller, self._deadline_s)
        return answers, self._replica.machine.applied_index


def build_invalid_part_error(message: str) -> CallFailed:
    """Return the error for a malformed part."""
    # STEPS_UNREADABLE would tell a router of 0.2.2 that this leader does not know combined requests.
    return CallFailed(invalid(Reason.REQUEST_INVALID, message, field="parts"))


async def _return_answers(answers: bytes, log_index: int) -> Answers:
    return answers, log_index
