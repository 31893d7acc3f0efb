"""Pauses the other buckets of a split account while its home group changes its freeze or blocks, or closes it.

**The problem.** The home group logs an update first, and the other buckets receive it later. In between, one bucket
would refuse a payment and another would accept the next one. A bucket could also be paid after the home has closed the
account.

**The steps.**

1. The home's leader marks the account as *being updated*, in memory.
2. It has every other group log a BUCKET record that pauses its bucket. A paused bucket stores no outcome for a
   transfer, which therefore waits in its leader. The group responds after the bucket's prepared legs have ended.
3. If every group has responded, the home logs the update. Otherwise the update gets a retryable fault and changes
   nothing. The home forgets the mark of step 1 only after the update can no longer be logged.
4. The router copies the account's new version to the buckets, which ends their pauses.

**After a crash or a refusal.** The leader of a paused bucket polls the home. It copies a newer version itself. It also
resumes the bucket if the home is no longer updating the account, unless another pause has arrived since the poll began.
The poll is a linearizable read, so an update that an earlier leader of the home has proposed is either visible or lost.

**The invariant.** A bucket that has acknowledged a pause accepts no transfer until the home's update has an outcome or
has failed. No bucket therefore pays after another bucket has refused a payment because of the update.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import BUCKET_BLOCK_FLAGS
from engine.core.formats.records import DEBIT, AccountFlag, Words, as_words
from engine.core.split.buckets import (
    PAUSED_FLAG,
    PAUSING_FLAG,
    RESUMING_FLAG,
    BucketReport,
    parse_bucket_report,
    read_states_at,
    view_bucket_states,
)
from engine.pacing.backoff import Backoff
from engine.peer.v1.peer_service_pb2 import ReadBucketsRequest
from engine.rpc.faults import CallFailed, Fault, Reason, unavailable
from engine.service.pipeline.kinds import wrap_marked
from engine.service.pipeline.transfers import Transfers
from engine.service.pipeline.write import Caller
from engine.service.recall.peers import BucketPeers, advance_past
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

_STOP_FLAGS: Final = int(AccountFlag.FROZEN) | BUCKET_BLOCK_FLAGS

POLL_S_MIN: Final = 0.02
POLL_S_MAX: Final = 0.5
"""The range of the interval at which the leader of a paused bucket polls the account's home."""
RESUME_S_MAX: Final = 5.0
"""How long a record that resumes a bucket may wait to be logged."""


class Pauses:
    """The pauses that one leader has requested or received. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, peers: BucketPeers) -> None:
        self._replica, self._peers = replica, peers
        self._updating_counts = Counter[bytes]()
        """The number of running updates of each account whose home is this group."""
        self._pause_counts = Counter[bytes]()
        """The number of pauses that this replica has received for each of its buckets."""
        self._pollers = dict[bytes, asyncio.Task[None]]()

    def stop(self) -> None:
        """Cancel all polls."""
        for poller in self._pollers.values():
            poller.cancel()

    # ---- In the home group ----

    def is_updating(self, accounts: Collection[bytes]) -> bool:
        """Return whether this leader may still log an update for which it has paused one of these accounts."""
        return any(account in self._updating_counts for account in accounts)

    @asynccontextmanager
    async def pause_other_buckets(self, accounts: Sequence[bytes], timeout_s: float) -> AsyncIterator[list[int]]:
        """Keep the other buckets of these accounts paused. Yields the groups that did not confirm it in `timeout_s`."""
        self._updating_counts.update(accounts)
        try:
            reports = read_local_buckets(self._replica, accounts)
            rows = [report.build_row(account, PAUSING_FLAG) for account, report in reports.items()]
            yield await self._peers.send_to_other_buckets(rows, timeout_s) if rows else []
        finally:
            self._updating_counts -= Counter(accounts)

    # ---- In the other groups ----

    async def log_pauses(self, rows: Words, caller: Caller, deadline_s: float) -> Transfers:
        """Log and apply the BUCKET records, shape (n, 16), that pause buckets. Raises `CallFailed`."""
        accounts = [row[DEBIT : DEBIT + 2].tobytes() for row in rows]
        self._pause_counts.update(accounts)
        try:
            return await self._log(rows, caller, deadline_s)
        finally:
            self.start_polling(accounts)

    def start_polling(self, accounts: Sequence[bytes]) -> list[asyncio.Task[None]]:
        """Poll the homes of those of the accounts whose buckets are paused, and return the tasks that do so."""
        paused_accounts = self._select_paused(accounts)
        for account in paused_accounts:
            if account not in self._pollers or self._pollers[account].done():
                self._pollers[account] = asyncio.create_task(self._poll_home(account), name="paused bucket")
        return [self._pollers[account] for account in paused_accounts]

    async def wait_until_resumed(self, accounts: Sequence[bytes], deadline_s: float) -> bool:
        """Return True after the buckets were resumed or this replica stopped leading, or False at `deadline_s`."""
        loop = asyncio.get_running_loop()
        while loop.time() < deadline_s:
            await asyncio.sleep(min(POLL_S_MIN, max(deadline_s - loop.time(), 1e-3)))
            if not self._replica.is_leader or not self.start_polling(accounts):
                return True
        return False

    def _select_paused(self, accounts: Sequence[bytes]) -> list[bytes]:
        states = read_local_states(self._replica, accounts)
        return list(dict.fromkeys(states["id"][states["flags"] & PAUSED_FLAG != 0].tolist()))

    async def _poll_home(self, account: bytes) -> None:
        backoff = Backoff(POLL_S_MIN, POLL_S_MAX)
        while True:
            await asyncio.sleep(backoff.take_s())
            if not self._replica.is_leader or not self._select_paused([account]):
                return
            try:
                await self._try_resuming(account)
            except CallFailed as error:
                LOG.debug("could not resume this group's paused bucket of split account %s: %s", account.hex(), error)

    async def _try_resuming(self, account: bytes) -> None:
        replica = self._replica
        counts_before = self._pause_counts[account], replica.leader_changes
        response = await self._peers.read_group(self._peers.find_home(account), ReadBucketsRequest(ids=account))
        home_report = parse_bucket_report(view_bucket_states(response.buckets)[0])
        if home_report.bucket.flags & _STOP_FLAGS:  # This bucket may refuse only after the home's prepared legs.
            await self._peers.read_group(self._peers.find_home(account), ReadBucketsRequest(ids=account, whole=True))
        await advance_past(replica, [response.as_of])
        # Without this comparison, the home could begin another update after its response, and have its pause
        # acknowledged before the record below ends that pause.
        may_resume = not response.is_busy and counts_before == (self._pause_counts[account], replica.leader_changes)
        if may_resume or home_report.version > read_local_buckets(replica, [account])[account].version:
            row = as_words(home_report.build_row(account, RESUMING_FLAG if may_resume else 0))
            await self._log(row, Caller(self._peers.identity, 1), asyncio.get_running_loop().time() + RESUME_S_MAX)

    async def _log(self, rows: Words, caller: Caller, deadline_s: float) -> Transfers:
        """Queue BUCKET records without yielding first, so that they are logged in the order of the calls."""
        return await self._replica.pipeline.submit(wrap_marked(rows, caller, deadline_s))


def build_unpaused_fault(groups: Sequence[int]) -> Fault:
    """Return the fault for a change of a freeze or block, if these groups have not confirmed their pauses."""
    names = " and ".join(f"group {group}" for group in groups)
    message = (
        f"this attempt did not change the split account, because {names} did not pause its bucket in time and could "
        "have kept paying; bring every group back (`posting-engine describe`), and retry with the same id; to stop an "
        "account with a balance limit from spending in the other groups meanwhile, reserve more than it has, with FORCE"
    )
    return unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=groups[0])


def read_local_buckets(replica: ReplicaCore, accounts: Sequence[bytes]) -> dict[bytes, BucketReport]:
    """Return this replica's rows of those of the accounts that it has. Only the apply thread sees exact balances."""
    return {state["id"].tobytes(): parse_bucket_report(state) for state in read_local_states(replica, accounts)}


def read_local_states(replica: ReplicaCore, accounts: Sequence[bytes]) -> npt.NDArray[np.void]:
    """Return the same rows as `read_local_buckets`, as an array of `BUCKET_STATE`."""
    ledger_state = replica.machine.ledger_state
    head_rows = ledger_state.locate_accounts(np.frombuffer(b"".join(accounts), np.uint64).reshape(-1, 2))
    return read_states_at(ledger_state.account_rows(), ledger_state.group, head_rows[head_rows >= 0])
