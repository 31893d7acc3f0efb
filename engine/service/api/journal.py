"""Serves this group's saved journal to backups, standbys and new groups, without using the apply thread."""

import asyncio
from functools import partial
from typing import Final, NamedTuple

import msgspec

from engine.core.reshard_history import list_group_lineage
from engine.rpc.faults import FAILED_PRECONDITION, CallFailed, Fault, Reason, fail_at, outcome_unknown, parse_request
from engine.rpc.grpc.server import CallLimiter, Context, Handlers, Service, deadline_s, method_handlers
from engine.rpc.wire.journal import encode_page
from engine.service.callers import AddressedRequest
from engine.service.replica import Replica
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.archive.cold_prefix import list_cold_objects
from engine.storage.cold.records import Boundary
from engine.storage.journal.journal import Journal
from engine.storage.journal.pages import JournalCopyCursor, open_page
from postingengine.v1.admin_service_pb2 import (
    DESCRIPTOR,
    LoggedRecord,
    MarkTimeRequest,
    MarkTimeResponse,
    NoteBackupRequest,
    NoteBackupResponse,
    ReadJournalRequest,
    ReadJournalResponse,
)

PAGE_BYTES_MAX: Final = 3 << 20
"""Maximum journal data per response. A node's messages are limited to 4 MiB."""
SAVE_WAIT_S: Final = 0.25

_TIME_UNCONFIRMED: Final = outcome_unknown("the group did not log the backup's time before the deadline; retry")


def build_journal_handlers(replica: Replica, feed: JournalFeed) -> Handlers:
    """Return the handlers of `JournalServicer`, which have `calls_max` calls of their own.

    Writes that wait for a majority to store a new key could otherwise hold all calls, and the followers could not fetch
    that key (`test_replicas_exchange_a_key_while_the_write_that_waits_for_it_holds_the_only_call`).
    """
    service = Service(
        DESCRIPTOR.services_by_name["AdminService"], JournalServicer(replica, feed), frozenset({"ReadJournal"})
    )
    return method_handlers(service, CallLimiter(replica.identity.config.limits.calls_max))


class JournalServicer:
    """Serves the three AdminService calls for copying the journal. Routers do not offer them."""

    def __init__(self, replica: Replica, feed: JournalFeed) -> None:
        """Set up the service, which reads this replica's saved journal through `feed`."""
        self._replica, self._feed = replica, feed
        self._default_timeout_s = replica.identity.config.limits.read_deadline_ms_default / 1000

    async def MarkTime(self, request: MarkTimeRequest, context: Context) -> MarkTimeResponse:  # noqa: N802
        """Log an empty record to mark the current time, and return the applied log index.

        Only the leader serves this call.
        """
        self._require_same_cluster(request)
        replica = self._replica
        replica.gate.require_supported_backup(context.peer())
        replica.settings()
        replica.require_leader()
        async with fail_at(deadline_s(context, self._default_timeout_s), _TIME_UNCONFIRMED):
            await replica.pipeline.advance_time(replica.now_ns())
            return MarkTimeResponse(log_index=await replica.applier.run(lambda: replica.machine.applied_index))

    async def ReadJournal(self, data: bytes, context: Context) -> bytes:  # noqa: N802
        """Return the next page of the journal, of the log or of the key ring."""
        request = parse_request(ReadJournalRequest, data)
        self._require_same_cluster(request)
        if request.HasField("keys"):
            return ReadJournalResponse(keys=await self._replica.key_exchange.respond(request.keys)).SerializeToString()
        if request.logged:
            entries = self._replica.log.records_after(request.after_log_index, PAGE_BYTES_MAX)
            return ReadJournalResponse(
                records=[LoggedRecord(**entry._asdict()) for entry in entries]
            ).SerializeToString()
        if self._replica.machine.ledger_state.is_source_copy:  # the journal still belongs to the source group
            self._replica.settings()  # raises
        store = self._replica.machine.store
        if request.list_cold and store.cold_storage is not None and store.cold.hot_start.position:
            after, settings = Boundary(request.position, request.after_log_index), self._replica.settings()
            list_page = partial(
                list_cold_objects,
                after=after,
                settings=settings,
                storage=store.cold_storage.config,
                uses_packs=store.uses_packs,
            )
            page = await self._feed.run_on_journal(list_page)
            return ReadJournalResponse(cold_objects=msgspec.msgpack.encode(page)).SerializeToString()
        loop, deadline = asyncio.get_running_loop(), deadline_s(context, self._default_timeout_s)
        cursor = JournalCopyCursor(request.after_log_index, request.position, request.skip_bytes)
        while True:
            saves = self._feed.saved.count
            path = () if cursor.log_index else self._journal_lineage()
            response = await self._feed.run_on_journal(partial(_serialize_page, cursor=cursor, path=path))
            should_wait = response.is_empty and response.saved_log_index < request.until_log_index
            if not should_wait or loop.time() >= deadline:
                return response.data
            self._replica.applier.save_soon(SAVE_WAIT_S)
            await self._feed.saved.wait_for_change(saves, min(SAVE_WAIT_S, deadline - loop.time()))

    def _journal_lineage(self) -> tuple[int, ...]:
        settings, group = self._replica.machine.ledger_state.settings, self._replica.identity.group
        return (group,) if settings is None else list_group_lineage(settings.cuts, group)

    async def NoteBackup(self, request: NoteBackupRequest, context: Context) -> NoteBackupResponse:  # noqa: N802
        """Record the time that the latest backup covers, for the metrics, and the formats that it can copy."""
        self._require_same_cluster(request)
        await self._replica.history.note_backup(request.as_of, request.archive)
        self._replica.gate.note_backup(request.format_level, context.peer())
        return NoteBackupResponse()

    def _require_same_cluster(self, request: AddressedRequest) -> None:
        """Raise `CallFailed` if the request is addressed to a different cluster or group."""
        cluster_id, group = self._replica.identity.config.cluster_id, self._replica.identity.group
        if (request.cluster_id, request.group) != (cluster_id, group):
            message = (
                f"this is group {group} of cluster {cluster_id}, not group {request.group} of cluster "
                f"{request.cluster_id[:40]}; use the address of that group"
            )
            raise CallFailed(Fault(FAILED_PRECONDITION, Reason.CLUSTER_DIFFERS, message))


class _SerializedPage(NamedTuple):
    """A serialized ReadJournalResponse, with the fields needed to decide whether to wait for more data."""

    data: bytes
    is_empty: bool
    saved_log_index: int


def _serialize_page(journal: Journal, cursor: JournalCopyCursor, path: tuple[int, ...]) -> _SerializedPage:
    """Serialize a journal page directly from the store, because each extra copy would take CPU time from posting."""
    with open_page(journal, cursor, PAGE_BYTES_MAX) as page:
        other_fields = ReadJournalResponse(
            saved_log_index=page.saved_log_index, saved_position=page.saved_position, path=path
        )
        return _SerializedPage(encode_page(page.blocks, other_fields), not page.blocks, page.saved_log_index)
