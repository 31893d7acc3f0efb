"""Linearizable reads without a log record (ReadIndex, Ongaro's thesis §6.4).

1. The leader notes its commit index when a read arrives.
2. It sends the voters a heartbeat, followed on the same connection by a numbered clock request.
3. A voter that has seen a later term reports that term before it responds to the clock request.
4. After a majority has responded, no other leader can have existed when the read arrived. The noted index therefore
   covers every acknowledged write, and the read proceeds once that index is delivered.
"""

from collections.abc import Callable
from typing import NamedTuple

from engine.replication.interface import ProposalCallback
from engine.replication.raft.core import RaftCore
from engine.replication.raft.peer_clocks import PeerClocks
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.voters import VoterRegistry


class ConfirmedReads(NamedTuple):
    """A completed ReadIndex round: the confirmed commit index and the callbacks of the waiting reads."""

    log_index: int
    callbacks: tuple[ProposalCallback, ...]


class _ReadIndexRound(NamedTuple):
    """A ReadIndex round in progress, shared by all reads that were waiting when it began."""

    log_index: int
    """The leader's commit index when this round of leadership confirmation began."""
    callbacks: tuple[ProposalCallback, ...]
    request_numbers: set[int]
    """The numbers that identify the clock requests sent to the voters to confirm leadership in this round."""
    confirmed: set[str]
    """The voting replicas that have confirmed this leader by responding to a request of this ReadIndex round."""
    started_at_s: float


class ReadIndex:
    """Confirms leadership for linearizable reads. One round runs at a time, and later reads join the next round."""

    def __init__(
        self,
        core: RaftCore,
        wal: PySyncObjLog,
        sender: AppendSender,
        clocks: PeerClocks,
        electorate: VoterRegistry,
        now: Callable[[], float],
    ) -> None:
        """Start with no round of leadership confirmation in progress."""
        self._core, self._wal, self._sender, self._clocks = core, wal, sender, clocks
        self._electorate, self._now = electorate, now
        self._round: _ReadIndexRound | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a round of leadership confirmation (Raft ReadIndex) is in progress."""
        return self._round is not None

    def can_begin(self) -> bool:
        """Return whether a round of leadership confirmation (Raft ReadIndex) can start.

        A record of the current term must be committed, and a majority of the voters must be available to query.
        """
        commit_index = self._core.commit_index
        if commit_index < self._wal.base_index or self._wal.term_at(commit_index) != self._core.term:
            return False
        return self._electorate.may_campaign and self._electorate.is_majority(1 + len(self._eligible_voters()))

    def begin(self, callbacks: tuple[ProposalCallback, ...]) -> None:
        """Start a round of leadership confirmation for the given reads.

        Only the fastest voters are queried if they form a majority with the leader.
        """
        self._round = _ReadIndexRound(self._core.commit_index, callbacks, set(), set(), self._now())
        fastest_voters = [peer for peer in self._eligible_voters() if peer in self._sender.quick_voters]
        self._send_requests(
            fastest_voters if self._electorate.is_majority(1 + len(fastest_voters)) else self._eligible_voters()
        )

    def step(self) -> None:
        """Query all voters again if they have not yet confirmed leadership for the waiting reads.

        Call this once per tick.
        """
        current_round = self._round
        if (
            current_round is not None
            and current_round.started_at_s < self._now()
            and not self._is_confirmed(current_round)
        ):
            self._send_requests(self._eligible_voters())

    def handle_response(self, peer: str, number: int) -> None:
        """Count a peer's clock response as a confirmation of leadership, if it answers a request of the current
        round.
        """
        if self._round is not None and number in self._round.request_numbers:
            self._round.confirmed.add(peer)

    def take_confirmed(self, applied_index: int) -> ConfirmedReads | None:
        """End the current ReadIndex round and return its reads, if they may proceed.

        They may proceed after a majority has confirmed the leader and the round's log index has been passed to the
        service.
        """
        current_round = self._round
        if current_round is None or applied_index < current_round.log_index or not self._is_confirmed(current_round):
            return None
        self._round = None
        return ConfirmedReads(current_round.log_index, current_round.callbacks)

    def cancel_round(self) -> tuple[ProposalCallback, ...]:
        """Cancel the ReadIndex round in progress, for example after losing leadership, and return its reads'
        callbacks.
        """
        current_round, self._round = self._round, None
        return () if current_round is None else current_round.callbacks

    def _is_confirmed(self, current: _ReadIndexRound) -> bool:
        return self._electorate.is_majority(1 + len(current.confirmed.intersection(self._electorate.other_voters)))

    def _eligible_voters(self) -> list[str]:
        """Return the voters whose responses can confirm leadership.

        A peer counts only after it has acknowledged as a voter on the current connection, because it may have
        reconnected with an empty disk.
        """
        other_voters = self._electorate.other_voters
        return [
            peer for peer in other_voters if self._sender.is_confirmed_voter(peer) and self._clocks.can_request(peer)
        ]

    def _send_requests(self, peers: list[str]) -> None:
        for peer in peers:
            self._sender.send_heartbeat(peer)
            request_number = self._clocks.send_request(peer, unique=True)
            if self._round is not None and request_number is not None:
                self._round.request_numbers.add(request_number)
