"""The journal of this group for those who back it up: read from what is saved, beside the apply thread."""

import asyncio
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from google.protobuf.message import DecodeError

from engine.core.reshard_history import path_to
from engine.rpc.batch import encode_varint
from engine.rpc.faults import FAILED_PRECONDITION, CallFailed, Fault, Reason, fate_unknown, unreadable
from engine.rpc.server import Context, deadline_s
from engine.service.replica import Replica
from engine.service.subscriptions.feed import Feed
from engine.storage.journal.journal import Journal
from engine.storage.journal.pages import Place, open_page
from postingengine.v1.admin_service_pb2 import (
    LoggedRecord,
    MarkTimeRequest,
    MarkTimeResponse,
    NoteBackupRequest,
    NoteBackupResponse,
    ReadJournalRequest,
    ReadJournalResponse,
)

PAGE_BYTES_MAX: Final = 3 << 20
"""Of one answer; a node's messages have up to 4 MiB."""
LOOK_S: Final = 0.25
RAW_JOURNAL: Final = frozenset({"ReadJournal"})
_BLOCKS_TAG: Final = b"\x0a"
"""Of ReadJournalResponse."""

_Request: TypeAlias = MarkTimeRequest | ReadJournalRequest | NoteBackupRequest


class JournalServicer:
    """Three calls of AdminService, which routers do not serve."""

    def __init__(self, replica: Replica, feed: Feed) -> None:
        """Copy what `feed` reads."""
        self._replica, self._feed = replica, feed
        self._default_s = replica.place.config.limits.read_deadline_ms_default / 1000

    async def MarkTime(self, request: MarkTimeRequest, context: Context) -> MarkTimeResponse:  # noqa: N802
        """Log an empty record, if this replica leads."""
        self._require_same_cluster(request)
        replica = self._replica
        replica.settings()
        if not replica.is_leader:
            raise CallFailed(replica.not_leading())
        try:
            async with asyncio.timeout_at(deadline_s(context, self._default_s)):
                await replica.batcher.advance(replica.now_ns())
                return MarkTimeResponse(log_index=await replica.applier.run(lambda: replica.machine.applied_index))
        except TimeoutError:
            raise CallFailed(fate_unknown("no answer before the deadline; ask again")) from None

    async def ReadJournal(self, data: bytes, context: Context) -> bytes:  # noqa: N802
        """Copy the next part of the journal."""
        try:
            request = ReadJournalRequest.FromString(data)
        except DecodeError as error:
            raise CallFailed(unreadable("ReadJournalRequest")) from error
        self._require_same_cluster(request)
        if request.logged:
            found = self._replica.log.records_behind(request.after_log_index, PAGE_BYTES_MAX)
            return ReadJournalResponse(records=[LoggedRecord(**one._asdict()) for one in found]).SerializeToString()
        if self._replica.machine.book.is_copied:  # it is another group's still
            self._replica.settings()  # raises
        loop, until_s = asyncio.get_running_loop(), deadline_s(context, self._default_s)
        place = Place(request.after_log_index, request.position, request.skip_bytes)
        while True:
            saves = self._feed.saved.count
            path = () if place.log_index else self._path()
            answer = await self._feed.look(partial(_read, place=place, path=path))
            waits = answer.is_empty and answer.saved_log_index < request.until_log_index
            if not waits or loop.time() >= until_s:
                return answer.data
            self._replica.applier.save_soon(LOOK_S)
            await self._feed.saved.behind(saves, min(LOOK_S, until_s - loop.time()))

    def _path(self) -> tuple[int, ...]:
        settings, group = self._replica.machine.book.settings, self._replica.place.group
        return (group,) if settings is None else path_to(settings.cuts, group)

    async def NoteBackup(self, request: NoteBackupRequest, _: Context) -> NoteBackupResponse:  # noqa: N802
        """Keep the latest moment for the metrics."""
        self._require_same_cluster(request)
        self._replica.backed_up_ns = max(self._replica.backed_up_ns, request.as_of)
        return NoteBackupResponse()

    def _require_same_cluster(self, request: _Request) -> None:
        """Raise `CallFailed` for whoever means another group."""
        place = self._replica.place
        asked, own = (request.cluster_id, request.group), (place.config.cluster_id, place.group)
        if asked != own:
            words = "this is group {1} of cluster {0}".format(*own)
            message = f"{words}, not group {asked[1]} of cluster {asked[0][:40]}: name its own address"
            raise CallFailed(Fault(FAILED_PRECONDITION, Reason.CLUSTER_DIFFERS, message))


class _Answer(NamedTuple):
    """A serialised ReadJournalResponse, and what it says."""

    data: bytes
    is_empty: bool
    saved_log_index: int


def _read(journal: Journal, place: Place, path: tuple[int, ...]) -> _Answer:
    """Put the answer together out of the store itself: each copy of its bytes would be missed by those who post."""
    with open_page(journal, place, PAGE_BYTES_MAX) as page:
        rest = ReadJournalResponse(saved_log_index=page.saved_log_index, saved_position=page.saved_position, path=path)
        data = b"".join(
            (_BLOCKS_TAG, encode_varint(sum(map(len, page.blocks))), *page.blocks, rest.SerializeToString())
        )
        return _Answer(data, not page.blocks, page.saved_log_index)
