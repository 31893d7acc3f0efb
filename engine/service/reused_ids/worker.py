"""The worker that finds reused ids: each leader asks the other groups for the ids that its own group posts.

A group knows the ids of the transfers that touch it, and refuses another body under one of these. Two transfers without
a group in common both post. So the leader of each group reads what that decided and posted, behind the posts and beside
the apply thread, and asks the others whether they have these ids. Of two such transfers one is logged later, and who
logs it finds the other: what is asked for is in the journal, and who is asked looks behind a barrier.

The rate is bounded: under a full load of bulk the worker falls behind, and catches up later. How far it is stands in
each replica's data folder, as do the pairs found; followers ask their leader now and then. So a new leader begins some
seconds back, and what it reads again changes nothing.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Protocol, TypeVar

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError, Message

from engine.core.cross_group.states import Step
from engine.core.outcomes import FIRST_CONFLICT
from engine.core.records import CALLER_TRANSFER_KINDS, LEG_SHIFT, STEP_SHIFT, Words, kinds_of, outcomes_of
from engine.core.reshard_history import shared_until
from engine.exit_codes import EngineStopped
from engine.peer.v1.peer_service_pb2 import (
    FindIdsRequest,
    FindIdsResponse,
    ReadReusedIdsRequest,
    ReadReusedIdsResponse,
)
from engine.rpc.adaptive_timeout import PATIENCE_S_MAX
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.message_codec import ID_BYTES
from engine.service.background_tasks import Turns
from engine.service.reading.open_list import LINEARIZABLE
from engine.service.reading.statements import Statements
from engine.service.reading.transfers import get_transfers
from engine.service.recovery.group_clients import Neighbours
from engine.service.replica import Replica
from engine.service.reused_ids.findings import Findings, Reached, stands
from engine.storage.files import write_durably
from engine.storage.ids.index import maybe_known
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import LEG_MASK, sides_of_block, steps_of_block
from engine.storage.store import Store
from postingengine.v1.admin_service_pb2 import ReusedId
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer

# The ids that another group should not have: read from the journal behind the posts, beside the apply thread.

IDS_MAX: Final = 8190
"""Asked for in one go, as many as a batch has transfers."""
BLOCKS_MAX: Final = 1024
"""Read in one go: a read transaction holds old pages while it lasts."""
_FIRST_KIND: Final = np.uint64(min(CALLER_TRANSFER_KINDS))
_KINDS: Final = np.uint64(len(CALLER_TRANSFER_KINDS))
_EFFECTS: Final = np.uint64(FIRST_CONFLICT - 1)
_DECIDES: Final = np.isin(np.arange(8), (Step.NONE, Step.DECIDE))
"""Shape (8,), by step: whether its rows are this group's own decisions."""


class Batch(NamedTuple):
    """What was read in one go."""

    ids: Words
    """Shape (n, 2)."""
    reached: Reached
    """Behind the last block read."""
    is_last: bool
    """Whether no more was saved."""


def read_batch(store: Store, other: int, after: Reached, since: int = 0) -> Batch:
    """Read the ids of what this group decided and posted since `after`, but for transactions that `other` took part in:
    those it has on record itself. since: the first position that is compared at all."""
    head = store.head()
    after = min(after, Reached(head.next_position, head.log_index))  # an older folder was put in place of this one
    found: list[Words] = []
    count, reached = 0, after
    is_before = after.position < since
    with closing(store.journal.blocks_from(since) if is_before else store.journal.blocks_after(*after)) as blocks:
        for number, block in enumerate(blocks):
            if number >= BLOCKS_MAX or (count and count + len(block.rows) > IDS_MAX):
                return Batch(_joined(found), reached, is_last=False)
            found.append(block.rows[:, 0:2][_is_asked_for(block, other)])
            count += len(found[-1])
            reached = Reached(block.header.end_position, block.header.log_index)
    return Batch(_joined(found), reached, is_last=True)


def _joined(found: list[Words]) -> Words:
    return np.ascontiguousarray(np.concatenate(found)) if found else np.empty((0, 2), np.uint64)


def _is_asked_for(block: Block, other: int) -> npt.NDArray[np.bool_]:
    meta = block.rows[:, 15].copy()
    kinds, outcomes = kinds_of(meta), outcomes_of(meta)
    asked: npt.NDArray[np.bool_] = (kinds - _FIRST_KIND < _KINDS) & (outcomes - np.uint64(1) < _EFFECTS)
    sides = sides_of_block(block)
    if sides is not None:
        asked &= _DECIDES[(meta >> STEP_SHIFT).astype(np.int64)]
        knows = (sides == other).any(axis=1)
        if ((meta[len(meta) - len(sides) :] >> LEG_SHIFT) & LEG_MASK).any():
            knows = _of_whole_chains(block, knows)
        asked[len(meta) - len(sides) :] &= ~knows
    return asked


def _of_whole_chains(block: Block, knows: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Let what holds for one leg hold for all of its chain."""
    record = steps_of_block(block)
    if record is None or not len(record.steps):
        return knows
    any_leg: npt.NDArray[np.bool_] = np.logical_or.reduceat(knows, record.steps["first_row"].astype(np.int64))
    return np.repeat(any_leg, record.steps["rows"])


LOG: Final = logging.getLogger(__name__)

EVERY_S: Final = 1.0
"""Between two looks at the journal while there is little to compare."""
BEHIND_S: Final = 0.05
"""Between two full batches, for each other group;"""
REST_MULTIPLE: Final = 4
"""and each step is followed by a rest of so many times as long as it took, here or over there: that bounds what this
costs."""
LOOK_AGAIN_S: Final = 10.0
"""Between two looks at the pairs known, and at a group that did not answer; followers ask their leader so often. Each
replica saves so often how far it is."""
BODIES_MAX: Final = 256
"""Transfers read in one go: that takes the groups' apply threads."""


class Groups(Protocol):
    """The groups, as the worker reaches them. All of it may raise `CallFailed`."""

    async def read_batch(self, other: int, after: Reached) -> Batch | None:
        """Read the own journal on; None while the store is being replaced."""

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Ask a group which of the ids, at most `IDS_MAX`, it may have."""

    async def transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Read transfers of a group, the own one included; those that it has."""

    async def ask_leader(self) -> ReadReusedIdsResponse:
        """Ask the own group's leader for what it found."""

    async def save(self, findings: bytes) -> None:
        """Keep what is known in the data folder."""


class ReusedIds:
    """Compares while `is_leader` says so. On the event loop's thread."""

    def __init__(
        self,
        group: int,
        others: Callable[[], Sequence[int]],
        groups: Groups,
        findings: Findings,
        *,
        is_leader: Callable[[], bool],
        every_s: float = EVERY_S,
    ) -> None:
        """`findings` are changed in place; `others` are the numbers of the other groups."""
        self._group, self._others, self._groups, self._findings = group, others, groups, findings
        self._is_leader, self._every_s = is_leader, every_s
        self._silent_until_s: dict[int, float] = {}
        self._look_again_s = 0.0
        self._to_read_again = set[int]()
        """Groups with which the pairs known are read again in their next turn."""
        self._turns = Turns()
        self._saved = findings.said.SerializeToString()
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to compare."""
        self._running = asyncio.create_task(self._run(), name="reused ids")

    async def stop(self) -> None:
        """Ask nobody any more."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
            await self._turns.stop()
            await self._save()

    async def compare(self) -> bool:
        """Compare one batch with each other group that answers; return whether there is more."""
        now_s = asyncio.get_running_loop().time()
        asked = [other for other in self._others() if self._silent_until_s.get(other, 0.0) <= now_s]
        return await self._turns.take(asked, self._compare_with)

    async def _read_again(self, other: int) -> None:
        """Read the pairs known with a group again: one that was mended is a pair no more. Raises `CallFailed`."""
        self._to_read_again.discard(other)
        if known := [one.own.transfer.id for one in self._findings.said.reused_ids if one.other.group == other]:
            self._findings.replace(other, await self._pairs(other, known))

    async def follow(self) -> None:
        """Take over what the leader found."""
        try:
            self._findings.said = await self._groups.ask_leader()
        except CallFailed as failed:  # it is of an earlier release, or there is none
            LOG.debug("the leader did not say which ids were reused: %s", failed)

    async def _run(self) -> None:
        while True:
            try:
                pause_s = BEHIND_S * len(self._others()) if await self._turn() else self._every_s
            except Exception:
                LOG.exception("the search for reused ids failed; it goes on in %d s", LOOK_AGAIN_S)
                pause_s = LOOK_AGAIN_S
            await asyncio.sleep(pause_s)

    async def _turn(self) -> bool:
        now_s = asyncio.get_running_loop().time()
        leads, is_time, found = self._is_leader(), now_s >= self._look_again_s, self._findings.said.found
        if is_time:
            self._look_again_s, self._to_read_again = now_s + LOOK_AGAIN_S, set(self._others())
        behind = leads and await self.compare()
        if is_time and not leads:
            await self._turns.stop()  # what they found would be lost behind how far they came
            await self.follow()
        if is_time or self._findings.said.found != found:
            await self._save()
        return behind

    async def _save(self) -> None:
        said = self._findings.said.SerializeToString()
        if said == self._saved:
            return
        try:
            await self._groups.save(said)
            self._saved = said
        except (OSError, EngineStopped) as failed:  # who starts from an older file compares more, and misses nothing
            LOG.warning("how far ids are compared could not be saved: %s", failed)

    async def _compare_with(self, other: int) -> bool:
        try:
            if other in self._to_read_again:
                await self._read_again(other)
            async with _rest_after():
                batch = await self._groups.read_batch(other, self._findings.reached(other))
            if batch is None:
                return False
            for first in range(0, len(batch.ids), IDS_MAX):
                await self._ask(other, batch.ids[first : first + IDS_MAX])
        except CallFailed as failed:  # it is away, or of an earlier release: its turn comes
            LOG.debug("group %d did not say which ids it has: %s", other, failed)
            self._silent_until_s[other] = asyncio.get_running_loop().time() + LOOK_AGAIN_S
            return False
        if batch.reached != self._findings.reached(other):
            self._findings.advance(other, batch.reached)
        return not batch.is_last

    async def _ask(self, other: int, ids: Words) -> None:
        """Look at the transfers that the other group may have; mostly it has none of them."""
        async with _rest_after():
            maybe = [ids[index].tobytes() for index in await self._groups.find_ids(other, ids)]
        for first in range(0, len(maybe), BODIES_MAX):
            async with _rest_after():
                for pair in self._findings.note(await self._pairs(other, maybe[first : first + BODIES_MAX])):
                    LOG.warning(sentence(pair))

    async def _pairs(self, other: int, ids: Sequence[bytes]) -> list[ReusedId]:
        """Return the ids under which both groups have something that stands."""
        there = {name: one for name, one in (await self._groups.transfers(other, ids)).items() if stands(one)}
        here = await self._groups.transfers(self._group, list(there)) if there else {}
        return [
            ReusedId(own=here[name], other=one) for name, one in there.items() if name in here and stands(here[name])
        ]


@asynccontextmanager
async def _rest_after() -> AsyncIterator[None]:
    """Rest from a step that went well."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    yield
    await asyncio.sleep(REST_MULTIPLE * (loop.time() - began_s))


def sentence(pair: ReusedId) -> str:
    """Say what happened, and what to do."""
    name = pair.own.transfer.id.hex()
    return (
        f"id {name} was used for two transfers, of which group {pair.own.group} posted one and group "
        f"{pair.other.group} the other: `posting-engine transfer {name}` shows both; reverse the one that is wrong"
    )


# The groups as the search for reused ids reaches them: the own journal and folder, the others by their leaders.

FILE: Final = "reused-ids"
"""In the data folder. It may be removed: then the whole journal is compared again."""
PEER_SERVICE: Final = "/engine.peer.v1.PeerService/"
GET_TRANSFERS: Final = "/postingengine.v1.PostingService/GetTransfers"

M = TypeVar("M", bound=Message)


class ReachedGroups:
    """Implements `engine.service.reused_ids.worker.Groups`."""

    def __init__(self, replica: Replica, statements: Statements, neighbours: Neighbours, folder: Path) -> None:
        self._replica, self._statements, self._neighbours = replica, statements, neighbours
        self._file = folder / FILE
        self._cluster_id, self._group = replica.place.config.cluster_id, replica.place.group

    def load(self) -> ReadReusedIdsResponse:
        """Read what was saved; nothing, if that cannot be read."""
        try:
            return ReadReusedIdsResponse.FromString(self._file.read_bytes())
        except (FileNotFoundError, DecodeError):
            return ReadReusedIdsResponse()

    async def save(self, findings: bytes) -> None:
        """Write it down."""
        await asyncio.to_thread(write_durably, self._file, findings)

    async def read_batch(self, other: int, after: Reached) -> Batch | None:
        """Read on a thread of its own."""
        read = partial(read_batch, other=other, after=after, since=self._since(other))
        return await asyncio.to_thread(self._statements.read_store, read)

    def _since(self, other: int) -> int:
        """What a new group has copied is the same there and here, and compared with all others by whom it is from."""
        book = self._replica.machine.book
        cuts = () if book.settings is None else book.settings.cuts
        return max(book.first_own_position, shared_until(cuts, self._group, other))

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Ask the group's leader."""
        request = FindIdsRequest(cluster_id=self._cluster_id, group=other, ids=ids.tobytes())
        return (await self._ask(other, PEER_SERVICE + "FindIds", request, FindIdsResponse)).indexes

    async def transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Ask the group's leader, or this one."""
        request = GetTransfersRequest(ids=ids)
        if group == self._group:
            found = await get_transfers(self._replica, request, asyncio.get_running_loop().time() + PATIENCE_S_MAX)
        else:
            found = await self._ask(group, GET_TRANSFERS, request, GetTransfersResponse)
        return {one.stored.transfer.id: one.stored for one in found.transfers if one.HasField("stored")}

    async def ask_leader(self) -> ReadReusedIdsResponse:
        """Ask the own group's leader."""
        request = ReadReusedIdsRequest(cluster_id=self._cluster_id, group=self._group)
        return await self._ask(self._group, PEER_SERVICE + "ReadReusedIds", request, ReadReusedIdsResponse)

    async def _ask(self, group: int, method: str, request: Message, answer: type[M]) -> M:
        client = self._neighbours.client(group)
        return answer.FromString(
            await client.call(method, request.SerializeToString(), time.monotonic() + PATIENCE_S_MAX)
        )


async def find_ids(replica: Replica, ids: bytes, deadline_s: float) -> npt.NDArray[np.int64]:
    """Tell which ids this group may have; raises `CallFailed` where it is not known to lead."""
    if len(ids) % ID_BYTES or not 1 <= len(ids) // ID_BYTES <= IDS_MAX:
        message = f"{len(ids)} bytes are not 1 to {IDS_MAX} ids of {ID_BYTES} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids"))
    known = await replica.read(LINEARIZABLE, deadline_s, lambda: replica.machine.loader.ids)
    return maybe_known(known, np.frombuffer(ids, np.uint64).reshape(-1, 2).copy())
