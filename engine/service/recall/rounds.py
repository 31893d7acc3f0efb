"""Runs the funding rounds and judging rounds of one leader, each for all calls that were waiting when it began."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack
from typing import Final, NamedTuple

from engine.core.formats.records import AccountFlag
from engine.core.split.buckets import PAUSED_FLAG
from engine.core.split.marks import AccountMark, build_mark
from engine.core.split.pools import (
    UNDECIDED_UNKNOWN,
    BucketMove,
    is_in_debt,
    limited_side,
    plan_funding_moves,
    readings_agree,
    spendable_amount,
    total_spendable,
)
from engine.peer.v1.peer_service_pb2 import ReadBucketsRequest, Recall
from engine.rpc.faults import CallFailed
from engine.service.recall.needs import Need, Needs, combine_needs
from engine.service.recall.pauses import Pauses
from engine.service.recall.peers import REQUEST_S_MAX, BucketPeers, Reading, advance_past
from engine.service.recall.turns import Turn, Turns
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

ROUND_ACCOUNTS_MAX: Final = 64
"""The maximum number of accounts in a round that several calls share. A call with more accounts has its own round."""
RUNNING_ROUNDS_MAX: Final = 16
"""The maximum number of rounds that one queue runs at once."""
SLOW_GROUP_GRACE_S: Final = 0.1
"""How long a round waits for a group whose money it does not need, and for a round of other accounts."""
FUNDING_WAIT_S_MAX: Final = 1.0
"""How long a funding round waits for its reading, and then for its moves. Slower groups are left to judging rounds."""
SEALED_READINGS_MAX: Final = 4
"""How often a round reads sealed buckets again, while it waits for transfers that were admitted before the seal."""
RETRY_WAIT_S_MAX: Final = 0.25
"""How long a round keeps its turn for calls that have not yet started to log their requests again."""


class RoundResult(NamedTuple):
    """The result of a round for one of its calls."""

    has_money: bool = False
    """Whether the local bucket should now cover some of the requests."""
    marks: tuple[AccountMark, ...] = ()
    has_gathered_all: bool = False
    """Whether every group responded, and the round tried to move all of the money to this group."""


class Seat:
    """One call's place in a round. The call must release it after it has logged its requests again, or has given up."""

    def __init__(self, needs: Needs, *, is_urgent: bool) -> None:
        loop = asyncio.get_running_loop()
        self.needs, self.is_urgent = needs, is_urgent
        self.result: asyncio.Future[RoundResult] = loop.create_future()
        self.released: asyncio.Future[None] = loop.create_future()
        self.is_logging = False
        """Whether the call is logging its requests. The round then keeps its turn until the seat is released."""
        self.has_turn = True
        """False after the round has ended, which makes its marks mere upper bounds."""

    def release(self) -> None:
        """Leave the round."""
        if not self.released.done():
            self.released.set_result(None)


class RoundQueue:
    """Groups the waiting calls into rounds. The node's limits on calls bound the queue.

    A round starts after an earlier round has ended, so that the calls that arrived in the meantime share it. If no
    round ends within `SLOW_GROUP_GRACE_S`, the calls for other accounts start their own round, because they would
    otherwise wait for a slow group twice. Two rounds of one queue never run for the same account at once.
    """

    def __init__(self, run_round: Callable[[list[Seat]], Awaitable[None]]) -> None:
        self._run_round = run_round
        self._seats = deque[Seat]()
        self._seats_by_round = dict[asyncio.Task[None], list[Seat]]()
        self._task: asyncio.Task[None] | None = None

    def join(self, needs: Needs, *, is_urgent: bool = False) -> Seat:
        """Take a seat in the next round. An urgent judging round seals the buckets and gathers all of the money."""
        while self._seats and self._seats[0].released.done():
            self._seats.popleft()
        self._seats.append(seat := Seat(needs, is_urgent=is_urgent))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._start_rounds(), name="recall queue")
        return seat

    def stop(self) -> None:
        """Cancel the running rounds, and start no others."""
        for task in (self._task, *self._seats_by_round):
            if task is not None:
                task.cancel()

    async def _start_rounds(self) -> None:
        running = self._seats_by_round
        while True:
            if len(running) < RUNNING_ROUNDS_MAX and (seats := self._take_seats()):
                running[asyncio.create_task(self._run(seats), name="recall")] = seats
            if not running:
                return
            ended, _ = await asyncio.wait(running, timeout=SLOW_GROUP_GRACE_S, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                del running[task]

    async def _run(self, seats: list[Seat]) -> None:
        try:
            await self._run_round(seats)
        except CallFailed as error:
            LOG.debug("collecting funds from the buckets of a split account failed and will be repeated: %s", error)
        except Exception:
            LOG.exception(
                "collecting funds from the buckets of a split account failed and will be repeated; if it keeps "
                "failing, report this as a bug"
            )
        finally:
            for seat in seats:
                seat.has_turn = False
                if not seat.result.done():
                    seat.result.set_result(RoundResult())

    def _take_seats(self) -> list[Seat]:
        """Remove and return the seats of the next round. The seats for one account keep their order."""
        busy_accounts = {account for seats in self._seats_by_round.values() for seat in seats for account in seat.needs}
        seats, skipped_seats, accounts = list[Seat](), list[Seat](), set[bytes]()
        while self._seats and (not seats or len(accounts.union(self._seats[0].needs)) <= ROUND_ACCOUNTS_MAX):
            if (seat := self._seats.popleft()).released.done():
                continue
            if busy_accounts.isdisjoint(seat.needs):
                seats.append(seat)
                accounts.update(seat.needs)
            else:
                skipped_seats.append(seat)
                busy_accounts.update(seat.needs)
        self._seats.extendleft(reversed(skipped_seats))
        return seats


class Rounds:
    """The two queues of rounds of one leader.

    Funding has its own queue, so that payments go on while a judging round waits for an unavailable group.
    """

    def __init__(self, replica: ReplicaCore, peers: BucketPeers, turns: Turns) -> None:
        self._replica, self.peers, self._turns, self._group = replica, peers, turns, replica.identity.group
        self.pauses = Pauses(replica, peers)
        self.funding, self.judging = RoundQueue(self._run_funding), RoundQueue(self._run_judging)
        self.owing_accounts = frozenset[bytes]()
        """The accounts whose bucket in this group is known to be negative. Every reading reports them."""
        self.round_count = 0

    def stop(self) -> None:
        """Cancel all rounds and requests."""
        self.funding.stop()
        self.judging.stop()
        self.pauses.stop()
        self.peers.stop()

    def is_judging(self, accounts: Collection[bytes]) -> bool:
        """Return whether a judging round for one of these accounts is running, and no group is holding it up."""
        turns = (turn for turn in self._turns.running if turn.is_judging)
        return not self.peers.silent_groups and any(not turn.accounts.isdisjoint(accounts) for turn in turns)

    async def _run_funding(self, seats: list[Seat]) -> None:
        needs = combine_needs(seat.needs for seat in seats)
        turn = self._begin_turn(needs, is_judging=False)
        try:
            reading = await self._read(turn, needs, FUNDING_WAIT_S_MAX)
            await self._move_money(reading, needs, FUNDING_WAIT_S_MAX, takes_all=False)
            await self._let_calls_retry(seats, reading)
        finally:
            self._end_turn(turn)

    async def _run_judging(self, seats: list[Seat]) -> None:
        needs = combine_needs(seat.needs for seat in seats)
        gathered_accounts = {account for seat in seats if seat.is_urgent for account in seat.needs}
        turn, seals, leadership = self._begin_turn(needs, is_judging=True), bool(gathered_accounts), self._leadership()
        pauses = AsyncExitStack()
        try:
            first = second = await self._read(turn, needs, REQUEST_S_MAX, seals=seals)
            paused = {account for account, need in needs.items() if need.closed_version and _is_zero(first, account)}
            # `_guard_closing` requires the next reading to show every pause, so a missed pause closes nothing.
            await pauses.enter_async_context(self.pauses.pause_other_buckets(sorted(paused), REQUEST_S_MAX))
            for attempt in range(SEALED_READINGS_MAX if seals else 1):
                has_moved = await self._move_money(second, needs, REQUEST_S_MAX, gathered_accounts, takes_all=True)
                if not second.is_complete or (attempt and not has_moved and _agree(first, second)):
                    break
                first, second = second, await self._read(turn, needs, REQUEST_S_MAX, seals=seals)
            await self._order_updates_after(second, needs)
            turn.has_marks = True
            marks = self._build_marks(turn, first, second) if leadership == self._leadership() else ()
            marks = tuple(self._guard_closing(mark, needs[mark.account], second, paused) for mark in marks)
            await self._let_calls_retry(seats, second, marks)
        finally:
            await pauses.aclose()
            self._end_turn(turn)
            if seals and self._replica.is_leader:
                self.peers.notify(self._build_request(turn, Recall(unseals=True)))

    async def _order_updates_after(self, reading: Reading, needs: Needs) -> None:
        """Advance this group's time past a reading, if an update relies on that reading.

        Otherwise a bucket with a fast clock pays out at second 5, the home closes the account at second 3, and a
        restore to second 4 must drop the closing and all of the home's later records
        (`test_no_restore_point_contains_an_account_closure_without_its_last_payment`).
        """
        if any(need.has_update for need in needs.values()):
            await advance_past(self._replica, [response.as_of for response in reading.responses.values()])

    def _guard_closing(self, mark: AccountMark, need: Need, reading: Reading, paused: set[bytes]) -> AccountMark:
        """Make a mark inexact if it could close an account of which another bucket can still be paid."""
        if not need.closed_version or not _is_zero(reading, mark.account):
            return mark
        reports = reading.reports[mark.account]
        version = reports[self._group].version
        # A pause that another round has requested may end at any time. A freeze lasts until the next version.
        stop_flags = int(AccountFlag.FROZEN) | (PAUSED_FLAG if mark.account in paused else 0)
        is_safe = need.closed_version <= version and all(
            group in reports and reports[group].version == version and reports[group].bucket.flags & stop_flags
            for group in reading.responses
            if group != self._group
        )
        return mark if is_safe else mark._replace(is_exact=False)

    def _leadership(self) -> tuple[int, int]:
        """Return numbers that change if this replica stops leading, or if a new group with new buckets is added."""
        return self._replica.leader_changes, self._replica.placement_epoch

    def _begin_turn(self, needs: Needs, *, is_judging: bool) -> Turn:
        turn = Turn((self._replica.now_ns(), self._group), needs.keys(), is_judging=is_judging)
        self._turns.running.add(turn)
        self.round_count += 1
        return turn

    def _end_turn(self, turn: Turn) -> None:
        self._turns.running.discard(turn)
        turn.ended.set_result(None)

    def _build_request(self, turn: Turn, recall: Recall) -> ReadBucketsRequest:
        recall.group, recall.ticket = self._group, turn.ticket[0]
        recall.owing_ids = b"".join(sorted(self.owing_accounts & turn.accounts))
        return ReadBucketsRequest(ids=b"".join(sorted(turn.accounts)), recall=recall)

    async def _read(self, turn: Turn, needs: Needs, timeout_s: float, *, seals: bool = False) -> Reading:
        def is_enough(reading: Reading) -> bool:
            return self._group in reading.responses and all(
                need.is_covered_by(_sum_spendable(reading, account)) for account, need in needs.items()
            )

        turn.has_yielded = False
        request = self._build_request(turn, Recall(is_judging=turn.is_judging, seals=seals))
        return await self.read_debts(request, timeout_s, is_enough)

    async def read_debts(
        self, request: ReadBucketsRequest, timeout_s: float, is_enough: Callable[[Reading], bool]
    ) -> Reading:
        """Read buckets in all groups, and record which of the other groups' buckets are negative."""
        debts = self._turns.debts
        notice_count = debts.notice_count
        reading = await self.peers.read(request, timeout_s, is_enough, SLOW_GROUP_GRACE_S)
        for account, reports in reading.reports.items():
            for group in reports.keys() - {self._group}:
                debts.add_reading(account, group, is_in_debt(reports[group].bucket), notice_count)
        return reading

    async def _move_money(
        self,
        reading: Reading,
        needs: Needs,
        timeout_s: float,
        gathered_accounts: Collection[bytes] = (),
        *,
        takes_all: bool,
    ) -> bool:
        """Move the needed money to this group, and pay the debts of all buckets. Return whether a move was needed."""
        moves = []
        for account, need in needs.items():
            reports = reading.reports.get(account, {})
            if self._group not in reports or (side := limited_side(reports[self._group].bucket.flags)) is None:
                continue
            spendable = {group: spendable_amount(report.bucket, side) for group, report in reports.items()}
            total_amount = max(0, sum(spendable.values()))
            amount = need.estimate(spendable[self._group], total_amount, takes_all=takes_all)
            required = {self._group: total_amount if account in gathered_accounts else amount}
            planned: list[BucketMove] = plan_funding_moves(spendable, dict.fromkeys(spendable, 0) | required)
            moves += [
                self.peers.start_move(reports[move.source], reports[move.destination], side, move.amount)
                for move in planned
            ]
        if moves:
            await asyncio.wait(moves, timeout=timeout_s)
        return bool(moves)

    def _build_marks(self, turn: Turn, first: Reading, second: Reading) -> tuple[AccountMark, ...]:
        if not (first.is_complete and second.is_complete):
            return ()
        is_exclusive = not turn.has_yielded and not any(response.is_busy for response in second.responses.values())
        return tuple(
            build_mark(
                account,
                self._group,
                first.list_buckets(account),
                second.list_buckets(account),
                is_exclusive=is_exclusive,
            )
            for account in sorted(turn.accounts)
            if self._group in first.reports.get(account, ())
            and all(bucket.undecided < UNDECIDED_UNKNOWN for bucket in second.list_buckets(account))
        )

    async def _let_calls_retry(self, seats: list[Seat], reading: Reading, marks: tuple[AccountMark, ...] = ()) -> None:
        """Give the calls their results, and wait until they have logged their requests again."""
        totals = {account: _sum_spendable(reading, account) for account in reading.reports}
        for seat in seats:
            has_money = any(
                need.estimate(0, totals.get(account, 0), takes_all=False) for account, need in seat.needs.items()
            )
            seat.result.set_result(RoundResult(has_money, marks, seat.is_urgent and reading.is_complete))
        await asyncio.wait([seat.released for seat in seats], timeout=RETRY_WAIT_S_MAX)
        for seat in seats:
            seat.has_turn = False
        if logging_seats := [seat.released for seat in seats if seat.is_logging]:
            await asyncio.wait(logging_seats)  # The pipeline fails a record that has no result after a minute.


def _sum_spendable(reading: Reading, account: bytes) -> int:
    """Return what the reported buckets of an account can spend on the side with a limit, or 0 if it has no limit."""
    buckets = reading.list_buckets(account)
    side = limited_side(buckets[0].flags) if buckets else None
    return 0 if side is None else total_spendable(buckets, side)


def _is_zero(reading: Reading, account: bytes) -> bool:
    """Return whether all groups have responded, and the posted balances of an account's buckets add up to zero."""
    heads = [bucket.head for bucket in reading.list_buckets(account)]
    return reading.is_complete and not sum(head.credits_posted - head.debits_posted for head in heads)


def _agree(first: Reading, second: Reading) -> bool:
    return all(readings_agree(first.list_buckets(account), second.list_buckets(account)) for account in second.reports)
