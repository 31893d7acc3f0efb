"""Filters peer messages before PySyncObj sees them, to work around flaws 1 to 4.

PySyncObj truncates everything after `prevLogIdx`, including matching and committed records (flaw 1). It lets responses
to pipelined appends overwrite its back-off (flaw 2). It accepts a commit index from a message that verified nothing
(flaw 3). It counts acknowledgements from earlier terms and duplicate votes (flaw 4). Each `Append` is therefore trimmed
to its new records, or answered without PySyncObj. This module performs no I/O.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.transport.frames import ReceivedRecord
from engine.replication.transport.messages import Ack, Append

REJECTION_REPEAT_S: Final = 0.25
"""Interval at which a follower repeats its rejection of the leader's append, in case the rejection was lost.

Pipelined appends share one rejection.
"""

PySyncObjMessage = dict[str, Any]
"""A message in PySyncObj's dictionary format."""


class FilteredLogView(Protocol):
    """The view of the local log that `MessageFilter` needs."""

    @property
    def base_index(self) -> int:
        """The oldest log index whose Raft term is still known. All records up to it are committed."""

    @property
    def last_index(self) -> int:
        """The index of the newest record."""

    @property
    def commit_index(self) -> int:
        """The highest committed index. Records up to it must never change."""

    def term_at(self, log_index: int) -> int:
        """Return the term of the record at an index between `base_index` and `last_index`."""


class AppendResponse(NamedTuple):
    """A follower's response to an append message: an `Ack` without the term, which is added when it is sent."""

    next_index: int
    reset: bool
    success: bool


class FilteredAppend(NamedTuple):
    """A filtered append: the message to pass to PySyncObj, and an optional direct response to the leader."""

    deliver: PySyncObjMessage
    response: AppendResponse | None


class _Rejection(NamedTuple):
    term: int
    hint: int
    sent_at_s: float


class MessageFilter:
    """Trims or rejects appends, and drops stale acknowledgements and duplicate votes, before PySyncObj sees them."""

    def __init__(self, log: FilteredLogView, now: Callable[[], float]) -> None:
        """Start with no remembered rejections or votes. `now` returns monotonic time in seconds."""
        self._log = log
        self._now = now
        self._rejections: dict[str, _Rejection] = {}
        self._voters: set[tuple[int, str]] = set()

    def forget(self, peer: str) -> None:
        """Forget that an append message from `peer` was rejected, after a disconnect or an accepted append."""
        self._rejections.pop(peer, None)

    def counts_vote(self, peer: str, term: int, current_term: int) -> bool:
        """Return whether this is the peer's first vote in the current term. PySyncObj would count duplicates."""
        if term != current_term or (term, peer) in self._voters:
            return False
        self._voters = {voter for voter in self._voters if voter[0] == term} | {(term, peer)}
        return True

    @staticmethod
    def counts_ack(ack: Ack, current_term: int) -> bool:
        """Return whether an acknowledgement belongs to the current term.

        Acknowledgements from other terms must be ignored (PySyncObj flaw 4 in `engine.replication.raft`).
        """
        return ack.term == current_term

    def filter_append(self, peer: str, append: Append, records: list[ReceivedRecord]) -> FilteredAppend:
        """Reduce the leader's append message to the records that this log is missing (PySyncObj flaw 1).

        If the message does not match this log, reject it once with the index to resend from (PySyncObj flaw 2).
        """
        log = self._log
        previous_index = append.previous_index
        if previous_index > log.last_index or (
            previous_index >= log.base_index and log.term_at(previous_index) != append.previous_term
        ):
            return self._reject(peer, append)
        self._rejections.pop(peer, None)
        if previous_index < log.base_index:
            return self._trim_below_base(append, records)
        return self._trim(append, previous_index, append.previous_term, records)

    def _trim_below_base(self, append: Append, records: list[ReceivedRecord]) -> FilteredAppend:
        """Remove from an append message the records that this log has already discarded.

        Those records are committed, so they must equal the leader's.
        """
        log = self._log
        skipped_count = log.base_index - append.previous_index
        if len(records) <= skipped_count:
            return self._reduce_to_heartbeat(
                append, log.commit_index, AppendResponse(log.base_index + 1, reset=False, success=True)
            )
        return self._trim(append, log.base_index, log.term_at(log.base_index), records[skipped_count:])

    def _trim(self, append: Append, previous: int, previous_term: int, records: list[ReceivedRecord]) -> FilteredAppend:
        log = self._log
        last_index, matching_count = log.last_index, 0
        for _, log_index, term, _ in records:
            if log_index > last_index or log.term_at(log_index) != term:
                break
            previous, previous_term, matching_count = log_index, term, matching_count + 1
        records = records[matching_count:] if matching_count else records
        if previous < last_index and not records:
            return self._reduce_to_heartbeat(
                append, min(append.commit_index, previous), AppendResponse(previous + 1, False, True)
            )
        if previous < last_index and previous < log.commit_index:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"the leader tried to replace record {previous + 1}, but records up to {log.commit_index} are "
                "committed here, so the logs have diverged: stop the group and compare its replicas with `verify` "
                "and `audit`",
            )
        return FilteredAppend(_build_library_append(append, previous, previous_term, records), None)

    def _reject(self, peer: str, append: Append) -> FilteredAppend:
        rejection, now = self._rejections.get(peer), self._now()
        commit_index = self._log.commit_index
        if (
            rejection is not None
            and rejection.term == append.term
            and append.previous_index >= rejection.hint
            and now - rejection.sent_at_s < REJECTION_REPEAT_S
        ):
            return self._reduce_to_heartbeat(
                append, commit_index, AppendResponse(self._log.last_index + 1, False, False)
            )
        hint = self._find_resend_index(append.previous_index)
        self._rejections[peer] = _Rejection(append.term, hint, now)
        return self._reduce_to_heartbeat(append, commit_index, AppendResponse(hint, reset=True, success=False))

    def _find_resend_index(self, previous: int) -> int:
        """Return the log index from which the leader should resend after a rejected append.

        If this log is too short, that is the index after its end. Otherwise it is the first uncommitted index of the
        conflicting term.
        """
        log = self._log
        if previous > log.last_index:
            return log.last_index + 1
        conflicting_term, hint = log.term_at(previous), previous
        floor = max(log.commit_index, log.base_index) + 1
        while hint > floor and log.term_at(hint - 1) == conflicting_term:
            hint -= 1
        return hint

    def _reduce_to_heartbeat(self, append: Append, commit_index: int, response: AppendResponse) -> FilteredAppend:
        """Replace an append message with a heartbeat that commits only records known to match the leader's log.

        This works around PySyncObj flaw 3.
        """
        commit_index = max(commit_index, self._log.commit_index)
        return FilteredAppend({"type": "append_entries", "term": append.term, "commit_index": commit_index}, response)


def _build_library_append(
    append: Append, previous: int, previous_term: int, records: list[ReceivedRecord]
) -> PySyncObjMessage:
    return {
        "type": "append_entries",
        "term": append.term,
        "commit_index": append.commit_index,
        "prevLogIdx": previous,
        "prevLogTerm": previous_term,
        "entries": records,
    }
