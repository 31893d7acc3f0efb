"""Builds a replica's resharding tasks and the RPC calls that they make to other groups."""

import time
from functools import partial
from itertools import cycle
from typing import Final

import grpc

from engine.config import group_config
from engine.core.settings_change import AwaitCutover, MoveSlots, SettingsChange, encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse, TransitReport
from engine.replication.new_group_log import NewGroupLog
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.groups.group_client import epoch_metadata as by_epoch
from engine.service.cross_group.recovery.group_clients import PeerGroupClients
from engine.service.replica import Replica
from engine.service.resharding.cutover_driver import (
    BACKGROUND_TIMEOUT_S,
    CutoverDriver,
    FetchSourceIndex,
    SendChange,
    find_own_cutover,
)
from engine.service.resharding.cutover_participant import StalledCutoverMonitor
from engine.service.resharding.journal_copy import JournalCopier, ReadJournal, SourceJournalPage
from engine.service.resharding.source_snapshot import SourceSnapshotCopier
from engine.service.snapshots import StoreSnapshots
from engine.settings.ledgers import CHANGE_LEDGERS
from engine.storage.journal.pages import JournalCopyCursor
from postingengine.v1.admin_service_pb2 import (
    MarkTimeRequest,
    MarkTimeResponse,
    ReadJournalRequest,
    ReadJournalResponse,
)

MARK_TIME: Final = "/postingengine.v1.AdminService/MarkTime"
READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
READ_TIMEOUT_S_MIN: Final = 5.0
"""Minimum timeout for reading a journal page.

After a slow read the timeout is twice that read's duration, up to `BACKGROUND_TIMEOUT_S`.
"""


def build_resharding_tasks(
    replica: Replica,
    group_clients: PeerGroupClients,
    read: ReadJournal | None = None,
    snapshots: StoreSnapshots | None = None,
) -> tuple[JournalCopier | CutoverDriver | StalledCutoverMonitor, ...]:
    """Build the resharding tasks that this replica needs.

    Every replica gets a monitor for stalled cutovers. A replica of a new group also gets a copier and a driver. `read`
    replaces the RPC that reads the source journal. `snapshots` installs the snapshot from which a new group starts.
    """
    send_change = _build_change_sender(replica, group_clients)
    replica.fetch_transit_report = partial(_fetch_transit_report, replica, group_clients)
    monitor = StalledCutoverMonitor(replica, lambda group, change: send_change(group, change, BACKGROUND_TIMEOUT_S))
    identity, settings, log = replica.identity, replica.machine.ledger_state.settings, replica.log
    source = group_config(identity.config, identity.group).splits
    if source is None or not isinstance(log, NewGroupLog):
        # After a restore, the other groups may not have logged this group's cutover yet.
        cutover = None if settings is None else find_own_cutover(settings, identity.group)
        return (monitor,) if cutover is None else (monitor, CutoverDriver(replica, cutover.source, None, send_change))
    copy_snapshot = None
    if snapshots is not None:
        copy_snapshot = SourceSnapshotCopier(replica, log, snapshots, group_clients, source).copy
    copier = JournalCopier(replica, log, read or _build_journal_reader(replica, group_clients, source), copy_snapshot)
    fetch_source_index = None if read else _build_index_fetcher(replica, group_clients, source)
    return monitor, copier, CutoverDriver(replica, source, copier, send_change, fetch_source_index)


def _build_journal_reader(replica: Replica, group_clients: PeerGroupClients, source: int) -> ReadJournal:
    """Build a function that reads the source journal, and switches replicas after a failed, empty or repeated read."""
    config = replica.identity.config
    # Start with the last replica, because replica `a` is usually the leader.
    addresses = cycle([member.grpc for member in reversed(group_config(config, source).replicas)])
    address, last_served, timeout_s = next(addresses), JournalCopyCursor(-1), READ_TIMEOUT_S_MIN

    async def read(cursor: JournalCopyCursor) -> SourceJournalPage | None:
        nonlocal address, last_served, timeout_s
        if cursor == last_served:  # the previous response for this cursor was unusable
            address = next(addresses)
        request = ReadJournalRequest(
            cluster_id=config.cluster_id,
            group=source,
            after_log_index=cursor.log_index,
            position=cursor.position,
            skip_bytes=cursor.skip_bytes,
            until_log_index=cursor.log_index + 1,
        )
        data, sent_s = request.SerializeToString(), time.monotonic()
        try:
            response = await group_clients.client(source).call_replica(address, READ_JOURNAL, data, timeout_s)
        except grpc.aio.AioRpcError:
            address = next(addresses)
            return None
        finally:
            timeout_s = min(max(READ_TIMEOUT_S_MIN, 2 * (time.monotonic() - sent_s)), BACKGROUND_TIMEOUT_S)
        page = ReadJournalResponse.FromString(response)
        if page.blocks and not cursor.skip_bytes:
            last_served = cursor
        if not page.blocks:  # this replica had nothing new, so it may be partitioned from its leader
            address = next(addresses)
        return SourceJournalPage(page.blocks, page.saved_log_index, tuple(page.path), page.saved_position)

    return read


def _build_index_fetcher(replica: Replica, group_clients: PeerGroupClients, source: int) -> FetchSourceIndex:
    """Build a function that fetches the latest log index from the source group's leader."""
    request = MarkTimeRequest(cluster_id=replica.identity.config.cluster_id, group=source).SerializeToString()

    async def newest() -> int:
        response = await group_clients.client(source).call(MARK_TIME, request, time.monotonic() + BACKGROUND_TIMEOUT_S)
        return MarkTimeResponse.FromString(response).log_index

    return newest


async def _fetch_transit_report(
    replica: Replica, group_clients: PeerGroupClients, group: int, timeout_s: float
) -> TransitReport:
    """Return a group's transit balances. Raises `CallFailed`."""
    request = ChangeLedgersRequest(cluster_id=replica.identity.config.cluster_id, group=group, reads_transits=True)
    data = await group_clients.client(group).call(
        CHANGE_LEDGERS, request.SerializeToString(), time.monotonic() + timeout_s
    )
    return ChangeLedgersResponse.FromString(data).transits


def _build_change_sender(replica: Replica, group_clients: PeerGroupClients) -> SendChange:
    """Build a function that sends resharding messages to a group's leader and remembers the cutover attempt id that
    each group returned.
    """
    identity, cutover_ns, attempts = replica.identity, 0, dict[int, int]()

    async def send_change(group: int, change: SettingsChange, timeout_s: float) -> Fault | None:
        nonlocal cutover_ns
        is_cutover, deadline_s = isinstance(change, MoveSlots), time.monotonic() + timeout_s
        epoch_metadata = () if is_cutover else by_epoch(replica.placement_epoch)
        data = ChangeLedgersRequest(
            cluster_id=identity.config.cluster_id,
            group=group,
            change=encode_change(change),
            changed_by=f"group {identity.group}, which is new",
            not_before=max(cutover_ns, replica.machine.ledger_state.last_timestamp_ns) if is_cutover else 0,
            attempt=attempts.get(group, 0) if is_cutover else 0,
            patience_ms=int(1000 * timeout_s),
        ).SerializeToString()
        try:
            response = await group_clients.client(group).call(CHANGE_LEDGERS, data, deadline_s, epoch_metadata)
        except CallFailed as error:
            return error.fault
        as_of = ChangeLedgersResponse.FromString(response).as_of
        if isinstance(change, AwaitCutover) and not change.is_over:
            attempts[group] = as_of
        cutover_ns = max(cutover_ns, as_of) if is_cutover else cutover_ns
        return None

    return send_change
