"""Looks up posted ids in the other groups, and records the ids under which they posted a different transfer.

The package docstring explains the protocol. Lookups are rate-limited, because they use the groups' apply threads.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError, Message

from engine.core.bounds import ID_BYTES
from engine.core.formats.records import Words
from engine.core.reshard_history import find_shared_journal_end
from engine.exit_codes import EngineStopped
from engine.pacing.waits import ADAPTIVE_TIMEOUT_S_MAX
from engine.peer.v1.peer_service_pb2 import (
    FindIdsRequest,
    FindIdsResponse,
    ReadReusedIdsRequest,
    ReadReusedIdsResponse,
)
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.service.activity import compute_aligned_delay_s
from engine.service.background_tasks import PerGroupTasks
from engine.service.cross_group.recovery.group_clients import PeerGroupClients
from engine.service.cross_group.reused_ids.posted_ids import (
    LOOKUP_IDS_MAX,
    PostedIdBatch,
    read_batch,
)
from engine.service.reading.open_list import LINEARIZABLE
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import get_transfers
from engine.service.replica import Replica
from engine.service.reused_id_findings import ComparisonCursor, ReusedIdFindings, is_in_effect
from engine.storage.files import write_durably
from engine.storage.folder import FINDINGS_FILE
from postingengine.common.wire import GET_TRANSFERS
from postingengine.v1.admin_service_pb2 import ReusedId
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer

__all__ = ["LOOKUP_IDS_MAX", "GroupLookup", "ReusedIdDetector", "RpcGroupLookup", "find_ids"]

LOG: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 1.0
"""Interval between journal polls while the search for reused ids is caught up."""
CATCH_UP_PAUSE_S: Final = 0.05
"""Pause between two full batches of ids, per other group, while the search for reused ids is catching up."""
THROTTLE_MULTIPLIER: Final = 4
"""How long the search for reused ids sleeps after each journal read or remote lookup, as a multiple of that operation's
duration.

This bounds the cost of the search.
"""
REFRESH_INTERVAL_S: Final = 10.0
"""Interval of the periodic work in the search for reused ids.

That work is rechecking known reused ids, retrying an unresponsive group, fetching the leader's findings and saving
progress.
"""
TRANSFERS_PER_READ_MAX: Final = 256
"""Maximum number of transfers read per request, because these reads use the groups' apply threads."""


class GroupLookup(Protocol):
    """The interface through which the search for reused ids reads this group's journal and queries other groups.

    Every method may raise `CallFailed`.
    """

    async def read_batch(self, other: int, after: ComparisonCursor) -> PostedIdBatch | None:
        """Read the next batch of ids from this group's journal. Returns None while the store is being replaced."""

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Return the indexes of the ids, at most `LOOKUP_IDS_MAX`, that the group `other` may have."""

    async def fetch_transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Fetch the transfers with these ids from any group, including this one. Unknown ids are omitted."""

    async def fetch_leader_findings(self) -> ReadReusedIdsResponse:
        """Fetch the reused ids that this group's leader has found, and the progress of its search."""

    async def save(self, findings: bytes) -> None:
        """Save the serialized list of reused ids and the search progress in the data folder."""


class ReusedIdDetector:
    """Searches for ids under which this group and another group posted different transfers.

    Only the leader searches. Use it only on the event loop.
    """

    def __init__(
        self,
        group: int,
        others: Callable[[], Sequence[int]],
        groups: GroupLookup,
        findings: ReusedIdFindings,
        *,
        is_leader: Callable[[], bool],
        every_s: float = POLL_INTERVAL_S,
    ) -> None:
        """Set up the detector. It updates `findings` in place, and `others` returns the groups to search."""
        self._group, self._others, self._groups, self._findings = group, others, groups, findings
        self._is_leader, self._every_s = is_leader, every_s
        self._retry_at_s: dict[int, float] = {}
        self._next_refresh_s = 0.0
        self._groups_to_recheck = set[int]()
        """The groups whose known reused ids must be rechecked in the next round, in case a transfer has been
        reversed.
        """
        self._turns = PerGroupTasks()
        self._saved = findings.report.SerializeToString()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start comparing ids in the background."""
        self._task = asyncio.create_task(self._run(), name="reused ids")

    async def stop(self) -> None:
        """Stop comparing ids, and save the progress."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            await self._turns.stop()
            await self._save()

    async def compare(self) -> bool:
        """Look up the next ids that need a lookup in each responsive group.

        Return whether more ids are waiting.
        """
        now_s = asyncio.get_running_loop().time()
        responsive = [group for group in self._others() if self._retry_at_s.get(group, 0.0) <= now_s]
        return await self._turns.run_round(responsive, self._compare_with)

    async def _recheck_pairs(self, other: int) -> None:
        """Recheck the known ids that this group and `other` both used, and drop those whose transfers are no longer
        both in effect.

        Raises `CallFailed`.
        """
        self._groups_to_recheck.discard(other)
        if known_ids := [
            pair.own.transfer.id for pair in self._findings.report.reused_ids if pair.other.group == other
        ]:
            self._findings.refresh_pairs(other, await self._find_pairs(other, known_ids))

    async def copy_leader_findings(self) -> None:
        """Replace this follower's list of reused ids and its search progress with the leader's."""
        try:
            report = await self._groups.fetch_leader_findings()
        except CallFailed as error:  # there is no leader
            LOG.debug("could not fetch reused ids from the leader: %s", error)
            return
        if not self._is_leader():  # This replica may have been elected during the call.
            self._findings.report = report

    async def _run(self) -> None:
        while True:
            try:
                has_more = await self._run_round()
                pause_s = CATCH_UP_PAUSE_S * len(self._others()) if has_more else compute_aligned_delay_s(self._every_s)
            except Exception:
                LOG.exception("the search for reused ids failed; retrying in %d s", REFRESH_INTERVAL_S)
                pause_s = REFRESH_INTERVAL_S
            await asyncio.sleep(pause_s)

    async def _run_round(self) -> bool:
        now_s = asyncio.get_running_loop().time()
        leads, is_refresh_due = self._is_leader(), now_s >= self._next_refresh_s
        found_before = self._findings.report.found
        if is_refresh_due:
            self._next_refresh_s, self._groups_to_recheck = now_s + REFRESH_INTERVAL_S, set(self._others())
        has_more = leads and await self.compare()
        if is_refresh_due and not leads and self._others():
            await self._turns.stop()  # otherwise their findings could be overwritten while their cursors advance
            await self.copy_leader_findings()
        if is_refresh_due or self._findings.report.found != found_before:
            await self._save()
        return has_more

    async def _save(self) -> None:
        report_bytes = self._findings.report.SerializeToString()
        if report_bytes == self._saved:
            return
        try:
            await self._groups.save(report_bytes)
            self._saved = report_bytes
        except (OSError, EngineStopped) as error:  # resuming from an older file only repeats comparisons
            LOG.warning("could not save the progress of the search for reused ids: %s; check the disk", error)

    async def _compare_with(self, other: int) -> bool:
        try:
            if other in self._groups_to_recheck:
                await self._recheck_pairs(other)
            return await self._compare_new_rows(other)
        except CallFailed as error:  # the group is unavailable; retry later
            LOG.debug("could not look up ids in group %d: %s", other, error)
            self._retry_at_s[other] = asyncio.get_running_loop().time() + REFRESH_INTERVAL_S
            return False

    async def _compare_new_rows(self, other: int) -> bool:
        """Look up the ids of the journal's next batch in the group `other`, and return whether more are waiting."""
        start = self._findings.get_cursor(other)
        async with _throttled():
            batch = await self._groups.read_batch(other, start)
        if batch is None:
            return False
        for start_index in range(0, len(batch.ids), LOOKUP_IDS_MAX):
            await self._look_up_ids(other, batch.ids[start_index : start_index + LOOKUP_IDS_MAX])
        if batch.cursor != start:
            self._findings.advance(other, batch.cursor)
        return not batch.is_last

    async def _look_up_ids(self, other: int, ids: Words) -> None:
        """Look up ids in another group, and record those that it posted differently. Usually it has none of them."""
        async with _throttled():
            candidate_ids = [ids[index].tobytes() for index in await self._groups.find_ids(other, ids)]
        for start_index in range(0, len(candidate_ids), TRANSFERS_PER_READ_MAX):
            async with _throttled():
                for pair in self._findings.add_pairs(
                    await self._find_pairs(other, candidate_ids[start_index : start_index + TRANSFERS_PER_READ_MAX])
                ):
                    LOG.warning(format_reused_id_warning(pair))

    async def _find_pairs(self, other: int, ids: Sequence[bytes]) -> list[ReusedId]:
        """Return a pair of transfers for each id in `ids` that both this group and the group `other` used.

        An id counts only if both transfers took effect and neither has been fully undone.
        """
        remote_transfers = {
            transfer_id: stored_transfer
            for transfer_id, stored_transfer in (await self._groups.fetch_transfers(other, ids)).items()
            if is_in_effect(stored_transfer)
        }
        local_transfers = (
            await self._groups.fetch_transfers(self._group, list(remote_transfers)) if remote_transfers else {}
        )
        return [
            ReusedId(own=local_transfers[transfer_id], other=stored_transfer)
            for transfer_id, stored_transfer in remote_transfers.items()
            if transfer_id in local_transfers and is_in_effect(local_transfers[transfer_id])
        ]


@asynccontextmanager
async def _throttled() -> AsyncIterator[None]:
    """Throttle the body of an `async with` statement by sleeping for `THROTTLE_MULTIPLIER` times its duration.

    There is no sleep if the body raises an exception.
    """
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    yield
    await asyncio.sleep(THROTTLE_MULTIPLIER * (loop.time() - started_s))


def format_reused_id_warning(pair: ReusedId) -> str:
    """Format the operator warning for a reused id, including the next step."""
    transfer_id = pair.own.transfer.id.hex()
    return (
        f"id {transfer_id} was used for two transfers, of which group {pair.own.group} posted one and group "
        f"{pair.other.group} the other: `posting-engine transfer {transfer_id}` shows both; "
        "reverse the one that is wrong"
    )


# The production implementation of `GroupLookup`: the local journal and data folder, and RPC to other groups' leaders.

PEER_SERVICE: Final = "/engine.peer.v1.PeerService/"


class RpcGroupLookup:
    """Implements `GroupLookup` with the local store and RPC calls to group leaders."""

    def __init__(
        self, replica: Replica, statements: StatementReader, group_clients: PeerGroupClients, folder: Path
    ) -> None:
        self._replica, self._statements, self._group_clients = replica, statements, group_clients
        self._file = folder / FINDINGS_FILE
        self._cluster_id, self._group = replica.identity.config.cluster_id, replica.identity.group

    def load(self) -> ReadReusedIdsResponse:
        """Load the reused ids and the search progress from the data folder.

        Both are empty if the file is missing or corrupt.
        """
        try:
            return ReadReusedIdsResponse.FromString(self._file.read_bytes())
        except FileNotFoundError, DecodeError:
            return ReadReusedIdsResponse()

    async def save(self, findings: bytes) -> None:
        """Write the serialized list of reused ids and the search progress durably to the data folder."""
        await asyncio.to_thread(write_durably, self._file, findings)

    async def read_batch(self, other: int, after: ComparisonCursor) -> PostedIdBatch | None:
        """Read the next batch of ids from the journal in a worker thread."""
        batch_reader = partial(read_batch, other=other, after=after, since=self.first_compared_position(other))
        return await asyncio.to_thread(self._statements.read_store, batch_reader)

    def first_compared_position(self, other: int) -> int:
        """Return the first journal position to compare with the group `other`.

        Rows copied during resharding are skipped, because the source group compares them and both journals contain them
        legitimately.
        """
        ledger_state = self._replica.machine.ledger_state
        cuts = () if ledger_state.settings is None else ledger_state.settings.cuts
        return max(ledger_state.first_own_position, find_shared_journal_end(cuts, self._group, other))

    async def find_ids(self, other: int, ids: Words) -> Sequence[int]:
        """Return the indexes of the ids that the leader of the group `other` may have."""
        request = FindIdsRequest(cluster_id=self._cluster_id, group=other, ids=ids.tobytes())
        return (await self._call_leader(other, PEER_SERVICE + "FindIds", request, FindIdsResponse)).indexes

    async def fetch_transfers(self, group: int, ids: Sequence[bytes]) -> dict[bytes, StoredTransfer]:
        """Fetch transfers by id from a group's leader, or locally for this group."""
        request = GetTransfersRequest(ids=ids)
        if group == self._group:
            response = await get_transfers(
                self._replica, request, asyncio.get_running_loop().time() + ADAPTIVE_TIMEOUT_S_MAX
            )
        else:
            response = await self._call_leader(group, GET_TRANSFERS, request, GetTransfersResponse)
        return {item.stored.transfer.id: item.stored for item in response.transfers if item.HasField("stored")}

    async def fetch_leader_findings(self) -> ReadReusedIdsResponse:
        """Fetch the reused ids that this group's leader has found, and the progress of its search."""
        request = ReadReusedIdsRequest(cluster_id=self._cluster_id, group=self._group)
        return await self._call_leader(self._group, PEER_SERVICE + "ReadReusedIds", request, ReadReusedIdsResponse)

    async def _call_leader[M: Message](self, group: int, method: str, request: Message, response_type: type[M]) -> M:
        client = self._group_clients.client(group)
        return response_type.FromString(
            await client.call(method, request.SerializeToString(), time.monotonic() + ADAPTIVE_TIMEOUT_S_MAX)
        )


async def find_ids(replica: Replica, ids: bytes, deadline_s: float) -> npt.NDArray[np.int64]:
    """Return the indexes of the given transfer ids that this group may have stored. False positives are possible.

    Raises `CallFailed` unless this replica is the confirmed leader.
    """
    if len(ids) % ID_BYTES or not 1 <= len(ids) // ID_BYTES <= LOOKUP_IDS_MAX:
        message = (
            f"a lookup must have 1 to {LOOKUP_IDS_MAX} ids of {ID_BYTES} bytes each; got {len(ids)} bytes; check that "
            "all servers run the same release"
        )
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids"))
    id_words = np.frombuffer(ids, np.uint64).reshape(-1, 2).copy()
    matches = await replica.read(LINEARIZABLE, deadline_s, lambda: replica.machine.loader.ids.find_ids(id_words))
    return np.unique(matches.key_indexes)
