"""Dispatches each message from a peer to the Raft component that handles it."""

from collections.abc import Callable
from math import ceil, inf
from typing import Any, Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.components import Components
from engine.replication.raft.follower_acks import Freshness
from engine.replication.transport.frames import Record, split_records
from engine.replication.transport.messages import (
    Ack,
    AddressesTold,
    AnyMessage,
    Append,
    Applied,
    ClockAnswer,
    ClockRequest,
    PreVote,
    PreVoteRequest,
    Promote,
    SnapshotAck,
    SnapshotPiece,
    StaleTerm,
    TimeoutNow,
    Vote,
    VoteRequest,
    VotersTold,
)

UNCONFIRMED_S_MAX: Final = 1e9
"""The unconfirmed time that a leader reports if no majority has confirmed it yet."""


def _shows_nothing(message: AnyMessage) -> bool:
    """Return whether a replica with no records and no vote could have sent this message."""
    if isinstance(message, Applied):
        return not message.log_index
    if isinstance(message, PreVote):
        return not message.granted
    return isinstance(message, ClockRequest | ClockAnswer | VotersTold | AddressesTold)


class Inbox:
    """Routes incoming peer messages to the Raft components, one message at a time."""

    def __init__(self, components: Components, freshness: Freshness) -> None:
        """`freshness` receives the commit indexes that leaders report."""
        self._components = components
        self.freshness = freshness
        self._followed_at_s: dict[str, float] = {}
        """Per voter, the latest time at which it is known to have had no later term than this replica."""
        self._takers: dict[type, Callable[[str, Any, memoryview], None]] = {
            Append: self._take_append,
            Ack: self._take_ack,
            StaleTerm: self._take_stale_term,
            VoteRequest: self._take_vote_request,
            Vote: self._take_vote,
            PreVoteRequest: self._take_pre_vote_request,
            PreVote: self._take_pre_vote,
            TimeoutNow: self._take_timeout_now,
            Promote: self._take_promote,
            SnapshotPiece: self._take_piece,
            SnapshotAck: self._take_snapshot_ack,
            ClockRequest: self._take_clock_request,
            ClockAnswer: self._take_clock_answer,
            VotersTold: self._take_voters,
            AddressesTold: self._take_addresses,
            Applied: self._take_applied,
        }

    def take(self, peer: str, message: AnyMessage, payload: memoryview) -> None:
        """Handle one message.

        Raises `FrameRefused` for a corrupt payload, or `EngineStopped` for a safety violation.
        """
        if peer in self._components.membership.on_trial:
            self._judge_successor(peer, message)
        handler = self._takers.get(type(message))
        if handler is not None:
            handler(peer, message, payload)

    def answer(self, peer: str, next_index: int, *, reset: bool) -> None:
        """Report to the leader that its append was not accepted. With `reset`, it must resend from `next_index`."""
        learner = not self._components.membership.voter
        self._components.transport.send(peer, Ack(self._components.core.term, next_index, reset, False, learner))

    def note_leading(self) -> None:
        """Update the staleness tracker from this leader's own commit and applied indexes."""
        core = self._components.core
        self._note_committed(core.commit_index, self._confirmed_at_s())
        self.freshness.applied(core.applied_index)

    def _confirmed_at_s(self) -> float:
        """Return when a majority last confirmed this leader. Another leader may have been elected since then."""
        followed_s = sorted(self._followed_at_s.get(peer, -inf) for peer in self._components.electorate.others)
        needed = (len(followed_s) + 1) // 2
        return followed_s[-needed] if needed else self._components.now()

    def _note_committed(self, commit_index: int, at_s: float) -> None:
        """Pass a commit index to the staleness tracker, if it covers a record of the current term.

        Until then, a new leader does not know everything that its predecessors committed.
        """
        if self.freshness.is_news(at_s):
            wal = self._components.wal
            local_index = min(commit_index, wal.last_index)
            if local_index >= wal.base_index and wal.term_at(local_index) == self._components.core.term:
                self.freshness.heard(commit_index, at_s)

    def _judge_successor(self, peer: str, message: AnyMessage) -> None:
        """Confirm a provisional replacement before any of its messages can count towards a decision.

        An idle replacement reaches this check too, because it sends a clock request every second.
        """
        if self._components.core.leader is not None or not _shows_nothing(message):
            self._components.membership.end_trial(peer)

    def _take_append(self, peer: str, append: Append, payload: memoryview) -> None:
        if append.term < self._components.core.term:
            return self._components.transport.send(peer, StaleTerm(self._components.core.term))
        records = split_records(append, payload)
        self._hear_leader(peer, append.term)
        if self._components.installer.active:
            return self.answer(peer, self._components.wal.last_index + 1, reset=False)
        if self._continues(peer, append):
            self._components.guard.forget(peer)
            self._components.core.extend(records, append.commit_index)
            self._components.acks.matched(peer, append.term, self._components.wal.last_index)
        else:
            self._judge(peer, append, records)
        if append.hashed_index:
            self._components.hashes.expect(append.hashed_index, append.state_hash)
        self._note_committed(append.commit_index, self._components.clocks.true_since_s(peer))
        return None

    def _continues(self, peer: str, append: Append) -> bool:
        """Return whether an append comes from the current leader and starts at the end of this log, as most do."""
        wal = self._components.wal
        fits = append.previous_index == wal.last_index and append.previous_term == wal.last_term
        return fits and self._components.core.follows(peer, append.term)

    def _judge(self, peer: str, append: Append, records: list[Record]) -> None:
        """Filter an append that does not simply extend the log, and pass the remainder to PySyncObj."""
        filtered = self._components.guard.judge(peer, append, records)
        self._components.core.deliver(peer, filtered.deliver)
        if filtered.answer is not None and filtered.answer.success:
            self._components.acks.matched(peer, self._components.core.term, filtered.answer.next_index - 1)
        elif filtered.answer is not None:
            self.answer(peer, filtered.answer.next_index, reset=filtered.answer.reset)

    def _take_ack(self, peer: str, ack: Ack, _: memoryview) -> None:
        if self._components.guard.counts_ack(ack, self._components.core.term):
            if self._components.core.is_leader:
                self._components.sender.acknowledged(peer, ack)
                if not ack.learner:
                    self._followed_at_s[peer] = self._components.clocks.true_since_s(peer)
        else:
            self._components.core.adopt_term(ack.term)

    def _take_vote_request(self, peer: str, request: VoteRequest, _: memoryview) -> None:
        if self._may_vote and self._components.electorate.trusts(peer):
            message = {"last_log_index": request.last_index, "last_log_term": request.last_term}
            self._components.core.deliver(peer, {"type": "request_vote", "term": request.term, **message})

    def _take_vote(self, peer: str, vote: Vote, _: memoryview) -> None:
        if peer in self._components.electorate.others and self._components.guard.counts_vote(
            peer, vote.term, self._components.core.term
        ):
            self._components.core.deliver(peer, {"type": "response_vote", "term": vote.term})

    def _take_timeout_now(self, peer: str, message: TimeoutNow, _: memoryview) -> None:
        if self._may_vote and self._components.electorate.may_campaign:
            self._components.core.hand_over_received(peer, message.term)

    def _take_promote(self, peer: str, promote: Promote, _: memoryview) -> None:
        current = promote.term == self._components.core.term and peer == self._components.core.leader
        electorate = self._components.electorate
        knows_voters = electorate.is_known or not self._components.membership.changes_voters(peer)
        if current and knows_voters and self._components.wal.durable_index >= promote.index:
            self._components.membership.promote()

    def _take_piece(self, peer: str, piece: SnapshotPiece, payload: memoryview) -> None:
        if piece.term < self._components.core.term:
            return self._components.transport.send(peer, StaleTerm(self._components.core.term))
        self._hear_leader(peer, piece.term)
        heartbeat = {"type": "append_entries", "term": piece.term, "commit_index": self._components.core.commit_index}
        self._components.core.deliver(peer, heartbeat)
        if self._components.installer.holds(piece.index, piece.index_term):
            return self._components.transport.send(
                peer, SnapshotAck(piece.term, piece.index, piece.size, installed=True)
            )
        return self._components.transport.send(peer, self._components.snapshots_in.piece(piece, payload))

    def _take_snapshot_ack(self, peer: str, ack: SnapshotAck, _: memoryview) -> None:
        if ack.term == self._components.core.term and self._components.core.is_leader:
            installed = self._components.snapshots_out.acknowledged(peer, ack)
            if installed is not None:
                self._components.sender.holds_snapshot(peer, installed)
                self._components.catching_up.installed(peer, installed)

    def _take_stale_term(self, _: str, message: StaleTerm, __: memoryview) -> None:
        self._components.core.adopt_term(message.term)

    def _take_pre_vote_request(self, peer: str, request: PreVoteRequest, _: memoryview) -> None:
        self._components.transport.send(peer, self._components.election.asked(peer, request))

    def _take_pre_vote(self, peer: str, answer: PreVote, _: memoryview) -> None:
        self._components.election.answered(peer, answer)

    def _take_clock_request(self, peer: str, request: ClockRequest, _: memoryview) -> None:
        electorate = self._components.electorate
        if self._components.core.is_leader and not (peer in electorate.others and electorate.is_majority(2)):
            unconfirmed_s = min(self._components.now() - self._confirmed_at_s(), UNCONFIRMED_S_MAX)
            self._components.backlog.tell(peer, ceil(max(unconfirmed_s, 0) * 1000))
        self._components.clocks.asked(peer, request)

    def _take_clock_answer(self, peer: str, answer: ClockAnswer, _: memoryview) -> None:
        self._components.clocks.answered(peer, answer, self._components.backlog.unconfirmed_s.pop(peer, 0.0))
        self._components.confirming.answered(peer, answer.asked_ns)

    def _take_voters(self, peer: str, told: VotersTold, _: memoryview) -> None:
        # The term in which this voter set was made had a leader, so a leader of an earlier term must step down before
        # it can use the set.
        self._components.core.adopt_term(told.made_in)
        self._components.electorate.heard(peer, told)

    def _take_addresses(self, peer: str, told: AddressesTold, _: memoryview) -> None:
        self._components.addresses.heard(peer, told)

    def _take_applied(self, peer: str, told: Applied, _: memoryview) -> None:
        self._components.backlog.heard(peer, told)
        self._components.membership.note_format_level(peer, told.format_level)

    @property
    def _may_vote(self) -> bool:
        return self._components.membership.voter and not self._components.installer.active

    def _hear_leader(self, peer: str, term: int) -> None:
        core = self._components.core
        if term == core.term and core.is_leader:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{peer} leads in term {term}, and so does this replica: one of them forgot a vote; find out which "
                "data folder was put back or wiped, and replace that replica",
            )
        self._components.election.leader_heard(term)
