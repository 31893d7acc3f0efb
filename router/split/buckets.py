"""Buckets of split accounts over gRPC: who was ever split, what the groups have of them, and moves between them."""

import asyncio
import hashlib
import logging
import secrets
import time
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.batch_io import RESULT
from engine.core.cross_group.plan import ChainFault, lay_out
from engine.core.cross_group.plan import Side as Groups
from engine.core.cross_group.states import took_effect
from engine.core.outcomes import Outcome
from engine.core.record_objects import Event, pack
from engine.core.records import Flag, Kind
from engine.core.split.buckets import Presence, bucket_row, bucket_states
from engine.core.split.pools import Bucket, Counters, Pull, Side, limited_side, sum_of
from engine.peer.v1.peer_service_pb2 import (
    MakeBucketsRequest,
    MakeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
)
from engine.rpc.faults import CallFailed, Fault, Reason, stale_placement, unavailable
from engine.rpc.group_client import by_epoch
from engine.rpc.steps import ANY_PLACEMENT, SentAs
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.amounts import unsigned
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind
from router.cross_group.general_driver import IndividualChain, OriginalElsewhere, ShortAt
from router.cross_group.network import BackgroundCommits, Splits
from router.cross_group.step_sender import StepSenders
from router.directory import Directory
from router.fan_out import all_of, answers_of
from router.request_context import CALLER_KEY
from router.split.funds import Funds, Late, SplitState, Whole
from router.split.map import Split, SplitMap
from router.split.required_amount import BALANCES, Draw, Rests, Source

GET_TRANSFERS: Final = "/postingengine.v1.PostingService/GetTransfers"
READ_BUCKETS: Final = "/engine.peer.v1.PeerService/ReadBuckets"
MAKE_BUCKETS: Final = "/engine.peer.v1.PeerService/MakeBuckets"
DIRECTORY_GROUP: Final = 0
"""The group whose log keeps the directory."""
REFRESH_S: Final = 10.0
"""An old map is harmless, and every reading costs group 0 an empty record."""
REFRESH_S_MAX: Final = 1.0
"""So long callers wait for a reading who name no deadline; it goes on."""
READ_S_MAX: Final = 60.0
FIRST_S: Final = 0.1
"""Between tries as long as the directory was never read."""
MOVE_ID_PERSON: Final = b"move"
NONCE_BYTES: Final = 8
CALLER: Final[Metadata] = ((CALLER_KEY, "router/buckets"),)
NS_PER_S: Final = 1_000_000_000

_NOT_READ: Final = f"group {DIRECTORY_GROUP} did not say in time which accounts are split; try again shortly"

logger = logging.getLogger(__name__)


class Held(NamedTuple):
    """What one group has of one account."""

    presence: Presence
    ledger: int
    code: int
    version: int
    epoch: int
    share_id: bytes
    bucket: Bucket


class Buckets:
    """All that one router knows and does about split accounts."""

    def __init__(self, directory: Directory, senders: StepSenders, background: BackgroundCommits) -> None:
        """Nothing is sent yet."""
        self.senders, self.background = senders, background
        self.map = SplitMap()
        self.funds = Funds(self.collect, self.move)
        self._directory = directory
        self._is_read = False
        self._seen_ns = 0
        """The latest time of any group of which this router knows what buckets it has."""
        self._reading: asyncio.Task[None] | None = None
        self._there = set[tuple[int, bytes]]()
        """Buckets that are known to be there, by group and account: none ever goes."""

    def splits(self) -> Splits:
        """Return what posting a batch needs, by the map as it is now."""
        return Splits(self.map, self.funds, self.complete, self.find, self.read_rests)

    # ---- the directory ----

    async def keep_fresh(self) -> None:
        """Read the directory, now and again, until cancelled."""
        try:
            while True:
                try:
                    await self.refresh()
                except Exception:
                    logger.exception("the directory of split accounts could not be read")
                await asyncio.sleep(REFRESH_S if self._is_read else FIRST_S)
        finally:
            if self._reading is not None:  # it would find the channels closed
                self._reading.cancel()

    async def refresh(self, deadline_s: float | None = None) -> None:
        """Read what group 0 has logged since; callers at the same time share one reading, and later ones wait for it,
        too. Keeps the old map where group 0 does not answer in time: an old map is harmless."""
        if self._directory.placement.single is not None:
            return
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._refresh())
        now_s = asyncio.get_running_loop().time()
        left_s = REFRESH_S_MAX if deadline_s is None else max(0.0, deadline_s - now_s)
        done, _ = await asyncio.wait({self._reading}, timeout=left_s)
        for reading in done:
            if not reading.cancelled():
                reading.result()

    async def find(self, accounts: Sequence[bytes], deadline_s: float) -> SplitMap:
        """Ask the homes of accounts which are split, and return a map that has these: one whose split nobody finished
        is in the directory from now on. Raises `CallFailed`."""
        held = await self.at_home([account for account in accounts if account not in self.map], deadline_s)
        split = [account for account, one in held.items() if one.presence is Presence.BUCKET]
        if split:
            await self.refresh(deadline_s)
        unfinished = [account for account in split if account not in self.map]
        if unfinished:
            await self.make(DIRECTORY_GROUP, unfinished, deadline_s)
            await self.refresh(deadline_s)
            if any(account not in self.map for account in unfinished):  # that one was begun by others, before
                await self.refresh(deadline_s)
            if any(account not in self.map for account in unfinished):
                raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, _NOT_READ)._replace(group=DIRECTORY_GROUP))
        return self.map

    async def _refresh(self) -> None:
        deadline_s = time.monotonic() + READ_S_MAX
        found, from_epoch = list[Split](), self.map.epoch + 1
        try:
            while from_epoch:
                answer = await self._read(DIRECTORY_GROUP, (), deadline_s, from_epoch)
                found += map(_split, bucket_states(answer.buckets))
                from_epoch = answer.next_epoch
        except CallFailed as failed:
            logger.info("the directory of split accounts was not read: %s", failed)
            return
        self._is_read = True
        if found:
            self.map = SplitMap((*self.map.splits, *found))

    async def listed(self, group: int, deadline_s: float) -> list[bytes]:
        """Return the accounts that a group has buckets of, in the order in which it got them; raises `CallFailed`."""
        found, from_epoch = list[bytes](), 1
        while from_epoch:
            answer = await self._read(group, (), deadline_s, from_epoch)
            found += [one["id"].tobytes() for one in bucket_states(answer.buckets)]
            from_epoch = answer.next_epoch
        return found

    # ---- reading ----

    async def held(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, *, whole: Whole = None
    ) -> tuple[list[Held], int]:
        """Return what a group has of accounts, and the log index at which that is true. whole: once everything has
        ended that other groups decide there, but for these chains. Raises `CallFailed`."""
        answer = await self._read(group, accounts, deadline_s, whole=whole)
        return [_held(one) for one in bucket_states(answer.buckets)], answer.log_index

    async def at_home(self, accounts: Sequence[bytes], deadline_s: float) -> dict[bytes, Held]:
        """Return what their homes have of accounts; raises `CallFailed`."""
        by_home = dict[int, list[bytes]]()
        for account in dict.fromkeys(accounts):
            by_home.setdefault(self.home_of(account), []).append(account)
        found = await asyncio.gather(*(self.held(home, own, deadline_s) for home, own in by_home.items()))
        told = zip(by_home.values(), found, strict=True)
        return {account: one for own, (held, _) in told for account, one in zip(own, held, strict=True)}

    async def collect(
        self, account: bytes, deadline_s: float, *, whole: Whole = None, late: Late | None = None
    ) -> SplitState:
        """Ask every group for an account's bucket, at the same time; whole: as `held`. late: without those that are
        silent, whose answers are for the next collection. Raises `CallFailed`."""
        groups, placement = self._directory.groups, self._directory.placement
        ask = partial(self.held, accounts=[account], deadline_s=deadline_s, whole=whole)
        if late is None:
            told = await answers_of({group: ask(group) for group in groups})
        else:
            told = await late.answers(groups, ask, placement.epoch, lambda one: one[0][0].presence is Presence.BUCKET)
        silent = [group for group, one in told.items() if isinstance(one, Fault)]
        may_lack = () if late is None or len(silent) == len(told) else silent
        answers = all_of({group: one for group, one in told.items() if group not in may_lack})
        if self._directory.placement is not placement:  # a group that was not asked may have a bucket by now
            raise CallFailed(stale_placement("a group was added while the buckets were read; ask again"))
        found = {group: held[0] for group, (held, _) in answers.items()}
        buckets = {group: one for group, one in found.items() if one.presence is Presence.BUCKET}
        if not buckets:
            raise CallFailed(unavailable(Reason.BUCKET_MISSING, "no group has a bucket of that account; try again"))
        home = self.home_of(account)
        one = buckets.get(home) or next(iter(buckets.values()))
        return SplitState(
            account,
            one.ledger,
            one.code,
            home,
            tuple(held.bucket for held in buckets.values()),
            {group: held.share_id for group, held in buckets.items()},
            {group: held.version for group, held in buckets.items()},
            {group: log_index for group, (_, log_index) in answers.items()},
            _away(silent[0]) if silent else None,
        )

    def home_of(self, account: bytes) -> int:
        """Return the group of an account's slot."""
        return int(self._directory.placement.groups_of_ids([account])[0])

    async def read_rests(self, group: int, sources: Sequence[Source], deadline_s: float) -> Rests:
        """Ask a group what is left of reservations, of what can be reversed, and of accounts; raises `CallFailed`."""
        draws = [one for one in sources if isinstance(one, Draw)]
        found: dict[Source, int] = {one: await self._available(group, one, deadline_s) for one in draws}
        ids = [one for one in sources if isinstance(one, bytes)]
        if ids:
            found.update(await self._rests_of(group, ids, deadline_s))
        return found

    async def _available(self, group: int, draw: Draw, deadline_s: float) -> int:
        """Return what an account can spend there; of a split one, everywhere."""
        (held,), _ = await self.held(group, [draw.account], deadline_s, whole=())
        buckets: Sequence[Bucket] = [held.bucket]
        if held.presence is Presence.BUCKET:
            buckets = (await self.collect(draw.account, deadline_s, whole=())).buckets
        return max(0, sum_of(buckets, draw.side))

    async def _rests_of(self, group: int, ids: Sequence[bytes], deadline_s: float) -> Rests:
        request = GetTransfersRequest(ids=ids).SerializeToString()
        client = self._directory.client(group)
        answer = GetTransfersResponse.FromString(await client.call(GET_TRANSFERS, request, deadline_s, CALLER))
        stored = (one.stored for one in answer.transfers if one.WhichOneof("answer") == "stored")
        return {one.transfer.id: _rest_of(one) for one in stored}

    async def _read(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, from_epoch: int = 0, *, whole: Whole = None
    ) -> ReadBucketsResponse:
        client, caller = self._directory.client(group), CALLER
        if accounts:
            caller = (*CALLER, *by_epoch(self._directory.placement.epoch))
        request = ReadBucketsRequest(
            cluster_id=self._directory.config.cluster_id,
            group=group,
            ids=b"".join(accounts),
            from_epoch=from_epoch,
            whole=whole is not None,
            asking=b"".join(whole or ()),
        )
        answer = ReadBucketsResponse.FromString(
            await client.call(READ_BUCKETS, request.SerializeToString(), deadline_s, caller)
        )
        self._seen_ns = max(self._seen_ns, answer.as_of)
        return answer

    # ---- making ----

    async def make(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Give a group its buckets of accounts, as their homes have them now; raises `CallFailed`, also where a new
        group has copied its buckets meanwhile: that one would stay as it was."""
        epoch, held = self._directory.placement.epoch, await self.at_home(accounts, deadline_s)
        rows = [row_of(account, one) for account, one in held.items() if one.ledger]
        if rows:
            await self.send_rows(group, rows, deadline_s, epoch)

    async def complete(self, group: int, accounts: Sequence[bytes], deadline_s: float) -> None:
        """Give a group the buckets of split accounts that it lacks; it is asked once for each. Raises `CallFailed`."""
        asked = [account for account in accounts if (group, account) not in self._there]
        if not asked:
            return
        held, _ = await self.held(group, asked, deadline_s)
        missing = [account for account, one in zip(asked, held, strict=True) if one.presence is not Presence.BUCKET]
        await self.make(group, missing, deadline_s)
        self._there.update((group, account) for account in asked)

    async def send_rows(
        self, group: int, rows: Sequence[bytes], deadline_s: float, epoch: int | None = None
    ) -> list[tuple[Outcome, int]]:
        """Send BUCKET records to a group; return each one's outcome and position. epoch: of the placement, if they
        must be logged before the group gives accounts away. Raises `CallFailed`."""
        request = MakeBucketsRequest(
            cluster_id=self._directory.config.cluster_id,
            group=group,
            rows=b"".join(rows),
            attempt=1,
            not_before=self._seen_ns,
        )
        client, caller = self._directory.client(group), CALLER if epoch is None else (*CALLER, *by_epoch(epoch))
        answer = MakeBucketsResponse.FromString(
            await client.call(MAKE_BUCKETS, request.SerializeToString(), deadline_s, caller)
        )
        results = np.frombuffer(answer.results, RESULT)
        self._seen_ns = max(self._seen_ns, int(results["timestamp"].max(initial=0)))
        return [(Outcome(int(one["outcome"])), int(one["position"])) for one in results]

    # ---- moving ----

    async def move(self, state: SplitState, side: Side, pulls: Sequence[Pull], deadline_s: float) -> int:
        """Move money between buckets; return how many moves were posted. Raises nothing: it is tried again.

        Where no limit sees to it, they balance their givers: else two routers would both take what is there once."""
        nonce, flags = secrets.token_bytes(NONCE_BYTES), Flag.NONE if state.is_limited(side) else BALANCES[side]
        return sum(await asyncio.gather(*(self.moved(state, side, pull, nonce, deadline_s, flags) for pull in pulls)))

    async def moved(
        self, state: SplitState, side: Side, pull: Pull, nonce: bytes, deadline_s: float, flags: Flag = Flag.NONE
    ) -> bool:
        """Post one move under an id derived from what it moves and the nonce: equal ones are posted once."""
        row, groups = move_row(state, side, pull, nonce, flags)
        # On the credit side the taker waits for the debit, which is posted last.
        waits = side is Side.CREDIT
        try:
            return await self.post_internal(row, groups, deadline_s, ends_open=state.ends_open, waits_for_debit=waits)
        except CallFailed as failed:
            logger.info("a move between buckets has no outcome here: %s", failed)
            return False

    async def post_internal(
        self, row: bytes, groups: Groups, deadline_s: float, *, ends_open: bool = False, waits_for_debit: bool = False
    ) -> bool:
        """Post one 128-byte record between two share accounts, and return whether it took effect.

        ends_open: see `SplitState.ends_open`. waits_for_debit: return only after the debit side is posted too. Raises
        `CallFailed` if the outcome is unknown.
        """
        chain = lay_out(row, [groups])
        if isinstance(chain, ChainFault):
            return False
        left_ns = int(max(0.0, deadline_s - time.monotonic()) * NS_PER_S)
        sent_as = SentAs(CALLER, ANY_PLACEMENT if ends_open else self._directory.placement.epoch)
        driven = IndividualChain(chain, self.senders.sender, sent_as, time.time_ns() + left_ns)
        try:
            decided = await driven.until_answered(deadline_s)
        except (OriginalElsewhere, ShortAt) as failed:
            logger.info("a move between buckets has no outcome here: %s", failed)
            return False
        if waits_for_debit:
            await driven.to_the_end(deadline_s)
        else:
            self.background.send(1, driven.to_the_end)
        return took_effect(decided)


def _away(group: int) -> Fault:
    words = f"group {group} does not answer, and the others' buckets of the account have too little; try again shortly"
    return unavailable(Reason.GROUP_UNREACHABLE, words)._replace(group=group)


def row_of(account: bytes, held: Held) -> bytes:
    """Return the BUCKET record that carries what an account's home says of it."""
    return bucket_row(account, ledger=held.ledger, code=held.code, flags=held.bucket.flags, version=held.version)


def move_row(state: SplitState, side: Side, pull: Pull, nonce: bytes, flags: Flag = Flag.NONE) -> tuple[bytes, Groups]:
    """Return the record of a move, 128 bytes, and the groups of its two sides."""
    named = state.account + pull.giver.to_bytes(2, "little") + pull.taker.to_bytes(2, "little") + nonce
    move_id = hashlib.blake2b(named, digest_size=16, person=MOVE_ID_PERSON).digest()
    debit, credit = (pull.giver, pull.taker) if side is Side.DEBIT else (pull.taker, pull.giver)
    event = Event(
        id=move_id,
        kind=Kind.POST,
        debit=state.shares[debit],
        credit=state.shares[credit],
        amount=pull.amount,
        ledger=state.ledger,
        code=state.code,
        flags=flags,
    )
    return pack(event), Groups(debit, credit)


def _rest_of(one: StoredTransfer) -> int:
    if one.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE:
        return unsigned(one.remaining)
    return unsigned(one.moved) - unsigned(one.reversed)


def _split(one: np.void) -> Split:
    return Split(one["id"].tobytes(), int(one["epoch"]), limited_side(int(one["flags"])))


def _held(one: np.void) -> Held:
    bucket = Bucket(
        int(one["group"]),
        int(one["flags"]),
        Counters(*(_number(one, name) for name in _COUNTERS)),
        Counters(*(_number(one, f"share_{name}") for name in _COUNTERS)),
        _number(one, "overdraft"),
        _number(one, "given_back"),
    )
    ledger, code, version, epoch = (int(one[name]) for name in ("ledger", "code", "version", "epoch"))
    return Held(Presence(int(one["presence"])), ledger, code, version, epoch, one["share_id"].tobytes(), bucket)


def _number(one: np.void, name: str) -> int:
    return int(one[f"{name}_low"]) | int(one[f"{name}_high"]) << 64


_COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")
