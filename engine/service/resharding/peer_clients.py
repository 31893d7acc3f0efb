"""Builds a replica's resharding tasks and the RPC calls that they make to other groups."""

import asyncio
import time
from itertools import cycle
from typing import Final

import grpc

from engine.config import group_config
from engine.core.settings_change import AwaitCut, Change, CutSlots, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.replication.new_group_log import BehindCopy
from engine.rpc.faults import CallFailed, Fault, Reason, unavailable
from engine.rpc.group_client import by_epoch
from engine.service.recovery.group_clients import Neighbours
from engine.service.replica import Replica
from engine.service.resharding.cutover_driver import ANSWER_S_MAX, Newest, Taking, Tell, own_cut
from engine.service.resharding.cutover_participant import Asking
from engine.service.resharding.journal_copy import Copied, Copying, ReadJournal
from engine.settings.ledgers import CHANGE_LEDGERS
from engine.storage.journal.pages import Place
from postingengine.v1.admin_service_pb2 import (
    MarkTimeRequest,
    MarkTimeResponse,
    ReadJournalRequest,
    ReadJournalResponse,
)

MARK_TIME: Final = "/postingengine.v1.AdminService/MarkTime"
READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
LOOK_S_MAX: Final = 0.3
READ_S_MAX: Final = 5.0
"""Minimum timeout for reading a journal page.

After a slow read the timeout is twice that read's duration, up to `BACKGROUND_TIMEOUT_S`.
"""


def takers_of(
    replica: Replica, neighbours: Neighbours, read: ReadJournal | None = None
) -> tuple[Copying | Taking | Asking, ...]:
    """Build the resharding tasks that this replica needs.

    Every replica gets a monitor for stalled cutovers. A replica of a new group also gets a copier and a driver. `read`
    replaces the RPC that reads the source journal.
    """
    send_change = _teller(replica, neighbours)
    monitor = Asking(replica, lambda group, change: send_change(group, change, ANSWER_S_MAX))
    identity, settings, log = replica.place, replica.machine.book.settings, replica.log
    source = group_config(identity.config, identity.group).splits
    if source is None or not isinstance(log, BehindCopy):
        # After a restore, the other groups may not have logged this group's cutover yet.
        cutover = None if settings is None else own_cut(settings, identity.group)
        return (
            (monitor,)
            if cutover is None
            else (monitor, Taking(replica, cutover.source, None, _teller(replica, neighbours)))
        )
    copier = Copying(replica, log, read or _reader(replica, neighbours, source))
    fetch_source_index = None if read else _newest(replica, neighbours, source)
    return monitor, copier, Taking(replica, source, copier, _teller(replica, neighbours), fetch_source_index)


def _reader(replica: Replica, neighbours: Neighbours, source: int) -> ReadJournal:
    """Build a function that reads the source journal, and switches replicas after a failed, empty or repeated read."""
    config = replica.place.config
    # Start with the last replica, because replica `a` is usually the leader.
    addresses = cycle([member.grpc for member in reversed(group_config(config, source).replicas)])
    address, last_served, timeout_s = next(addresses), Place(-1), READ_S_MAX

    async def read(place: Place) -> Copied | None:
        nonlocal address, last_served, timeout_s
        if place == last_served:  # the previous response for this cursor was unusable
            address = next(addresses)
        request = ReadJournalRequest(
            cluster_id=config.cluster_id,
            group=source,
            after_log_index=place.log_index,
            position=place.position,
            skip_bytes=place.skip_bytes,
            until_log_index=place.log_index + 1,
        )
        data, sent_s = request.SerializeToString(), time.monotonic()
        try:
            response = await neighbours.client(source).call_replica(address, READ_JOURNAL, data, timeout_s)
        except grpc.aio.AioRpcError:
            address = next(addresses)
            return None
        finally:
            timeout_s = min(max(READ_S_MAX, 2 * (time.monotonic() - sent_s)), ANSWER_S_MAX)
        page = ReadJournalResponse.FromString(response)
        if page.blocks and not place.skip_bytes:
            last_served = place
        if not page.blocks:  # this replica had nothing new, so it may be partitioned from its leader
            address = next(addresses)
        return Copied(page.blocks, page.saved_log_index, tuple(page.path), page.saved_position)

    return read


def _newest(replica: Replica, neighbours: Neighbours, source: int) -> Newest:
    """Build a function that fetches the latest log index from the source group's leader."""
    request = MarkTimeRequest(cluster_id=replica.place.config.cluster_id, group=source).SerializeToString()

    async def newest() -> int:
        response = await neighbours.client(source).call(MARK_TIME, request, time.monotonic() + ANSWER_S_MAX)
        return MarkTimeResponse.FromString(response).log_index

    return newest


def _teller(replica: Replica, neighbours: Neighbours) -> Tell:
    """Build a function that sends cutover changes to groups and remembers the attempt id that each group returned."""
    identity, cutover_ns, attempts = replica.place, 0, dict[int, int]()

    def message(group: int, change: Change, within_s: float = 0.0) -> bytes:
        is_cutover = isinstance(change, CutSlots)
        return ChangeLedgersRequest(
            cluster_id=identity.config.cluster_id,
            group=group,
            change=encode_change(change),
            changed_by=f"group {identity.group}, which is new",
            not_before=max(cutover_ns, replica.machine.book.last_timestamp_ns) if is_cutover else 0,
            attempt=attempts.get(group, 0) if is_cutover else 0,
            patience_ms=int(1000 * within_s),
        ).SerializeToString()

    async def older_in(group: int, change: AwaitCut) -> str:
        """Return the address of a follower too old to decode the cutover records, or an empty string.

        An unreachable old replica is not detected. It stops at the first such record until it is upgraded.
        """
        client, data = neighbours.client(group), message(group, AwaitCut(change.group, True, change.source))
        others = [address for address in client.addresses if address != client.leader]
        calls = (client.call_replica(address, CHANGE_LEDGERS, data, LOOK_S_MAX) for address in others)
        responses = await asyncio.gather(*calls, return_exceptions=True)
        outdated = (address for address, response in zip(others, responses, strict=True) if _is_unread(response))
        return next(outdated, "")

    async def tell(group: int, change: Change, within_s: float) -> Fault | None:
        nonlocal cutover_ns
        is_cutover, is_announcement = isinstance(change, CutSlots), isinstance(change, AwaitCut) and not change.is_over
        if isinstance(change, AwaitCut) and is_announcement and (outdated_address := await older_in(group, change)):
            return unavailable(Reason.CALL_UNKNOWN, _OLDER.format(group, outdated_address))
        epoch_metadata, deadline_s = (
            () if is_cutover else by_epoch(replica.placement_epoch),
            time.monotonic() + within_s,
        )
        data = message(group, change, within_s)
        try:
            response = await neighbours.client(group).call(CHANGE_LEDGERS, data, deadline_s, epoch_metadata)
        except CallFailed as error:
            return error.fault
        as_of = ChangeLedgersResponse.FromString(response).as_of
        if is_announcement:
            attempts[group] = as_of
        cutover_ns = max(cutover_ns, as_of) if is_cutover else cutover_ns
        return None

    return tell


def _is_unread(answer: object) -> bool:
    """Return whether a replica rejected the request as invalid, which means that its release cannot decode it."""
    return isinstance(answer, grpc.aio.AioRpcError) and answer.code() is grpc.StatusCode.INVALID_ARGUMENT


_OLDER: Final = "the replica of group {} at {} is of an earlier release: upgrade all of them before a group is added"
