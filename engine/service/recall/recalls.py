"""Connects the recalls of one replica to its write path and to the other groups, and pays the debts of its buckets."""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final

import numpy as np

from engine.core.bounds import RECALL_ACCOUNTS_MAX
from engine.core.formats.records import FLAGS_SHIFT, LAST_WORD, AccountFlag, Flag, Kind, Words
from engine.core.formats.words import Mask
from engine.core.split.bucket_scan import may_balance_or_force_bucket
from engine.core.split.buckets import mask_debts
from engine.core.split.marks import decode_marks
from engine.peer.v1.peer_service_pb2 import ReadBucketsRequest
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown, unavailable
from engine.service.bucket_scanner import BucketScanner
from engine.service.pipeline.write import add_to_scope
from engine.service.recall.needs import BucketUse, Need, Needs
from engine.service.recall.pauses import build_unpaused_fault, read_local_states
from engine.service.recall.peers import REQUEST_S_MAX, BucketPeers, Connections
from engine.service.recall.rounds import Rounds
from engine.service.recall.turns import SEAL_S_MAX, Turns
from engine.service.recall.waits import RecallWait
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

EXTENSION_S: Final = 30.0
"""How long a recall goes on after its caller's deadline.

A recall takes several round trips, and would never finish among slow groups if each retry started from scratch.
"""
EXTENDED_ROWS_MAX: Final = 1 << 16
"""The maximum number of requests for which recalls go on in the background."""
DEBT_CHECK_INTERVAL_S: Final = 1.0
"""The interval at which a leader tries to pay the debts of its buckets, and reminds the other groups of them."""
TAKEOVER_S_MAX: Final = 2.0
"""How long a new leader delays spending from its buckets, while it waits for the debts of the other groups."""
PAUSE_DEADLINE_FRACTION: Final = 0.75
"""The part of a call's time after which a freeze fails without its pauses. The rest is for the call's other updates."""

_UNUSUAL_BITS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT | Flag.FORCE) << int(FLAGS_SHIFT)
_FORCE_BIT: Final = int(Flag.FORCE) << int(FLAGS_SHIFT)
_LIMIT_FLAGS: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_KIND_BITS: Final = 0xFF << 16
_UPDATE_BITS: Final = Kind.UPDATE_ACCOUNT << 16
_DEBT_UNANNOUNCED: Final = outcome_unknown(
    "the money may have moved, but the other buckets of a split account are still being notified of the overdraft that "
    "FORCE has caused; retry with the same ids"
)


class Recalls:
    """The recalls of one replica. It runs none before `connect`. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, buckets: BucketScanner) -> None:
        self._replica, self.buckets, self.turns = replica, buckets, Turns()
        self.rounds: Rounds | None = None
        self.pending_steps = dict[bytes, asyncio.Future[Any]]()
        """The responses that recalls owe to two-phase commit steps (`engine.service.split.underfunded_steps`)."""
        self.pending_posts = dict[bytes, asyncio.Task[None]]()
        """The recalls that go on after their calls' deadlines, by the digest of the transfers that are waiting."""
        self._extensions, self._extended_rows = set[asyncio.Task[None]](), 0
        self._debt_check_s, self._checked_leadership = 0.0, -1
        self._takeover: asyncio.Task[None] | None = None
        self._reported_solvent = frozenset[bytes]()
        """The owing accounts that a reading has since shown without a debt. Only the apply thread assigns this."""
        self._unannounced = set[bytes]()
        """The owing accounts whose first round has not ended, so that other groups may not know of their debts."""

    def connect(self, connections: Connections) -> None:
        """Let this replica run recalls while it leads."""
        self.rounds = Rounds(self._replica, BucketPeers(self._replica, connections), self.turns)

    def stop(self) -> None:
        """Cancel all recalls."""
        for task in self._extensions:
            task.cancel()
        if self.rounds is not None:
            self.rounds.stop()

    def needs_attention(self, rows: Words) -> bool:
        """Return whether a call's rows, shape (n, 16), may need more than the ordinary write path. This is cheap."""
        if not self.buckets.has_buckets or self.rounds is None:
            return False
        if self.turns.seals or self.turns.debts or self.is_taking_over:
            return True
        if not may_balance_or_force_bucket(self._replica.machine.ledger_state.tables, rows):
            return False
        first_word = rows.item(0, LAST_WORD)
        all_bits = first_word if len(rows) == 1 else int(np.bitwise_or.reduce(rows[:, LAST_WORD]))
        return bool(all_bits & _UNUSUAL_BITS) or first_word & _KIND_BITS == _UPDATE_BITS

    def may_create_debts(self, rows: Words) -> bool:
        """Return whether rows, shape (n, 16), may need `pay_forced_debts`, even if they are retries. This is cheap."""
        return self.buckets.has_buckets and bool(int(np.bitwise_or.reduce(rows[:, LAST_WORD])) & _FORCE_BIT)

    @property
    def is_taking_over(self) -> bool:
        """Whether this replica has become the leader, and has not yet read the debts of the other groups."""
        return self._checked_leadership != self._replica.leader_changes and self._replica.is_leader

    def may_delay(self, use: BucketUse) -> bool:
        """Return whether `wait_for_buckets` or `pay_forced_debts` could make a call wait for other groups."""
        is_delayed = use.is_forced | use.is_bucket & use.select(self.turns.seals.accounts)
        return bool(is_delayed.any() or (self.is_taking_over and use.is_spending.any()))

    async def wait_for_buckets(self, use: BucketUse, deadline_s: float) -> None:
        """Delay a call while its buckets are sealed, and delay spending while this leader is taking over."""
        loop = asyncio.get_running_loop()
        if self.is_taking_over and use.is_spending.any():
            self.check_debts()
            if self._takeover is not None:
                await asyncio.wait([self._takeover], timeout=max(0.0, deadline_s - loop.time()))
            if self.is_taking_over:
                raise CallFailed(self.build_pending_fault()._replace(logged=Logged.NO))
        if self.turns.seals:
            timeout_s = min(SEAL_S_MAX, (deadline_s - loop.time()) / 2)
            await self.turns.seals.wait_until_ended(set(use.list_accounts(use.is_bucket)), timeout_s)

    @asynccontextmanager
    async def pause_for_freezes(self, accounts: list[bytes], deadline_s: float) -> AsyncIterator[Fault | None]:
        """Pause the other buckets of the accounts whose freeze or blocks a call changes. Raises `CallFailed`.

        Yields None if the updates may be logged inside the block, and otherwise the fault that they must get.
        """
        replica, leadership = self._replica, self._replica.leader_changes
        if self.rounds is None or not replica.is_leader:
            raise CallFailed(replica.not_leader_fault())
        timeout_s = min(REQUEST_S_MAX, PAUSE_DEADLINE_FRACTION * (deadline_s - asyncio.get_running_loop().time()))
        async with self.rounds.pauses.pause_other_buckets(accounts, max(0.0, timeout_s)) as unpaused_groups:
            if leadership != replica.leader_changes:  # Another leader may have let the buckets resume.
                raise CallFailed(replica.not_leader_fault())
            yield build_unpaused_fault(unpaused_groups) if unpaused_groups else None

    def classify(self, rows: Words, is_local: Mask | None = None) -> BucketUse:
        """Return how rows, shape (n, 16), use this group's buckets."""
        return BucketUse(self._replica.machine.ledger_state, rows, is_local)

    def find_indebted_sides(self, use: BucketUse, marks: bytes = b"") -> Mask:
        """Return the sides that must not be logged with only these encoded `marks`.

        Such a side spends from an account that has a negative bucket in another group. Without the account's mark, the
        kernel would not know of that debt. Check this before every log record, because a round for several accounts
        can end with money or marks for only some of them.
        """
        accounts = self.turns.debts.accounts
        return use.is_spending & use.select(accounts.difference(mark.account for mark in decode_marks(marks)))

    def list_needs(self, use: BucketUse) -> Needs:
        """Return the needs of some waiting requests."""
        debts = self.turns.debts.accounts
        return {
            account: need._replace(needs_all_groups=True) if account in debts else need
            for account, need in use.list_needs().items()
        }

    def start_wait(self) -> RecallWait | None:
        """Return the state for one call that waits for a recall, or None if this replica runs no recalls."""
        return None if self.rounds is None else RecallWait(self.rounds)

    def extend(self, work: Coroutine[Any, Any, None], row_count: int) -> asyncio.Task[None] | None:
        """Run a call's recall in the background, and return its task, or None if too many are running."""
        if row_count and self._extended_rows >= EXTENDED_ROWS_MAX:
            work.close()
            return None

        def end(task: asyncio.Task[None]) -> None:
            self._extensions.discard(task)
            self._extended_rows -= row_count
            if not task.cancelled() and (error := task.exception()) and not isinstance(error, CallFailed):
                LOG.error(
                    "collecting funds from the buckets of a split account failed unexpectedly; if this repeats, "
                    "report it as a bug",
                    exc_info=error,
                )

        if row_count:
            add_to_scope(lambda: True)  # The work outlives its call, which cannot stop it.
        self._extended_rows += row_count
        self._extensions.add(task := asyncio.create_task(work))
        task.add_done_callback(end)
        return task

    def build_pending_fault(self) -> Fault:
        """Return the fault for a request whose recall is still running, so that the request may yet be posted."""
        if self.rounds is not None and (silent_groups := self.rounds.peers.silent_groups):
            message = (
                f"group {silent_groups[0]} does not answer, and the outcome depends on its bucket of a split account; "
                "retry with the same ids"
            )
            return unavailable(Reason.GROUP_UNREACHABLE, message, logged=Logged.UNKNOWN)._replace(
                group=silent_groups[0]
            )
        message = "funds are still being collected from the buckets of a split account; retry with the same ids"
        return unavailable(Reason.BUCKETS_CONTENDED, message, logged=Logged.UNKNOWN)

    # ---- Debts ----

    async def pay_forced_debts(self, use: BucketUse, deadline_s: float) -> None:
        """After FORCE transfers were applied, keep the other buckets from spending the money that they took.

        A retry must call this too, because its first attempt may still be waiting here, or its leader may have crashed.
        The rounds give up on a group after a fixed time, because FORCE must work while other groups are unavailable.
        Raises `CallFailed` if they are still running at `deadline_s`, so that a short deadline skips no slow group.
        """
        accounts = use.list_accounts(use.is_forced)
        if self.rounds is None or self._select_announced(self.rounds).issuperset(accounts):
            return
        if task := self.extend(self._pay_debts(self.rounds, accounts), 0):
            await asyncio.wait([task], timeout=max(0.0, deadline_s - asyncio.get_running_loop().time()))
            if not task.done() and not self._unannounced.isdisjoint(accounts):
                raise CallFailed(_DEBT_UNANNOUNCED)

    def record_reading(self, accounts: list[bytes]) -> None:
        """Record which debts a reading makes another group forget, so that a new debt is announced again.

        Runs on the apply thread (`test_split_account_overdrawn_again_right_after_repayment_refuses_payments`).
        """
        if self.rounds is not None and (owing_accounts := self.rounds.owing_accounts.intersection(accounts)):
            self._reported_solvent |= owing_accounts - self._select_owing(list(owing_accounts))

    def check_debts(self) -> None:
        """Start paying the known debts of this group, if that is due. A new leader examines all of its buckets."""
        now_s, rounds, replica = asyncio.get_running_loop().time(), self.rounds, self._replica
        if rounds is None or not self.buckets.has_buckets or not replica.is_leader:
            return
        if self.is_taking_over:
            if self._takeover is None or self._takeover.done():
                self._takeover = self.extend(self._take_over(rounds), 0)
        elif rounds.owing_accounts and now_s >= self._debt_check_s:
            self._debt_check_s = now_s + DEBT_CHECK_INTERVAL_S
            self.extend(self._pay_debts(rounds, sorted(rounds.owing_accounts)), 0)

    async def _take_over(self, rounds: Rounds) -> None:
        """Find the debts and pauses that an earlier leader knew only in memory."""
        replica, leadership = self._replica, self._replica.leader_changes
        await replica.barrier()
        accounts = await replica.applier.run(self.buckets.list_split_accounts)
        rounds.pauses.start_polling(accounts)
        states = read_local_states(replica, accounts)
        limited = states["id"][states["flags"] & _LIMIT_FLAGS != 0].tolist()
        parts = (limited[start : start + RECALL_ACCOUNTS_MAX] for start in range(0, len(limited), RECALL_ACCOUNTS_MAX))
        await asyncio.gather(*(self._find_debts(rounds, part) for part in parts))
        self._checked_leadership = leadership

    async def _find_debts(self, rounds: Rounds, accounts: list[bytes]) -> None:
        # A debt that this replica remembers from an earlier term ends only if the reading includes its bucket.
        request = ReadBucketsRequest(ids=b"".join(accounts), only_debts=self.turns.debts.accounts.isdisjoint(accounts))
        await rounds.read_debts(request, TAKEOVER_S_MAX, lambda _: False)
        self.extend(self._pay_debts(rounds, accounts), 0)

    async def _pay_debts(self, rounds: Rounds, accounts: list[bytes]) -> None:
        """Run a funding round for those of the accounts that owe money, and notify the other groups of the rest."""
        for _ in range(2):
            owing_accounts = await self._replica.applier.run(lambda: self._start_announcement(rounds, accounts))
            paid_accounts = rounds.owing_accounts.intersection(accounts) - owing_accounts
            rounds.owing_accounts = rounds.owing_accounts - paid_accounts | owing_accounts
            needs = [{account: Need(needs_all_groups=True)} for account in sorted(owing_accounts | paid_accounts)]
            if not needs:
                return
            seats = [rounds.funding.join(need) for need in needs]
            for seat in seats:
                seat.result.add_done_callback(lambda _, seat=seat: seat.release())  # type: ignore[misc]
            await asyncio.wait([seat.result for seat in seats])
            self._unannounced.difference_update(owing_accounts | paid_accounts)

    def _select_announced(self, rounds: Rounds) -> frozenset[bytes]:
        """Return the owing accounts whose debts the other groups have been sent."""
        return rounds.owing_accounts - self._reported_solvent - self._unannounced

    def _start_announcement(self, rounds: Rounds, accounts: list[bytes]) -> frozenset[bytes]:
        """Return the accounts whose debts the next round announces. Runs on the apply thread."""
        owing_accounts = self._select_owing(accounts)
        self._unannounced.update(owing_accounts - self._select_announced(rounds))
        self._reported_solvent -= owing_accounts
        return owing_accounts

    def _select_owing(self, accounts: list[bytes]) -> frozenset[bytes]:
        """Return the accounts whose bucket in this group is negative on its limited side. Runs on the apply thread."""
        states = read_local_states(self._replica, accounts)
        return frozenset(states["id"][mask_debts(states)].tolist())
