"""Dispatches each message from a peer to the Raft component that handles it."""

from collections.abc import Callable
from math import ceil, inf
from typing import Any, Final

from engine import short_path
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.components import RaftComponents
from engine.replication.raft.follower_acks import StalenessTracker
from engine.replication.transport.frames import ReceivedRecord, split_records
from engine.replication.transport.messages import (
    Ack,
    AddressAnnouncement,
    AnyMessage,
    Append,
    ClockRequest,
    ClockResponse,
    PreVote,
    PreVoteRequest,
    Promote,
    ReplicaProgress,
    SnapshotAck,
    SnapshotPiece,
    StaleTerm,
    TimeoutNow,
    Vote,
    VoterAnnouncement,
    VoteRequest,
)

UNCONFIRMED_S_MAX: Final = 1e9
"""Upper limit on the seconds that a leader reports as having passed since a majority last confirmed it.

A leader that no majority has confirmed yet reports this value.
"""


def _is_from_blank_replica(message: AnyMessage) -> bool:
    """Return whether a replica with no records and no vote could have sent this message."""
    if isinstance(message, ReplicaProgress):
        return not message.log_index
    if isinstance(message, PreVote):
        return not message.granted
    return isinstance(message, ClockRequest | ClockResponse | VoterAnnouncement | AddressAnnouncement)


class MessageDispatcher:
    """Routes incoming peer messages to the Raft components, one message at a time."""

    def __init__(self, components: RaftComponents, freshness: StalenessTracker) -> None:
        """Set up a handler per Raft message type. `freshness` receives the commit indexes that leaders report."""
        self._components = components
        self.freshness = freshness
        self._polled_at_s = -inf
        """When the leader last polled this follower's clock, and got an acknowledgement with the response."""
        self._followed_at_s: dict[str, float] = {}
        """Per voting peer, the latest time at which its Raft term is known to have been no higher than this
        replica's.
        """
        self._handlers: dict[type, Callable[[str, Any, memoryview], bool | None]] = {
            Append: self._handle_append,
            Ack: self._handle_ack,
            StaleTerm: self._handle_stale_term,
            VoteRequest: self._handle_vote_request,
            Vote: self._handle_vote,
            PreVoteRequest: self._handle_pre_vote_request,
            PreVote: self._handle_pre_vote,
            TimeoutNow: self._handle_timeout_now,
            Promote: self._handle_promote,
            SnapshotPiece: self._handle_snapshot_piece,
            SnapshotAck: self._handle_snapshot_ack,
            ClockRequest: self._handle_clock_request,
            ClockResponse: self._handle_clock_response,
            VoterAnnouncement: self._handle_voters,
            AddressAnnouncement: self._handle_addresses,
            ReplicaProgress: self._handle_progress,
        }

    def dispatch(self, peer: str, message: AnyMessage, payload: memoryview) -> bool | None:
        """Pass one message from a peer replica to the handler for its type.

        Returns True if the message leaves nothing to write or send, as on the short path (`sender`).
        Raises `FrameRefused` for a corrupt payload, or `EngineStopped` for a safety violation.
        """
        if peer in self._components.membership.provisional_peers:
            self._check_provisional_peer(peer, message)
        handler = self._handlers.get(type(message))
        return None if handler is None else handler(peer, message, payload)

    def handle_partial_message(self, peer: str) -> None:
        """Treat a part of a large message from the leader as a heartbeat, and respond to it.

        Real heartbeats queue behind that message, which can take longer than an election timeout on a distant link.
        """
        core = self._components.core
        if not core.is_taking_over and self._components.acks.repeat_ack(peer, core.term):
            self._components.election.record_leader_message(core.term)
            core.postpone_campaign(core.random_timeout_s())

    def reject_append(self, peer: str, next_index: int, *, reset: bool) -> None:
        """Report to the leader that its append was not accepted. With `reset`, it must resend from `next_index`."""
        learner = not self._components.membership.voter
        self._components.transport.send(peer, Ack(self._components.core.term, next_index, reset, False, learner))

    def update_leader_staleness(self) -> None:
        """Update the staleness tracker from this leader's own commit and applied indexes."""
        core = self._components.core
        self._note_committed(core.commit_index, self._confirmed_at_s())
        self.freshness.record_applied(core.applied_index)

    def _confirmed_at_s(self) -> float:
        """Return when a majority last confirmed this leader. Another leader may have been elected since then."""
        confirmation_times_s = sorted(
            self._followed_at_s.get(peer, -inf) for peer in self._components.electorate.other_voters
        )
        peers_needed = (len(confirmation_times_s) + 1) // 2
        return confirmation_times_s[-peers_needed] if peers_needed else self._components.now()

    def _note_committed(self, commit_index: int, at_s: float) -> None:
        """Pass a commit index to the staleness tracker, if a record of the current term is committed at that index.

        A new leader does not know everything that its predecessors committed until it commits a record of its own term.
        """
        if self.freshness.would_record(at_s):
            wal = self._components.wal
            local_index = min(commit_index, wal.last_index)
            if local_index >= wal.base_index and wal.term_at(local_index) == self._components.core.term:
                self.freshness.record_commit(commit_index, at_s)

    def _check_provisional_peer(self, peer: str, message: AnyMessage) -> None:
        """Durably accept a peer's replacement data folder before any of its messages can affect an election or commit.

        An idle replacement reaches this check too, because it sends a clock request every second.
        """
        if self._components.core.leader is not None or not _is_from_blank_replica(message):
            self._components.membership.confirm_replacement(peer)

    def _handle_append(self, peer: str, append: Append, payload: memoryview) -> bool:
        components = self._components
        if append.term < components.core.term:
            components.transport.send(peer, StaleTerm(components.core.term))
            return False
        records = split_records(append, payload)
        if components.installer.active:
            self._record_leader_message(peer, append.term)
            self.reject_append(peer, components.wal.last_index + 1, reset=False)
            return False
        extends_log = self._extends_log(peer, append)
        is_acknowledged = extends_log and self._append_single(peer, append, records)
        self._record_leader_message(peer, append.term)
        if extends_log:
            components.message_filter.forget(peer)
            components.core.extend([] if is_acknowledged else records, append.commit_index)
            if not (is_acknowledged or self._is_ack_redundant(peer, append.term)):
                components.acks.record_match(peer, append.term, components.wal.last_index)
        else:
            self._filter_and_deliver(peer, append, records)
        if append.hashed_index:
            components.hashes.record_from_leader(append.hashed_index, append.state_hash)
        self._note_committed(append.commit_index, components.clocks.earliest_send_time_s(peer))
        return is_acknowledged

    def _append_single(self, leader: str, append: Append, records: list[ReceivedRecord]) -> bool:
        """Append, sync and acknowledge the only record of an append that continues this log, on the short path.

        The leader must have committed all earlier records. Otherwise more appends are probably on their way, and they
        should share one sync.
        """
        if len(records) != 1 or append.commit_index != append.previous_index:
            return False
        (record, log_index, term, checksum), components = records[0], self._components
        log = components.wal.segmented_log
        if not (log.can_append_now(len(record)) and short_path.is_taken()):
            return False
        log.append_now(term, record, checksum)
        components.acks.record_match(leader, append.term, log_index)
        if (due_ack := components.acks.take_due_ack(append.term, log.durable_index)) is not None:
            components.transport.send_now(*due_ack)
        return True

    def _is_ack_redundant(self, leader: str, term: int) -> bool:
        """Return whether a heartbeat's response would only repeat the one that the leader's last clock poll got."""
        components = self._components
        is_recent = components.now() - self._polled_at_s < components.clocks.poll_interval_s
        return is_recent and components.acks.has_acknowledged(leader, term, components.wal.last_index)

    def _extends_log(self, peer: str, append: Append) -> bool:
        """Return whether an append comes from the current leader and starts at the end of this log, as most do."""
        wal = self._components.wal
        starts_at_log_end = append.previous_index == wal.last_index and append.previous_term == wal.last_term
        return starts_at_log_end and self._components.core.is_following(peer, append.term)

    def _filter_and_deliver(self, peer: str, append: Append, records: list[ReceivedRecord]) -> None:
        """Handle an append message that does not start at the end of this log or comes from a new leader.

        Records that this log already has are removed, and the remainder is passed to PySyncObj.
        """
        filtered_append = self._components.message_filter.filter_append(peer, append, records)
        self._components.core.deliver(peer, filtered_append.deliver)
        if filtered_append.response is not None and filtered_append.response.success:
            self._components.acks.record_match(
                peer, self._components.core.term, filtered_append.response.next_index - 1
            )
        elif filtered_append.response is not None:
            self.reject_append(peer, filtered_append.response.next_index, reset=filtered_append.response.reset)

    def _handle_ack(self, peer: str, ack: Ack, _: memoryview) -> bool:
        components = self._components
        if not components.message_filter.counts_ack(ack, components.core.term):
            components.core.adopt_term(ack.term)
            return False
        if not components.core.is_leader:
            return False
        components.sender.handle_ack(peer, ack)
        if not ack.learner:
            self._followed_at_s[peer] = components.clocks.earliest_send_time_s(peer)
        return components.sender.commit_single()

    def _handle_vote_request(self, peer: str, request: VoteRequest, _: memoryview) -> None:
        if self._may_vote and self._components.electorate.has_current_voters(peer):
            message = {"last_log_index": request.last_index, "last_log_term": request.last_term}
            self._components.core.deliver(peer, {"type": "request_vote", "term": request.term, **message})

    def _handle_vote(self, peer: str, vote: Vote, _: memoryview) -> None:
        if peer in self._components.electorate.other_voters and self._components.message_filter.counts_vote(
            peer, vote.term, self._components.core.term
        ):
            self._components.core.deliver(peer, {"type": "response_vote", "term": vote.term})

    def _handle_timeout_now(self, peer: str, message: TimeoutNow, _: memoryview) -> None:
        if self._may_vote and self._components.electorate.may_campaign:
            self._components.core.handle_timeout_now(peer, message.term)

    def _handle_promote(self, peer: str, promote: Promote, _: memoryview) -> None:
        is_from_current_leader = promote.term == self._components.core.term and peer == self._components.core.leader
        knows_voters = self._components.electorate.is_known
        if is_from_current_leader and knows_voters and self._components.wal.durable_index >= promote.index:
            self._components.membership.promote()

    def _handle_snapshot_piece(self, peer: str, piece: SnapshotPiece, payload: memoryview) -> None:
        if piece.term < self._components.core.term:
            return self._components.transport.send(peer, StaleTerm(self._components.core.term))
        self._record_leader_message(peer, piece.term)
        heartbeat = {"type": "append_entries", "term": piece.term, "commit_index": self._components.core.commit_index}
        self._components.core.deliver(peer, heartbeat)
        if self._components.installer.has_record(piece.index, piece.index_term):
            return self._components.transport.send(
                peer, SnapshotAck(piece.term, piece.index, piece.size, installed=True)
            )
        return self._components.transport.send(peer, self._components.snapshots_in.handle_piece(piece, payload))

    def _handle_snapshot_ack(self, peer: str, ack: SnapshotAck, _: memoryview) -> None:
        if ack.term == self._components.core.term and self._components.core.is_leader:
            installed_index = self._components.snapshots_out.handle_ack(peer, ack)
            if installed_index is not None:
                self._components.sender.resume_after_snapshot(peer, installed_index)
                self._components.catch_up_retention.track_follower(peer, installed_index)

    def _handle_stale_term(self, _: str, message: StaleTerm, __: memoryview) -> None:
        self._components.core.adopt_term(message.term)

    def _handle_pre_vote_request(self, peer: str, request: PreVoteRequest, _: memoryview) -> bool:
        self._components.transport.send_now(peer, self._components.election.handle_pre_vote_request(peer, request))
        return True

    def _handle_pre_vote(self, peer: str, response: PreVote, _: memoryview) -> bool:
        self._components.election.handle_pre_vote(peer, response)
        self._components.read_index.handle_response(peer, response)
        return self._components.core.is_leader and bool(self._components.read_index.rounds)

    def _handle_clock_request(self, peer: str, request: ClockRequest, _: memoryview) -> bool:
        electorate = self._components.electorate
        if self._components.core.is_leader and not (peer in electorate.other_voters and electorate.is_majority(2)):
            unconfirmed_s = min(self._components.now() - self._confirmed_at_s(), UNCONFIRMED_S_MAX)
            self._components.backlog.send_report(peer, ceil(max(unconfirmed_s, 0) * 1000))
        self._components.clocks.handle_request(peer, request)
        if self._components.acks.repeat_ack(peer, self._components.core.term):
            self._polled_at_s = self._components.now()
        elif self._components.core.is_leader:  # A leader has nothing else to do, so it needs no turn.
            self._components.transport.flush()
            return True
        return False

    def _handle_clock_response(self, peer: str, response: ClockResponse, _: memoryview) -> bool:
        self._components.clocks.handle_response(peer, response, self._components.backlog.unconfirmed_s.pop(peer, 0.0))
        return True

    def _handle_voters(self, peer: str, message: VoterAnnouncement, _: memoryview) -> None:
        # The term in which this voter set was made had a leader, so a leader of an earlier term must step down before
        # it can use the set.
        self._components.core.adopt_term(message.made_in)
        self._components.electorate.handle_voters(peer, message)

    def _handle_addresses(self, peer: str, message: AddressAnnouncement, _: memoryview) -> None:
        self._components.addresses.handle_announcement(peer, message)

    def _handle_progress(self, peer: str, message: ReplicaProgress, _: memoryview) -> None:
        self._components.backlog.handle_report(peer, message)
        self._components.membership.note_format_level(peer, message.format_level)

    @property
    def _may_vote(self) -> bool:
        return self._components.membership.voter and not self._components.installer.active

    def _record_leader_message(self, peer: str, term: int) -> None:
        core = self._components.core
        if term == core.term and core.is_leader:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"both replica {peer} and this replica lead in term {term}, so a replica has lost its stored vote: "
                "find out which data folder was rolled back or wiped, and replace that replica",
            )
        self._components.election.record_leader_message(term)
