"""Serves Subscribe and KeepPlace: streams the events of all or selected groups, and stores subscription cursors.

The router streams each group's events from one replica, preferably a follower. If that replica stops responding, the
stream continues from the same cursor at another replica. At most one response per group is buffered for a slow caller,
and `engine.rpc.stream_budget` limits its size.

`router.owner_filter.events` applies a filter by owner.

The events of a group that resharding added wait until the caller has the source group's events up to the cutover.
Otherwise an account's update could overtake its creation, and a reservation's expiry could overtake the reservation.
"""

import asyncio
import time
from collections.abc import Sequence
from copy import deepcopy
from typing import Final

from engine.access.callers import find_limited_caller
from engine.access.owner_directory import OwnerDirectory
from engine.config import LimitsConfig
from engine.reading.read_checks import find_owners_fault
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason, invalid
from engine.rpc.groups.group_client import LIMITED_CALLER
from engine.rpc.stream_budget import StreamBudget
from postingengine.v1.event_pb2 import (
    GroupPosition,
    KeepPlaceRequest,
    KeepPlaceResponse,
    SubscribeRequest,
    SubscribeResponse,
    SubscriptionAction,
)
from router.admin.replicas import now_s
from router.directory import ClusterDirectory
from router.group_events import GroupEventStream, compute_placeholder_time
from router.owner_filter.events import OwnerFeeds
from router.reading.fan_out import (
    UNAVAILABLE_CODES,
    CallerContext,
    cancel_on_exit,
    gather_or_cancel,
    gather_responses,
    require_all,
)
from router.reading.reads import ReadHandlers
from router.request_context import ServerContext, caller_metadata, request_deadline_s

# KeepPlace. The first group records which consumer owns a subscription, and each group stores its own cursor. An
# existing subscription can start while other groups are unavailable. For each such group the caller receives a
# placeholder cursor, with position 0 and a time shortly after 1970 that is derived from the subscription's name. The
# router resolves the placeholder after the group is back. A router that does not know placeholders starts at the first
# event, so no event is missed.


async def keep_place(
    directory: ClusterDirectory, reading: ReadHandlers, request: KeepPlaceRequest, caller: CallerContext
) -> KeepPlaceResponse:
    """Serve KeepPlace, which reads, stores or deletes a subscription's cursor in each group. Raises `CallFailed`."""
    cursors = {cursor.group: cursor for cursor in request.places}
    if not cursors.keys() <= set(directory.groups):
        await directory.refresh()  # A group may have just been added.
    groups = directory.groups
    if len(cursors) < len(request.places) or not cursors.keys() <= set(groups):
        message = (
            "the cursors in `places` must list each group at most once, and only groups of this cluster: "
            f"{', '.join(map(str, groups))}"
        )
        raise CallFailed(invalid(Reason.GROUP_UNKNOWN, message, field="places"))
    call_group = reading.bind_caller(caller)

    async def send_to_group(group: int) -> KeepPlaceResponse:
        group_request = deepcopy(request)
        del group_request.places[:]
        group_request.places.extend([cursors[group]] if group in cursors else [])
        return await call_group("KeepPlace", group, group_request, KeepPlaceResponse)

    if request.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET:
        # Delete in the first group last, because a consumer detects the deletion there and stores all cursors
        # again.
        require_all(await gather_responses({group: send_to_group(group) for group in groups[1:]}))
        return await send_to_group(groups[0])
    first_response = await send_to_group(groups[0])
    if request.private_name:  # The first group has chosen between the two names.
        request = deepcopy(request)
        request.subscription, request.private_name = first_response.stored_name or request.subscription, ""
    is_take = request.action == SubscriptionAction.SUBSCRIPTION_ACTION_TAKE
    other_requests = {group: send_to_group(group) for group in groups[1:] if group in cursors or is_take}
    is_existing = is_take and bool(first_response.places)
    stored_cursors: list[GroupPosition] = list(first_response.places)
    for group, result in (await gather_responses(other_requests, (lambda _: True) if is_existing else None)).items():
        if not isinstance(result, Fault):
            stored_cursors += result.places
        elif result.code not in UNAVAILABLE_CODES:
            raise CallFailed(result)
        elif is_existing:
            stored_cursors.append(GroupPosition(group=group, time=compute_placeholder_time(request.subscription)))
        elif group in cursors:  # The next request stores this cursor.
            stored_cursors.append(cursors[group])
    return KeepPlaceResponse(places=stored_cursors)


START_WAIT_S_MAX: Final = 1.0
"""How long a new subscription waits for a group's starting cursor before it starts with the other groups."""
NEW_GROUP_POLL_S: Final = 0.5


class SubscribeHandler:
    """Serves Subscribe by merging the event streams of the cluster's groups."""

    def __init__(self, directory: ClusterDirectory, limits: LimitsConfig, owners: OwnerDirectory | None = None) -> None:
        """Create the handler for the groups in `directory`. Filters by owner need `owners`."""
        self._directory, self._limits, self._budget = directory, limits, StreamBudget()
        self._owner_feeds = None if owners is None else OwnerFeeds(owners)

    async def stream_events(self, request: SubscribeRequest, context: ServerContext) -> None:
        """Stream events to one subscriber until the call is cancelled. Raises `CallFailed`."""
        deadline_s = request_deadline_s(context, self._limits.read_deadline_ms_default)
        if (fault := find_owners_fault(request.owners)) is not None:
            raise CallFailed(fault)
        await self._directory.ensure_current(deadline_s)
        caller = (*caller_metadata(context), *[LIMITED_CALLER] * (find_limited_caller(context) is not None))
        feeds = self._owner_feeds if request.owners else None
        open_stream = GroupEventStream if feeds is None else feeds.open_stream
        sources = [
            open_stream(self._directory.client(group), request, caller, self._budget)
            for group in self._select_groups(request)
        ]
        if context.time_remaining() is None:  # The caller set no deadline, because it would end the stream.
            deadline_s += max(source.start_allowance_s for source in sources)
        added_groups = self._directory.added_groups
        if request.begin and not request.HasField("from_time"):
            for source in sources:  # A resuming caller has seen no event of a group that was added since.
                if source.group in added_groups:
                    source.begin_at_first()
        write_lock = asyncio.Lock()

        async def forward_events(source: GroupEventStream) -> None:
            while True:
                await source.wait_for_cutovers(sources)
                response = await source.next()
                with source.share.hold(len(response)):
                    async with write_lock:  # gRPC allows one write at a time. The lock keeps the order of the reads.
                        await context.write(response)

        async def follow_new_groups() -> None:
            """Wait until a group that resharding adds has accounts, and then stream all of its events."""
            while not (new_groups := set(self._select_groups(request)) - {source.group for source in sources}):
                await asyncio.sleep(NEW_GROUP_POLL_S)
            source = open_stream(self._directory.client(min(new_groups)), request, caller, self._budget)
            source.begin_at_first()
            sources.append(source)
            await gather_or_cancel(forward_events(source), follow_new_groups())

        try:
            await _start_streams(sources, deadline_s)
            cursors = [source.cursor for source in sources if source.cursor is not None]
            first_response = SubscribeResponse(next=cursors, entries=request.entries, is_filtered_by_owner=bool(feeds))
            await context.write(first_response.SerializeToString())
            await gather_or_cancel(*map(forward_events, sources), follow_new_groups())
        finally:
            for source in sources:
                source.end()

    def _select_groups(self, request: SubscribeRequest) -> list[int]:
        """Return the groups to stream.

        Raises `CallFailed` if the request names a group that is unknown or not ready.
        """
        cluster_groups = self._directory.groups
        chosen_groups = sorted(set(request.groups)) or cluster_groups
        if request.begin and set(cluster_groups) - self._directory.added_groups <= set(chosen_groups):
            chosen_groups = cluster_groups  # A cursor for all initial groups also covers the groups added later.
        cursor_groups = [cursor.group for cursor in request.begin]
        for group in (*chosen_groups, *cursor_groups):
            if group in self._directory.added_groups - set(cluster_groups):  # This router's placement may be outdated.
                message = f"group {group} has no accounts yet, or this router has not learned of them; retry shortly"
                raise CallFailed(faults.unavailable(Reason.NOT_READY, message))
            if group not in cluster_groups:
                message = f"this cluster has no group {group}, only {', '.join(map(str, cluster_groups))}"
                raise CallFailed(faults.invalid(Reason.GROUP_UNKNOWN, message, field="groups"))
        if len(set(cursor_groups)) < len(cursor_groups) or not set(cursor_groups) <= set(chosen_groups):
            message = (
                "the start positions in `begin` must list each group at most once, and only groups that the "
                "subscription includes"
            )
            raise CallFailed(faults.invalid(Reason.VALUE_OUT_OF_RANGE, message, field="begin"))
        return chosen_groups


async def _start_streams(sources: Sequence[GroupEventStream], deadline_s: float) -> None:
    """Obtain each group's starting cursor. Raises `CallFailed` if no group responds by the deadline.

    After the first group has responded, slow groups are not awaited for long. Their streams start at the requested
    time, or the current time, instead of at a journal position.
    """
    now_ns, tasks = time.time_ns(), [asyncio.ensure_future(source.begin()) for source in sources]
    with cancel_on_exit(tasks):
        remaining_s = max(0.0, deadline_s - now_s())
        finished_tasks, _ = await asyncio.wait(
            tasks, timeout=min(START_WAIT_S_MAX, remaining_s), return_when=asyncio.FIRST_EXCEPTION
        )
        if not finished_tasks:
            remaining_s = max(0.0, deadline_s - now_s())
            finished_tasks, _ = await asyncio.wait(tasks, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
        if not finished_tasks:
            raise CallFailed(sources[0].start_fault)
        for task in finished_tasks:
            task.result()
    await asyncio.wait(tasks)
    for source in sources:
        source.begin_at_time(now_ns)
