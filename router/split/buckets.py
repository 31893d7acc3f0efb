"""The router's RPCs for split accounts: reading the directory, reading and creating buckets, and moving money."""

import asyncio
import hashlib
import logging
import math
import secrets
import time
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.batch_io import RESULT_DTYPE
from engine.core.cross_group.plan import LegGroups as Groups
from engine.core.cross_group.plan import PlanFault, plan_transaction
from engine.core.cross_group.states import took_effect
from engine.core.outcomes import Outcome
from engine.core.record_objects import Event, pack
from engine.core.records import Flag, Kind
from engine.core.split.buckets import AccountPresence, build_bucket_row, view_bucket_states
from engine.core.split.pools import (
    AccountCounters,
    AccountSide,
    BucketBalances,
    BucketMove,
    limited_side,
    total_spendable,
)
from engine.peer.v1.peer_service_pb2 import (
    MakeBucketsRequest,
    MakeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
)
from engine.rpc.faults import CallFailed, Fault, Reason, stale_placement, unavailable
from engine.rpc.group_client import epoch_metadata
from engine.rpc.steps import ANY_PLACEMENT, StepRequestOptions
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.amounts import unsigned
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from router.cross_group.general_driver import BucketUnderfunded, GeneralDriver, OriginalElsewhere
from router.cross_group.network import BackgroundCommits, SplitAccountServices
from router.cross_group.step_sender import StepSenders
from router.directory import ClusterDirectory
from router.fan_out import gather_responses, require_all
from router.funding.funds import Funds, Late, SplitState, Whole
from router.funding.required_amount import BALANCES, Draw, Rests, Source
from router.request_context import CALLER_KEY
from router.split_map import SplitEntry, SplitMap

GET_TRANSFERS: Final = "/postingengine.v1.PostingService/GetTransfers"
READ_BUCKETS: Final = "/engine.peer.v1.PeerService/ReadBuckets"
MAKE_BUCKETS: Final = "/engine.peer.v1.PeerService/MakeBuckets"
DIRECTORY_GROUP: Final = 0
"""The group whose log holds the directory of split accounts."""
DIRECTORY_REFRESH_S: Final = 10.0
"""The interval between reads of the directory of split accounts.

It is long because each read costs group 0 an empty log record.
"""
REFRESH_WAIT_S_MAX: Final = 1.0
"""How long a caller without a deadline waits for a read of the directory of split accounts.

The read itself continues.
"""
READ_S_MAX: Final = 60.0
FIRST_READ_RETRY_S: Final = 0.1
"""The retry interval until the directory of split accounts has been read for the first time."""
MOVE_ID_PERSON: Final = b"move"
NONCE_BYTES: Final = 8
CALLER: Final[Metadata] = ((CALLER_KEY, "router/buckets"),)
NS_PER_S: Final = 1_000_000_000

_DIRECTORY_TIMEOUT_MESSAGE: Final = (
    f"group {DIRECTORY_GROUP} did not return the list of split accounts in time; try again shortly"
)

logger = logging.getLogger(__name__)


class BucketReport(NamedTuple):
    """One group's report of an account: whether it exists there, its settings and its bucket's balances."""

    presence: AccountPresence
    ledger: int
    code: int
    version: int
    epoch: int
    share_id: bytes
    bucket: BucketBalances


class BucketManager:
    """Holds one router's map of split accounts, and reads, creates and funds their buckets in the groups."""

    def __init__(self, directory: ClusterDirectory, senders: StepSenders, background: BackgroundCommits) -> None:
        """Start with an empty map of split accounts. No request is sent yet."""
        self.senders, self.background = senders, background
        self.map = SplitMap()
        self.funds = Funds(self.read_all_buckets, self.post_moves)
        self._directory = directory
        self._is_read = False
        self._seen_ns = 0
        """The latest timestamp that any group has reported in a response about buckets.

        New BUCKET records, which create or update a bucket, are stamped no earlier.
        """
        self._refresh_task: asyncio.Task[None] | None = None
        self._known_buckets = set[tuple[int, bytes]]()
        """The (group, account) pairs that are known to have a bucket. Buckets are never deleted."""

    def posting_services(self) -> SplitAccountServices:
        """Return the current map of split accounts together with the operations that posting a batch needs."""
        return SplitAccountServices(
            self.map, self.funds, self.ensure_buckets, self.fetch_map, self.read_remaining, self.read_headroom
        )

    # ---- The directory of split accounts ----

    async def refresh_periodically(self) -> None:
        """Read the directory of split accounts from group 0 periodically until cancelled."""
        try:
            while True:
                try:
                    await self.refresh()
                except Exception:
                    logger.exception("the directory of split accounts could not be read")
                await asyncio.sleep(DIRECTORY_REFRESH_S if self._is_read else FIRST_READ_RETRY_S)
        finally:
            if self._refresh_task is not None:  # Stop the read before the channels close.
                self._refresh_task.cancel()

    async def refresh(self, deadline_s: float | None = None) -> None:
        """Add newly split accounts from group 0's directory to this router's map. Concurrent callers share one read.

        If group 0 does not respond in time, the old map stays in use.
        """
        if self._directory.placement.single_group is not None:
            return
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = asyncio.create_task(self._refresh())
        now_s = asyncio.get_running_loop().time()
        left_s = REFRESH_WAIT_S_MAX if deadline_s is None else max(0.0, deadline_s - now_s)
        finished_tasks, _ = await asyncio.wait({self._refresh_task}, timeout=left_s)
        for refresh_task in finished_tasks:
            if not refresh_task.cancelled():
                refresh_task.result()

    async def fetch_map(self, accounts: Sequence[bytes], deadline_s: float) -> SplitMap:
        """Ask the accounts' home groups which accounts are split, and return a map that includes those accounts.

        An interrupted split is added to the directory on the way. Raises `CallFailed`.
        """
        reports = await self.read_at_home([account for account in accounts if account not in self.map], deadline_s)
        split_accounts = [account for account, report in reports.items() if report.presence is AccountPresence.BUCKET]
        if split_accounts:
            await self.refresh(deadline_s)
        unfinished_splits = [account for account in split_accounts if account not in self.map]
        if unfinished_splits:
            await self.sync_buckets(DIRECTORY_GROUP, unfinished_splits, deadline_s)
            await self.refresh(deadline_s)
            # The refresh may have joined a read that started before the directory was written, so read again.
            if any(account not in self.map for account in unfinished_splits):
                await self.refresh(deadline_s)
            if any(account not in self.map for account in unfinished_splits):
                raise CallFailed(
                    unavailable(Reason.GROUP_UNREACHABLE, _DIRECTORY_TIMEOUT_MESSAGE)._replace(group=DIRECTORY_GROUP)
                )
        return self.map

    async def _refresh(self) -> None:
        deadline_s = time.monotonic() + READ_S_MAX
        new_splits, from_epoch = list[SplitEntry](), self.map.epoch + 1
        try:
            while from_epoch:
                response = await self._read(DIRECTORY_GROUP, (), deadline_s, from_epoch)
                new_splits += map(_parse_split, view_bucket_states(response.buckets))
                from_epoch = response.next_epoch
        except CallFailed as error:
            logger.info("the directory of split accounts was not read: %s", error)
            return
        self._is_read = True
        if new_splits:
            self.map = SplitMap((*self.map.splits, *new_splits))

    async def list_split_accounts(self, group: int, deadline_s: float) -> list[bytes]:
        """Return the accounts that have a bucket in `group`, in order of creation. Raises `CallFailed`."""
        accounts, from_epoch = list[bytes](), 1
        while from_epoch:
            response = await self._read(group, (), deadline_s, from_epoch)
            accounts += [entry["id"].tobytes() for entry in view_bucket_states(response.buckets)]
            from_epoch = response.next_epoch
        return accounts

    # ---- Reading buckets ----

    async def read_group(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, *, whole: Whole = None
    ) -> tuple[list[BucketReport], int]:
        """Return each account's settings and bucket balances in one group, and the log index at which they were read.

        If `whole` is not None, the group first waits for the open cross-group transactions on these accounts, except
        those whose ids are in `whole`. Raises `CallFailed`.
        """
        response = await self._read(group, accounts, deadline_s, whole=whole)
        return [_parse_report(entry) for entry in view_bucket_states(response.buckets)], response.log_index

    async def read_at_home(self, accounts: Sequence[bytes], deadline_s: float) -> dict[bytes, BucketReport]:
        """Read each account's settings and balances from its home group. Raises `CallFailed`."""
        by_home = dict[int, list[bytes]]()
        for account in dict.fromkeys(accounts):
            by_home.setdefault(self.home_group(account), []).append(account)
        responses = await asyncio.gather(
            *(self.read_group(home, home_accounts, deadline_s) for home, home_accounts in by_home.items())
        )
        accounts_and_responses = zip(by_home.values(), responses, strict=True)
        return {
            account: report
            for home_accounts, (reports, _) in accounts_and_responses
            for account, report in zip(home_accounts, reports, strict=True)
        }

    async def read_headroom(self, accounts: Sequence[bytes], deadline_s: float) -> list[tuple[float, float]]:
        """Read roughly how much each account can be debited and credited. Raises `CallFailed`.

        The amount is infinite on a side without a balance limit, and for a missing account.
        """
        reports, headroom = await self.read_at_home(accounts, deadline_s), list[tuple[float, float]]()
        for account in accounts:
            buckets: Sequence[BucketBalances] = [reports[account].bucket]
            side = limited_side(buckets[0].flags)
            if side is not None and reports[account].presence is AccountPresence.BUCKET:
                buckets = (await self.read_all_buckets(account, deadline_s, whole=())).buckets
            amount = math.inf if side is None else float(total_spendable(buckets, side))
            headroom.append((amount, math.inf) if side is AccountSide.DEBIT else (math.inf, amount))
        return headroom

    async def read_all_buckets(
        self, account: bytes, deadline_s: float, *, whole: Whole = None, late: Late | None = None
    ) -> SplitState:
        """Read a split account's bucket from all groups concurrently.

        If `whole` is not None, each group first waits for the account's open cross-group transactions, except those
        whose ids are in `whole`. If `late` is given, slow groups are left out and their responses are saved in `late`
        for the next call. Raises `CallFailed`.
        """
        groups, placement = self._directory.groups, self._directory.placement
        read_bucket = partial(self.read_group, accounts=[account], deadline_s=deadline_s, whole=whole)
        if late is None:
            results = await gather_responses({group: read_bucket(group) for group in groups})
        else:
            results = await late.answers(
                groups, read_bucket, placement.epoch, lambda result: result[0][0].presence is AccountPresence.BUCKET
            )
        unresponsive_groups = [group for group, result in results.items() if isinstance(result, Fault)]
        omitted_groups = () if late is None or len(unresponsive_groups) == len(results) else unresponsive_groups
        responses = require_all({group: result for group, result in results.items() if group not in omitted_groups})
        if self._directory.placement is not placement:  # A new group may have a bucket that was not read.
            raise CallFailed(
                stale_placement("a group was added while the account's buckets were being read; retry the request")
            )
        report_by_group = {group: reports[0] for group, (reports, _) in responses.items()}
        buckets = {
            group: report for group, report in report_by_group.items() if report.presence is AccountPresence.BUCKET
        }
        if not buckets:
            raise CallFailed(unavailable(Reason.BUCKET_MISSING, "no group has a bucket of that account; try again"))
        home = self.home_group(account)
        reference = buckets.get(home) or next(iter(buckets.values()))
        return SplitState(
            account,
            reference.ledger,
            reference.code,
            home,
            tuple(reports.bucket for reports in buckets.values()),
            {group: reports.share_id for group, reports in buckets.items()},
            {group: reports.version for group, reports in buckets.items()},
            {group: log_index for group, (_, log_index) in responses.items()},
            _unresponsive_group_fault(unresponsive_groups[0]) if unresponsive_groups else None,
        )

    def home_group(self, account: bytes) -> int:
        """Return the home group of an account."""
        return int(self._directory.placement.groups_of_ids([account])[0])

    async def read_remaining(self, group: int, sources: Sequence[Source], deadline_s: float) -> Rests:
        """Read from a group the remaining amounts of reservations, reversible transfers and accounts.

        Raises `CallFailed`.
        """
        draws = [source for source in sources if isinstance(source, Draw)]
        remaining_amounts: dict[Source, int] = {
            source: await self._read_available(group, source, deadline_s) for source in draws
        }
        ids = [source for source in sources if isinstance(source, bytes)]
        if ids:
            remaining_amounts.update(await self._read_transfer_remainders(group, ids, deadline_s))
        return remaining_amounts

    async def _read_available(self, group: int, draw: Draw, deadline_s: float) -> int:
        """Return the amount that an account can spend in `group`, or in all buckets together if the account is
        split.
        """
        (report,), _ = await self.read_group(group, [draw.account], deadline_s, whole=())
        buckets: Sequence[BucketBalances] = [report.bucket]
        if report.presence is AccountPresence.BUCKET:
            buckets = (await self.read_all_buckets(draw.account, deadline_s, whole=())).buckets
        return max(0, total_spendable(buckets, draw.side))

    async def _read_transfer_remainders(self, group: int, ids: Sequence[bytes], deadline_s: float) -> Rests:
        request = GetTransfersRequest(ids=ids).SerializeToString()
        client = self._directory.client(group)
        response = GetTransfersResponse.FromString(await client.call(GET_TRANSFERS, request, deadline_s, CALLER))
        stored_transfers = (
            transfer.stored for transfer in response.transfers if transfer.WhichOneof("answer") == "stored"
        )
        return {transfer.transfer.id: _remaining_amount(transfer) for transfer in stored_transfers}

    async def _read(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, from_epoch: int = 0, *, whole: Whole = None
    ) -> ReadBucketsResponse:
        client, caller = self._directory.client(group), CALLER
        if accounts:
            caller = (*CALLER, *epoch_metadata(self._directory.placement.epoch))
        request = ReadBucketsRequest(
            cluster_id=self._directory.config.cluster_id,
            group=group,
            ids=b"".join(accounts),
            from_epoch=from_epoch,
            whole=whole is not None,
            asking=b"".join(whole or ()),
        )
        response = ReadBucketsResponse.FromString(
            await client.call(READ_BUCKETS, request.SerializeToString(), deadline_s, caller)
        )
        self._seen_ns = max(self._seen_ns, response.as_of)
        return response

    # ---- Creating buckets ----

    async def sync_buckets(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Create or update a group's buckets from the accounts' current settings in their home groups.

        Raises `CallFailed`, also if a new group has copied the buckets in the meantime, because that copy would miss
        the update.
        """
        epoch, reports = self._directory.placement.epoch, await self.read_at_home(accounts, deadline_s)
        rows = [bucket_row_from_report(account, report) for account, report in reports.items() if report.ledger]
        if rows:
            await self.send_rows(group, rows, deadline_s, epoch)

    async def ensure_buckets(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Create any of these accounts' buckets that `group` is missing. Raises `CallFailed`.

        The result is cached, so the group is queried only once per account.
        """
        unchecked_accounts = [account for account in accounts if (group, account) not in self._known_buckets]
        if not unchecked_accounts:
            return
        reports, _ = await self.read_group(group, unchecked_accounts, deadline_s)
        missing_accounts = [
            account
            for account, report in zip(unchecked_accounts, reports, strict=True)
            if report.presence is not AccountPresence.BUCKET
        ]
        await self.sync_buckets(group, missing_accounts, deadline_s)
        self._known_buckets.update((group, account) for account in unchecked_accounts)

    async def send_rows(
        self, group: int, rows: Sequence[bytes], deadline_s: float, epoch: int | None = None
    ) -> list[tuple[Outcome, int]]:
        """Send BUCKET records, which create or update buckets, to a group, and return each outcome and journal
        position.

        Pass the placement `epoch` if the records must be logged before the group hands accounts to a new group. Raises
        `CallFailed`.
        """
        request = MakeBucketsRequest(
            cluster_id=self._directory.config.cluster_id,
            group=group,
            rows=b"".join(rows),
            attempt=1,
            not_before=self._seen_ns,
        )
        client, caller = self._directory.client(group), CALLER if epoch is None else (*CALLER, *epoch_metadata(epoch))
        response = MakeBucketsResponse.FromString(
            await client.call(MAKE_BUCKETS, request.SerializeToString(), deadline_s, caller)
        )
        results = np.frombuffer(response.results, RESULT_DTYPE)
        self._seen_ns = max(self._seen_ns, int(results["timestamp"].max(initial=0)))
        return [(Outcome(int(result["outcome"])), int(result["position"])) for result in results]

    # ---- Moving money between buckets ----

    async def post_moves(
        self, state: SplitState, side: AccountSide, moves: Sequence[BucketMove], deadline_s: float
    ) -> int:
        """Move money between the buckets of a split account, and return how many of the moves took effect.

        A failed move is not an error, because callers retry. If the account has no balance limit on `side` (debit or
        credit), the moves are balancing transfers, because two routers could otherwise both take the same money from a
        bucket.
        """
        nonce, flags = secrets.token_bytes(NONCE_BYTES), Flag.NONE if state.is_limited(side) else BALANCES[side]
        return sum(
            await asyncio.gather(*(self.post_move(state, side, move, nonce, deadline_s, flags) for move in moves))
        )

    async def post_move(
        self,
        state: SplitState,
        side: AccountSide,
        move: BucketMove,
        nonce: bytes,
        deadline_s: float,
        flags: Flag = Flag.NONE,
    ) -> bool:
        """Post one move of money between two buckets of a split account, and return whether it took effect.

        The id is derived from the account, both groups and `nonce`, so repeating a move with the same nonce posts it
        once.
        """
        row, groups = build_move_row(state, side, move, nonce, flags)
        # On the credit side, the receiving bucket gets its capacity from the debit, which is posted last.
        waits_for_debit = side is AccountSide.CREDIT
        try:
            return await self.post_internal(
                row, groups, deadline_s, ends_open=state.ends_open, waits_for_debit=waits_for_debit
            )
        except CallFailed as error:
            logger.info("a move between buckets has no outcome here: %s", error)
            return False

    async def post_internal(
        self, row: bytes, groups: Groups, deadline_s: float, *, ends_open: bool = False, waits_for_debit: bool = False
    ) -> bool:
        """Post one 128-byte transfer between the system-owned accounts of two buckets, and return whether it took
        effect.

        Set `ends_open` if an open transaction waits for this transfer, which then skips the placement epoch check (see
        `SplitState.ends_open`). With `waits_for_debit`, this returns only after the debit side is posted too. Raises
        `CallFailed` if the outcome is unknown.
        """
        transaction = plan_transaction(row, [groups])
        if isinstance(transaction, PlanFault):
            return False
        remaining_ns = int(max(0.0, deadline_s - time.monotonic()) * NS_PER_S)
        sent_as = StepRequestOptions(CALLER, ANY_PLACEMENT if ends_open else self._directory.placement.epoch)
        driver = GeneralDriver(transaction, self.senders.sender, sent_as, time.time_ns() + remaining_ns)
        try:
            decision = await driver.drive_to_decision(deadline_s)
        except (OriginalElsewhere, BucketUnderfunded) as error:
            logger.info("a move between buckets has no outcome here: %s", error)
            return False
        if waits_for_debit:
            await driver.finish(deadline_s)
        else:
            self.background.schedule(1, driver.finish)
        return took_effect(decision)


def _unresponsive_group_fault(group: int) -> Fault:
    message = (
        f"group {group} does not answer, and the account's other buckets have too little to cover the "
        "transfer; try again shortly"
    )
    return unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group)


def bucket_row_from_report(account: bytes, report: BucketReport) -> bytes:
    """Build the BUCKET record that copies an account's settings, as its home group reported them, to another group."""
    return build_bucket_row(
        account, ledger=report.ledger, code=report.code, flags=report.bucket.flags, version=report.version
    )


def build_move_row(
    state: SplitState, side: AccountSide, move: BucketMove, nonce: bytes, flags: Flag = Flag.NONE
) -> tuple[bytes, Groups]:
    """Return the 128-byte transfer that moves money between two buckets, and the groups of its debit and credit
    side.
    """
    id_input = state.account + move.source.to_bytes(2, "little") + move.destination.to_bytes(2, "little") + nonce
    move_id = hashlib.blake2b(id_input, digest_size=16, person=MOVE_ID_PERSON).digest()
    debit, credit = (move.source, move.destination) if side is AccountSide.DEBIT else (move.destination, move.source)
    event = Event(
        id=move_id,
        kind=Kind.POST,
        debit=state.shares[debit],
        credit=state.shares[credit],
        amount=move.amount,
        ledger=state.ledger,
        code=state.code,
        flags=flags,
    )
    return pack(event), Groups(debit, credit)


def _remaining_amount(stored: StoredTransfer) -> int:
    if stored.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE:
        return unsigned(stored.remaining)
    return unsigned(stored.moved) - unsigned(stored.reversed)


def _parse_split(entry: np.void) -> SplitEntry:
    return SplitEntry(entry["id"].tobytes(), int(entry["epoch"]), limited_side(int(entry["flags"])))


def _parse_report(entry: np.void) -> BucketReport:
    bucket = BucketBalances(
        int(entry["group"]),
        int(entry["flags"]),
        AccountCounters(*(_read_uint128(entry, name) for name in _COUNTERS)),
        AccountCounters(*(_read_uint128(entry, f"share_{name}") for name in _COUNTERS)),
        _read_uint128(entry, "overdraft"),
        _read_uint128(entry, "given_back"),
    )
    ledger, code, version, epoch = (int(entry[name]) for name in ("ledger", "code", "version", "epoch"))
    return BucketReport(
        AccountPresence(int(entry["presence"])), ledger, code, version, epoch, entry["share_id"].tobytes(), bucket
    )


def _read_uint128(entry: np.void, name: str) -> int:
    return int(entry[f"{name}_low"]) | int(entry[f"{name}_high"]) << 64


_COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")
