"""The short path of Raft, which replicates one small record while nothing else is in flight.

The general path collects work for a turn, so that many records share one message and one sync. A single record has
nothing to share them with, so each step runs as soon as its event arrives:

1. The leader sends the record to its fastest followers, and then writes and syncs its own copy (`propose`).
2. Each of those followers writes and syncs the record, and then acknowledges it (`append`).
3. The acknowledgement that completes the quorum commits and delivers the record (`commit`).

Each step returns False, having changed nothing, unless all of its conditions hold. The general path then does that
step. The steps are independent: a record that was proposed on one path can be appended or committed on the other.

The safety rules are not repeated here. `RaftLog.propose` has checked leadership and capacity, `MessageDispatcher` has
checked that an append continues the log, `AckTracker` acknowledges only durable records, and `RaftCore.commit` applies
the commit rule.
"""

from typing import Final

from crc32c import crc32c

from engine import short_path
from engine.replication.raft.components import RaftComponents
from engine.replication.transport.frames import ReceivedRecord
from engine.replication.transport.messages import Append

_NO_INDEX: Final = -1


class SingleRecordPath:
    """Sends, syncs, acknowledges and commits a single record without waiting for a turn."""

    def __init__(self, components: RaftComponents) -> None:
        self._core, self._log, self._sender = components.core, components.wal.segmented_log, components.sender
        self._acks, self._transport = components.acks, components.transport
        self._proposed_index = _NO_INDEX
        """The index of the last record that `propose` sent."""

    def propose(self, record: bytes, log_index: int) -> bool:
        """On the leader, send the record that will be at `log_index`, and append and sync it.

        The record is sent first, so that the followers sync at the same time as the leader.
        """
        if not (self._sender.is_idle() and self._log.can_append_now(len(record)) and short_path.is_taken()):
            return False
        checksum = crc32c(record)
        if self._core.nodes:
            self._sender.send_single(record, checksum)
        self._log.append_now(self._core.term, record, checksum)
        if self._core.nodes:
            self._sender.defer_single(log_index, len(record))
        self._proposed_index = log_index
        return True

    def append(self, leader: str, append: Append, records: list[ReceivedRecord]) -> bool:
        """On a follower, append, sync and acknowledge the only record of an append that continues this log.

        The leader must have committed all earlier records. Otherwise more appends are probably on their way, and they
        should share one sync.
        """
        if len(records) != 1 or append.commit_index != append.previous_index:
            return False
        record, log_index, term, checksum = records[0]
        if not (self._log.can_append_now(len(record)) and short_path.is_taken()):
            return False
        self._log.append_now(term, record, checksum)
        self._acks.record_match(leader, append.term, log_index)
        due_ack = self._acks.take_due_ack(append.term, self._log.durable_index)
        if due_ack is not None:
            self._transport.send_now(*due_ack)
        return True

    def commit(self) -> bool:
        """On the leader, commit the record that `propose` sent, if a quorum has it and no record follows it."""
        core, quorum_index = self._core, self._sender.quorum_index
        if not (core.is_leader and quorum_index == self._proposed_index == self._log.index.last_index):
            return False
        self._proposed_index = _NO_INDEX
        if not short_path.is_taken():
            return False
        core.commit(quorum_index)
        self._sender.note_single_committed()
        return True
