"""The ways from a new group to the others while it takes its accounts over."""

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
"""For a part of the journal; or twice as long as the last one was waited for, up to `ANSWER_S_MAX`."""


def takers_of(
    replica: Replica, neighbours: Neighbours, read: ReadJournal | None = None
) -> tuple[Copying | Taking | Asking, ...]:
    """Return what makes a new group of this replica's, or hears of others. read: another way to the journal."""
    ask = _teller(replica, neighbours)
    asking = Asking(replica, lambda group, change: ask(group, change, ANSWER_S_MAX))
    place, settings, log = replica.place, replica.machine.book.settings, replica.log
    source = group_config(place.config, place.group).splits
    if source is None or not isinstance(log, BehindCopy):
        cut = None if settings is None else own_cut(settings, place.group)  # restored: the others may not know it yet
        return (asking,) if cut is None else (asking, Taking(replica, cut.source, None, _teller(replica, neighbours)))
    copying = Copying(replica, log, read or _reader(replica, neighbours, source))
    newest = None if read else _newest(replica, neighbours, source)
    return asking, copying, Taking(replica, source, copying, _teller(replica, neighbours), newest)


def _reader(replica: Replica, neighbours: Neighbours, source: int) -> ReadJournal:
    config = replica.place.config
    addresses = cycle([one.grpc for one in reversed(group_config(config, source).replicas)])  # mostly `a` leads
    address, served, within_s = next(addresses), Place(-1), READ_S_MAX

    async def read(place: Place) -> Copied | None:
        nonlocal address, served, within_s
        if place == served:  # what came was of no use
            address = next(addresses)
        request = ReadJournalRequest(
            cluster_id=config.cluster_id,
            group=source,
            after_log_index=place.log_index,
            position=place.position,
            skip_bytes=place.skip_bytes,
            until_log_index=place.log_index + 1,
        )
        data, asked_s = request.SerializeToString(), time.monotonic()
        try:
            answer = await neighbours.client(source).call_replica(address, READ_JOURNAL, data, within_s)
        except grpc.aio.AioRpcError:
            address = next(addresses)
            return None
        finally:
            within_s = min(max(READ_S_MAX, 2 * (time.monotonic() - asked_s)), ANSWER_S_MAX)
        page = ReadJournalResponse.FromString(answer)
        if page.blocks and not place.skip_bytes:
            served = place
        if not page.blocks:  # for as long as it may wait: it may be cut off from its leader
            address = next(addresses)
        return Copied(page.blocks, page.saved_log_index, tuple(page.path), page.saved_position)

    return read


def _newest(replica: Replica, neighbours: Neighbours, source: int) -> Newest:
    request = MarkTimeRequest(cluster_id=replica.place.config.cluster_id, group=source).SerializeToString()

    async def newest() -> int:
        answer = await neighbours.client(source).call(MARK_TIME, request, time.monotonic() + ANSWER_S_MAX)
        return MarkTimeResponse.FromString(answer).log_index

    return newest


def _teller(replica: Replica, neighbours: Neighbours) -> Tell:
    place, cut_ns, attempts = replica.place, 0, dict[int, int]()

    def message(group: int, change: Change, within_s: float = 0.0) -> bytes:
        is_cut = isinstance(change, CutSlots)
        return ChangeLedgersRequest(
            cluster_id=place.config.cluster_id,
            group=group,
            change=encode_change(change),
            changed_by=f"group {place.group}, which is new",
            not_before=max(cut_ns, replica.machine.book.last_timestamp_ns) if is_cut else 0,
            attempt=attempts.get(group, 0) if is_cut else 0,
            patience_ms=int(1000 * within_s),
        ).SerializeToString()

    async def older_in(group: int, change: AwaitCut) -> str:
        """Return the address of a replica that could not read the log; who cannot be reached has it later, and stops
        there until it is upgraded."""
        client, data = neighbours.client(group), message(group, AwaitCut(change.group, True, change.source))
        others = [one for one in client.addresses if one != client.leader]
        calls = (client.call_replica(one, CHANGE_LEDGERS, data, LOOK_S_MAX) for one in others)
        answers = await asyncio.gather(*calls, return_exceptions=True)
        found = (one for one, answer in zip(others, answers, strict=True) if _is_unread(answer))
        return next(found, "")

    async def tell(group: int, change: Change, within_s: float) -> Fault | None:
        nonlocal cut_ns
        is_cut, is_begun = isinstance(change, CutSlots), isinstance(change, AwaitCut) and not change.is_over
        if isinstance(change, AwaitCut) and is_begun and (older := await older_in(group, change)):
            return unavailable(Reason.CALL_UNKNOWN, _OLDER.format(group, older))
        placed, until_s = () if is_cut else by_epoch(replica.placement_epoch), time.monotonic() + within_s
        data = message(group, change, within_s)
        try:
            answer = await neighbours.client(group).call(CHANGE_LEDGERS, data, until_s, placed)
        except CallFailed as failed:
            return failed.fault
        as_of = ChangeLedgersResponse.FromString(answer).as_of
        if is_begun:
            attempts[group] = as_of
        cut_ns = max(cut_ns, as_of) if is_cut else cut_ns
        return None

    return tell


def _is_unread(answer: object) -> bool:
    return isinstance(answer, grpc.aio.AioRpcError) and answer.code() is grpc.StatusCode.INVALID_ARGUMENT


_OLDER: Final = "the replica of group {} at {} is of an earlier release: upgrade all of them before a group is added"
