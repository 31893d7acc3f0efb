"""Finds reused ids: each leader looks up the ids that its own group posted in the other groups.

A group refuses a different transfer under an id that it knows, but two transfers with no group in common both post.
Each leader therefore reads the transfers that its group decided and posted, in the background, and checks whether other
groups have the same ids. The group that logs the later transfer always finds the earlier one, because it checks only
ids that are in its journal and the other group responds after a read barrier.

The search is rate-limited, so it lags under a full bulk load and catches up later. Each replica saves the progress and
the findings in its data folder, and followers fetch them from the leader periodically. A new leader thus resumes a few
seconds back, and comparing ids again is harmless.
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

# Reading the ids that another group should not have from the saved journal, off the apply thread.

IDS_MAX: Final = 8190
"""Maximum number of ids per lookup request, which equals the maximum number of transfers per batch."""
BLOCKS_MAX: Final = 1024
"""Maximum number of journal blocks per read, because a read transaction keeps old pages from being reused."""
_FIRST_KIND: Final = np.uint64(min(CALLER_TRANSFER_KINDS))
_KINDS: Final = np.uint64(len(CALLER_TRANSFER_KINDS))
_EFFECTS: Final = np.uint64(FIRST_CONFLICT - 1)
_DECIDES: Final = np.isin(np.arange(8), (Step.NONE, Step.DECIDE))
"""Table of shape (8,) that says, per step kind, whether its journal rows are this group's own decisions."""


class Batch(NamedTuple):
    """A batch of posted ids read from the journal, to be looked up in another group."""

    ids: Words
    """The ids, shape (n, 2)."""
    reached: Reached
    """The cursor after the last block that was read."""
    is_last: bool
    """Whether the batch reached the end of the saved journal."""


def read_batch(store: Store, other: int, after: Reached, since: int = 0) -> Batch:
    """Read the ids of the transfers that this group decided and posted after the cursor `after`.

    Transactions in which the group `other` took part are skipped, because it has those ids legitimately. Positions
    before `since` are never compared.
    """
    head = store.head()
    # the data folder may have been replaced by an older one
    after = min(after, Reached(head.next_position, head.log_index))
    id_chunks: list[Words] = []
    count, cursor = 0, after
    is_before = after.position < since
    with closing(store.journal.blocks_from(since) if is_before else store.journal.blocks_after(*after)) as blocks:
        for number, block in enumerate(blocks):
            if number >= BLOCKS_MAX or (count and count + len(block.rows) > IDS_MAX):
                return Batch(_joined(id_chunks), cursor, is_last=False)
            id_chunks.append(block.rows[:, 0:2][_is_asked_for(block, other)])
            count += len(id_chunks[-1])
            cursor = Reached(block.header.end_position, block.header.log_index)
    return Batch(_joined(id_chunks), cursor, is_last=True)


def _joined(found: list[Words]) -> Words:
    return np.ascontiguousarray(np.concatenate(found)) if found else np.empty((0, 2), np.uint64)


def _is_asked_for(block: Block, other: int) -> npt.NDArray[np.bool_]:
    meta = block.rows[:, 15].copy()
    kinds, outcomes = kinds_of(meta), outcomes_of(meta)
    needs_lookup: npt.NDArray[np.bool_] = (kinds - _FIRST_KIND < _KINDS) & (outcomes - np.uint64(1) < _EFFECTS)
    sides = sides_of_block(block)
    if sides is not None:
        needs_lookup &= _DECIDES[(meta >> STEP_SHIFT).astype(np.int64)]
        involves_other = (sides == other).any(axis=1)
        if ((meta[len(meta) - len(sides) :] >> LEG_SHIFT) & LEG_MASK).any():
            involves_other = _of_whole_chains(block, involves_other)
        needs_lookup[len(meta) - len(sides) :] &= ~involves_other
    return needs_lookup


def _of_whole_chains(block: Block, knows: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Extend a per-leg mask so that it covers every leg of a chain if it covers any."""
    record = steps_of_block(block)
    if record is None or not len(record.steps):
        return knows
    any_leg: npt.NDArray[np.bool_] = np.logical_or.reduceat(knows, record.steps["first_row"].astype(np.int64))
    return np.repeat(any_leg, record.steps["rows"])


LOG: Final = logging.getLogger(__name__)

EVERY_S: Final = 1.0
"""Interval between journal polls while the comparison is caught up."""
BEHIND_S: Final = 0.05
"""Pause between two full batches, per other group, while the comparison is catching up."""
REST_MULTIPLE: Final = 4
"""Sleep after each local or remote step, as a multiple of the step's duration. This bounds the cost of the search."""
LOOK_AGAIN_S: Final = 10.0
"""Interval for rechecking known pairs, retrying an unresponsive group, fetching the leader's findings and saving
progress.
"""
BODIES_MAX: Final = 256
"""Maximum number of transfers read per request, because these reads use the groups' apply threads."""


class Groups(Protocol):
    """The worker's access to its own group and to the other groups. Every method may raise `CallFailed`."""

    async def read_batch(self, other: int, after: Reached) -> Batch | None:
        """Read the next batch of ids from this group's journal. Returns None while the store is being replaced."""

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Return the indexes of the ids, at most `LOOKUP_IDS_MAX`, that the group `other` may have."""

    async def transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Fetch the transfers with these ids from any group, including this one. Unknown ids are omitted."""

    async def ask_leader(self) -> ReadReusedIdsResponse:
        """Fetch the findings of this group's leader."""

    async def save(self, findings: bytes) -> None:
        """Save the serialized findings in the data folder."""


class ReusedIds:
    """Compares this group's ids with the other groups while this replica is the leader.

    Use it only on the event loop.
    """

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
        """Set up the detector. It updates `findings` in place, and `others` returns the numbers of the other groups."""
        self._group, self._others, self._groups, self._findings = group, others, groups, findings
        self._is_leader, self._every_s = is_leader, every_s
        self._silent_until_s: dict[int, float] = {}
        self._look_again_s = 0.0
        self._to_read_again = set[int]()
        """The groups whose known pairs must be rechecked in the next round."""
        self._turns = Turns()
        self._saved = findings.said.SerializeToString()
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start comparing ids in the background."""
        self._running = asyncio.create_task(self._run(), name="reused ids")

    async def stop(self) -> None:
        """Stop comparing ids, and save the progress."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
            await self._turns.stop()
            await self._save()

    async def compare(self) -> bool:
        """Compare one batch with each responsive group. Return whether more ids are waiting."""
        now_s = asyncio.get_running_loop().time()
        responsive = [other for other in self._others() if self._silent_until_s.get(other, 0.0) <= now_s]
        return await self._turns.take(responsive, self._compare_with)

    async def _read_again(self, other: int) -> None:
        """Recheck the known pairs with a group, and drop those that have been resolved. Raises `CallFailed`."""
        self._to_read_again.discard(other)
        if known_ids := [pair.own.transfer.id for pair in self._findings.said.reused_ids if pair.other.group == other]:
            self._findings.replace(other, await self._pairs(other, known_ids))

    async def follow(self) -> None:
        """Replace this follower's findings with the leader's."""
        try:
            self._findings.said = await self._groups.ask_leader()
        except CallFailed as error:  # there is no leader, or it runs an earlier release
            LOG.debug("could not fetch reused ids from the leader: %s", error)

    async def _run(self) -> None:
        while True:
            try:
                pause_s = BEHIND_S * len(self._others()) if await self._turn() else self._every_s
            except Exception:
                LOG.exception("the search for reused ids failed; retrying in %d s", LOOK_AGAIN_S)
                pause_s = LOOK_AGAIN_S
            await asyncio.sleep(pause_s)

    async def _turn(self) -> bool:
        now_s = asyncio.get_running_loop().time()
        leads, is_refresh_due, found_before = self._is_leader(), now_s >= self._look_again_s, self._findings.said.found
        if is_refresh_due:
            self._look_again_s, self._to_read_again = now_s + LOOK_AGAIN_S, set(self._others())
        has_more = leads and await self.compare()
        if is_refresh_due and not leads:
            await self._turns.stop()  # otherwise their findings could be overwritten while their cursors advance
            await self.follow()
        if is_refresh_due or self._findings.said.found != found_before:
            await self._save()
        return has_more

    async def _save(self) -> None:
        serialized = self._findings.said.SerializeToString()
        if serialized == self._saved:
            return
        try:
            await self._groups.save(serialized)
            self._saved = serialized
        except (OSError, EngineStopped) as error:  # resuming from an older file only repeats comparisons
            LOG.warning("could not save the progress of the search for reused ids: %s", error)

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
        except CallFailed as error:  # the group is unavailable or runs an earlier release; retry later
            LOG.debug("could not look up ids in group %d: %s", other, error)
            self._silent_until_s[other] = asyncio.get_running_loop().time() + LOOK_AGAIN_S
            return False
        if batch.reached != self._findings.reached(other):
            self._findings.advance(other, batch.reached)
        return not batch.is_last

    async def _ask(self, other: int, ids: Words) -> None:
        """Look up ids in another group, and record those that it posted differently. Usually it has none of them."""
        async with _rest_after():
            candidate_ids = [ids[index].tobytes() for index in await self._groups.find_ids(other, ids)]
        for first in range(0, len(candidate_ids), BODIES_MAX):
            async with _rest_after():
                for pair in self._findings.note(await self._pairs(other, candidate_ids[first : first + BODIES_MAX])):
                    LOG.warning(sentence(pair))

    async def _pairs(self, other: int, ids: Sequence[bytes]) -> list[ReusedId]:
        """Return a pair for each of these ids under which both groups have a transfer in effect."""
        remote = {
            transfer_id: stored
            for transfer_id, stored in (await self._groups.transfers(other, ids)).items()
            if stands(stored)
        }
        local = await self._groups.transfers(self._group, list(remote)) if remote else {}
        return [
            ReusedId(own=local[transfer_id], other=stored)
            for transfer_id, stored in remote.items()
            if transfer_id in local and stands(local[transfer_id])
        ]


@asynccontextmanager
async def _rest_after() -> AsyncIterator[None]:
    """Sleep after a successful block for `THROTTLE_MULTIPLIER` times its duration."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    yield
    await asyncio.sleep(REST_MULTIPLE * (loop.time() - started_s))


def sentence(pair: ReusedId) -> str:
    """Format the operator warning for a reused id, including the next step."""
    transfer_id = pair.own.transfer.id.hex()
    return (
        f"id {transfer_id} was used for two transfers, of which group {pair.own.group} posted one and group "
        f"{pair.other.group} the other: `posting-engine transfer {transfer_id}` shows both; "
        "reverse the one that is wrong"
    )


# The production implementation of `GroupLookup`: the local journal and data folder, and RPC to other groups' leaders.

FILE: Final = "reused-ids"
"""The findings file in the data folder. If it is removed, the whole journal is compared again."""
PEER_SERVICE: Final = "/engine.peer.v1.PeerService/"
GET_TRANSFERS: Final = "/postingengine.v1.PostingService/GetTransfers"

M = TypeVar("M", bound=Message)


class ReachedGroups:
    """Implements `GroupLookup` with the local store and RPC calls to group leaders."""

    def __init__(self, replica: Replica, statements: Statements, neighbours: Neighbours, folder: Path) -> None:
        self._replica, self._statements, self._neighbours = replica, statements, neighbours
        self._file = folder / FILE
        self._cluster_id, self._group = replica.place.config.cluster_id, replica.place.group

    def load(self) -> ReadReusedIdsResponse:
        """Load the saved findings. Returns empty findings if the file is missing or corrupt."""
        try:
            return ReadReusedIdsResponse.FromString(self._file.read_bytes())
        except (FileNotFoundError, DecodeError):
            return ReadReusedIdsResponse()

    async def save(self, findings: bytes) -> None:
        """Write the serialized findings durably to the data folder."""
        await asyncio.to_thread(write_durably, self._file, findings)

    async def read_batch(self, other: int, after: Reached) -> Batch | None:
        """Read the next batch of ids from the journal in a worker thread."""
        read = partial(read_batch, other=other, after=after, since=self._since(other))
        return await asyncio.to_thread(self._statements.read_store, read)

    def _since(self, other: int) -> int:
        """Return the first journal position to compare with the group `other`.

        Rows copied during resharding are skipped, because the source group compares them and both journals contain them
        legitimately.
        """
        book = self._replica.machine.book
        cuts = () if book.settings is None else book.settings.cuts
        return max(book.first_own_position, shared_until(cuts, self._group, other))

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Return the indexes of the ids that the leader of the group `other` may have."""
        request = FindIdsRequest(cluster_id=self._cluster_id, group=other, ids=ids.tobytes())
        return (await self._ask(other, PEER_SERVICE + "FindIds", request, FindIdsResponse)).indexes

    async def transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Fetch transfers by id from a group's leader, or locally for this group."""
        request = GetTransfersRequest(ids=ids)
        if group == self._group:
            response = await get_transfers(self._replica, request, asyncio.get_running_loop().time() + PATIENCE_S_MAX)
        else:
            response = await self._ask(group, GET_TRANSFERS, request, GetTransfersResponse)
        return {item.stored.transfer.id: item.stored for item in response.transfers if item.HasField("stored")}

    async def ask_leader(self) -> ReadReusedIdsResponse:
        """Fetch the findings of this group's leader."""
        request = ReadReusedIdsRequest(cluster_id=self._cluster_id, group=self._group)
        return await self._ask(self._group, PEER_SERVICE + "ReadReusedIds", request, ReadReusedIdsResponse)

    async def _ask(self, group: int, method: str, request: Message, answer: type[M]) -> M:
        client = self._neighbours.client(group)
        return answer.FromString(
            await client.call(method, request.SerializeToString(), time.monotonic() + PATIENCE_S_MAX)
        )


async def find_ids(replica: Replica, ids: bytes, deadline_s: float) -> npt.NDArray[np.int64]:
    """Return the indexes of the ids that this group may have.

    Raises `CallFailed` unless this replica is the confirmed leader.
    """
    if len(ids) % ID_BYTES or not 1 <= len(ids) // ID_BYTES <= IDS_MAX:
        message = f"{len(ids)} bytes are not 1 to {IDS_MAX} ids of {ID_BYTES} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids"))
    id_index = await replica.read(LINEARIZABLE, deadline_s, lambda: replica.machine.loader.ids)
    return maybe_known(id_index, np.frombuffer(ids, np.uint64).reshape(-1, 2).copy())
