"""Linearizable reads without a log record (ReadIndex, Ongaro's thesis §6.4).

1. The leader starts a numbered round for the reads that are waiting, and notes its commit index.
2. It requests the voters' terms. The request is a `PreVoteRequest` for term 0, which every release refuses with its
   current term and the request's number, and which changes no state.
3. A response with the leader's term confirms that round and all earlier rounds. A later term deposes the leader.
4. After a majority has confirmed a round, no other leader can have existed when its reads arrived. The noted index
   therefore covers every acknowledged write, and the reads proceed once that index is delivered.

Reads that arrive during a round share the next round. That round starts when the earlier rounds end, or after
`ROUND_INTERVAL_S` if the voters are far away, so that a read does not wait for another read's round trip.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from engine.replication.interface import ProposalCallback
from engine.replication.raft.core import RaftCore
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.settings import TIMER_RESOLUTION_S
from engine.replication.raft.voters import VoterRegistry
from engine.replication.transport.messages import PreVote, PreVoteRequest
from engine.replication.transport.transport import Transport

ROUND_INTERVAL_S: Final = 0.005
"""Shortest time between the starts of two overlapping rounds."""
ROUNDS_MAX: Final = 64
"""Maximum number of rounds in progress."""
ROUND_NUMBER_MIN: Final = 1 << 40
"""Rounds are numbered from here, so that a late response to a real pre-vote cannot confirm a round."""


class ReadRound(NamedTuple):
    """One confirmation of leadership, shared by all reads that were waiting when it began."""

    number: int
    log_index: int
    """The leader's commit index when the round began."""
    callbacks: tuple[ProposalCallback, ...]
    started_at_s: float


class ReadIndex:
    """Confirms leadership for linearizable reads, in rounds that may overlap."""

    def __init__(
        self,
        core: RaftCore,
        sender: AppendSender,
        transport: Transport,
        electorate: VoterRegistry,
        *,
        call_later: Callable[[float, Callable[[int], None], int], asyncio.TimerHandle],
        turn_soon: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        """Start with no round in progress. `turn_soon` requests a pass of the Raft event loop."""
        self._core, self._sender, self._transport, self._electorate = core, sender, transport, electorate
        self._call_later, self._turn_soon, self._now = call_later, turn_soon, now
        self.rounds: deque[ReadRound] = deque()
        """The rounds in progress, oldest first."""
        self._next_number = ROUND_NUMBER_MIN
        self._confirmed_numbers: dict[str, int] = {}
        """Per peer, the number of the newest round that the peer has confirmed."""
        self._timer: asyncio.TimerHandle | None = None

    def can_confirm(self) -> bool:
        """Return whether a record of the current term is committed, and a majority of the voters can be queried."""
        core = self._core
        if core.commit_index < core.wal.base_index or core.wal.term_at(core.commit_index) != core.term:
            return False
        return self._electorate.may_campaign and self._electorate.is_majority(1 + len(self._choose_voters()))

    def begin_when_due(self, take_reads: Callable[[], tuple[ProposalCallback, ...]]) -> None:
        """Start a round for the waiting reads, or request a turn for the time at which that round may start.

        Only the fastest voters are queried if they form a majority with the leader.
        """
        now_s = self._now()
        if len(self.rounds) >= ROUNDS_MAX:
            return
        if self.rounds and (wait_s := self.rounds[-1].started_at_s + ROUND_INTERVAL_S - now_s) > TIMER_RESOLUTION_S:
            self._timer = self._timer or self._call_later(wait_s, self._end_wait, 0)
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.rounds.append(ReadRound(self._next_number, self._core.commit_index, take_reads(), now_s))
        self._next_number += 1
        self._send_requests(self._choose_voters())

    def step(self) -> None:
        """Query all voters if a round is still unconfirmed. Call this once per tick."""
        if self.rounds and not self._is_confirmed(self.rounds[-1]):
            self._send_requests(self._list_eligible_voters())

    def handle_response(self, peer: str, response: PreVote) -> None:
        """Count a peer's response as a confirmation if it carries this leader's term."""
        if response.term == self._core.term and response.round > self._confirmed_numbers.get(peer, 0):
            self._confirmed_numbers[peer] = response.round

    def take_confirmed(self, applied_index: int) -> ReadRound | None:
        """End and return the oldest round, if a majority has confirmed it and its log index has been delivered."""
        rounds = self.rounds
        is_complete = rounds and rounds[0].log_index <= applied_index and self._is_confirmed(rounds[0])
        return rounds.popleft() if is_complete else None

    def cancel_rounds(self) -> list[ProposalCallback]:
        """Cancel all rounds, for example after losing leadership, and return the callbacks of their reads."""
        callbacks = [callback for read_round in self.rounds for callback in read_round.callbacks]
        self.rounds.clear()
        return callbacks

    def _end_wait(self, _: int) -> None:
        self._timer = None
        self._turn_soon()

    def _is_confirmed(self, read_round: ReadRound) -> bool:
        count = 1
        for peer in self._electorate.other_voters:
            count += self._confirmed_numbers.get(peer, 0) >= read_round.number
        return self._electorate.is_majority(count)

    def _choose_voters(self) -> Sequence[str]:
        fastest_voters = self._sender.quick_voters
        for peer in fastest_voters:
            if not self._sender.is_confirmed_voter(peer):
                return self._list_eligible_voters()
        return fastest_voters

    def _list_eligible_voters(self) -> list[str]:
        """Return the voters whose responses can confirm leadership.

        A peer counts only after it has acknowledged as a voter on the current connection, because it may have
        reconnected with an empty disk.
        """
        return list(filter(self._sender.is_confirmed_voter, self._electorate.other_voters))

    def _send_requests(self, peers: Iterable[str]) -> None:
        request = PreVoteRequest(0, self.rounds[-1].number, 0, 0)
        for peer in peers:
            self._transport.send_now(peer, request)
