"""Sends the items of a lane to their group's leader, and hands each item its response or fault.

Items normally travel as the parts of one *combined request*, which a leader never holds. A plain Step request, which
has one caller and may be held, is used in these cases:

- The request is a single step on an idle lane, so holding it delays nothing else.
- The leader has reported that the part must wait.
- The call is traced, or its texts are too large for one frame.

A group rejects a whole part if one item is invalid. The sender then halves the part until that item fails alone.

A part costs a leader nearly as much as a request, so a caller's settlements share the part of its new runs. If that
part gets no answers, the settlements are sent again alone, because a group that refuses new work must receive them.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from google.rpc.status_pb2 import Status

from engine import failpoints
from engine.commit_driver.items import MARK_FIELDS, Buffers, Item, RunsItem, StepItem
from engine.commit_driver.steps import ANY_PLACEMENT
from engine.core.cross_group.states import Step
from engine.core.formats.texts import encode_texts
from engine.failpoints import Failpoint
from engine.messages.texts import GroupTexts, Texts
from engine.pacing.waits import STALL_ROUNDS, DeadlineWatch
from engine.peer.v1.peer_service_pb2 import PartResponse, StepRequest, StepResponse
from engine.rpc.faults import (
    INTERNAL_ERROR,
    INVALID_ARGUMENT,
    MONEY_MAY_HAVE_MOVED,
    CallFailed,
    Fault,
    Logged,
    Reason,
    fault_from_status,
    outcome_unknown,
)
from engine.rpc.groups.group_client import (
    LINK_REQUEST_BYTES_MAX,
    RETRY_ELSEWHERE_REASONS,
    GroupClient,
)
from engine.rpc.tcp_transport.client import StartedCall
from engine.rpc.tcp_transport.frames import STEP, MessageParts, count_bytes
from engine.rpc.wire.steps import encode_envelope, join_if_small, prepend_row_buffers
from engine.upgrade_gate.peer_gate import PeerGate

LOG: Final = logging.getLogger(__name__)

PART_SIZE_MAX: Final = 8000
"""The most transfers or ids that several items put into one part, so that the part fits into a log record."""
PART_ITEMS_MAX: Final = 1024
"""The most items in one part, which is also the most callers that a leader accepts for it."""
PLAIN_REQUESTS_MAX: Final = 64
"""The most requests in flight for parts that are sent separately."""
DEADLINE_MARGIN_S: Final = 0.005
"""A request ends this long before its items' last deadline, so that they receive its more specific fault."""
OVERRUN_S_MAX: Final = 4.0
"""How long new work may be sent again after its deadline, for the sake of other items. Its id stays claimed longer."""
UNWATCHED_S_MAX: Final = 0.05
"""How long a request to an idle group is awaited without a task. Only a task notices a paused or replaced leader."""
_LEADER_CHANGE_REASONS: Final = RETRY_ELSEWHERE_REASONS | {Reason.FATE_UNKNOWN, Reason.DEADLINE_PASSED}
_get_identity, _get_row_count = attrgetter("origin.identity"), attrgetter("row_count")

Part: TypeAlias = Sequence[Item]
EndItems: TypeAlias = Callable[[Part, Sequence[object]], None]
"""A function that takes some items, and the response or `Fault` of each."""


class StepFailpoints(NamedTuple):
    """The failpoints to reach before a request with a certain step, and after its response."""

    before: Mapping[int, Failpoint]
    after: Mapping[int, Failpoint]


class _Request:
    """A request in flight, which must end by `until_s`. `on_end` is called after its response has been handled."""

    __slots__ = ("call", "deadline_s", "items", "message", "metadata", "on_end", "parts", "until_s")
    deadline_s: float
    """The time at which a task takes over the wait for `call`."""

    def __init__(
        self, items: Part, parts: list[Part] | None, message: MessageParts, until_s: float, on_end: Callable[[], None]
    ) -> None:
        """`parts` is None for a plain request."""
        self.items, self.parts, self.message, self.until_s, self.on_end = items, parts, message, until_s, on_end
        self.metadata = () if parts else items[0].origin.sent_as.caller
        self.call: StartedCall | None = None


class GroupSender:
    """Exchanges requests with one group, and tracks what the group's release accepts. Use it on the event loop."""

    def __init__(self, client: GroupClient, cluster_id: str, points: StepFailpoints, end_items: EndItems) -> None:
        self._client, self._cluster_id, self._failpoints, self._end_items = client, cluster_id, points, end_items
        self._group, self._loop = client.group, asyncio.get_running_loop()
        self._texts = GroupTexts(cluster_id, client)
        self._unwatched = DeadlineWatch[_Request](self._loop, self._wait_in_task)
        self._tasks = set[asyncio.Task[None]]()
        self._plain_requests = asyncio.Semaphore(PLAIN_REQUESTS_MAX)
        self.gate = PeerGate()

    def send(self, items: Sequence[Item], on_end: Callable[[], None], *, is_idle: bool) -> None:
        """Send items, and call `on_end` after their shared request has ended, but never before returning."""
        if is_idle and len(items) == 1 and type(first := items[0]) is StepItem and not first.texts:
            self._start(_Request(items, None, self._encode_plain(items), first.deadline_s - DEADLINE_MARGIN_S, on_end))
            return
        combined_parts, separate_parts = list[Part](), list[Part]()
        for part in _divide_into_parts(items):
            (combined_parts if part[0].origin.can_combine else separate_parts).append(part)
        if combined_parts:
            parts = _attach_settlements(combined_parts) if len(combined_parts) > 1 else combined_parts
            items, message = [item for part in parts for item in part], self._encode_combined(parts)
            if count_bytes(message) <= LINK_REQUEST_BYTES_MAX:
                self._start(_Request(items, parts, message, _choose_deadline_s(items), on_end))
            else:
                combined_parts, separate_parts = [], combined_parts + separate_parts
        if separate_parts:
            task = self.spawn(self._send_separately(separate_parts))
            if not combined_parts:
                task.add_done_callback(lambda _: None if task.cancelled() else on_end())

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine until it ends or the sender is closed."""
        self._tasks.add(task := self._loop.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    def close(self) -> None:
        """Stop waiting for responses."""
        for task in self._tasks:
            task.cancel()

    # ---- One request ----

    def _start(self, request: _Request) -> None:
        if failpoints.armed:
            _reach_failpoints(self._failpoints.before, request.items)
        request.deadline_s = self._loop.time() + UNWATCHED_S_MAX + STALL_ROUNDS * self._client.round_time.usual_s
        if request.deadline_s < request.until_s:
            request.call = self._client.start_request(STEP, request.message, request.until_s, request.metadata)
        if request.call is None:
            self._wait_in_task(request)
        else:
            request.call.on_end = partial(self._end_unwatched, request, request.call)
            self._unwatched.add(request)

    def _end_unwatched(self, request: _Request, call: StartedCall) -> None:
        self._unwatched.discard(request)
        if not isinstance(call.outcome, bytes):
            self._wait_in_task(request)
        elif self._tasks:  # A held request must not make the group seem unresponsive.
            with self._client.expect_prompt_response():
                self._end(request, call.outcome)
        else:
            self._end(request, call.outcome)

    def _wait_in_task(self, request: _Request) -> None:
        if request.call is not None:
            request.call.on_end = None
        self.spawn(self._wait(request))

    async def _wait(self, request: _Request) -> None:
        try:
            with self._client.expect_prompt_response():
                data, follows_lost_attempt = await self._client.request(
                    STEP, request.message, request.until_s, request.metadata, request.call
                )
        except CallFailed as error:
            self._end(request, error.fault)
        except Exception:
            LOG.exception("a cross-group request to group %d could not be sent: report this as a bug", self._group)
            self._end(request, build_bug_fault(self._group))
        else:
            _mark_in_doubt(request.items if follows_lost_attempt else ())
            self._end(request, data)

    def _end(self, request: _Request, response: bytes | Fault) -> None:
        try:
            if isinstance(response, bytes):
                self._deliver(request, StepResponse.FromString(response))
            elif request.parts is None:
                self._reject(request.items, response, is_combined=False)
            else:
                self._fail(request.items, response)
        except Exception as error:  # The transport that called back must keep serving its other calls.
            LOG.exception(
                "the response of group %d to a cross-group request could not be processed: report this as a bug",
                self._group,
            )
            fault = outcome_unknown(
                f"group {self._group} sent a response that cannot be read: {error}; check that all servers run the "
                f"same release; {MONEY_MAY_HAVE_MOVED}"
            )
            self._fail(request.items, fault._replace(retry_after_ms=None))
        request.on_end()

    def _deliver(self, request: _Request, response: StepResponse) -> None:
        if failpoints.armed:
            _reach_failpoints(self._failpoints.after, request.items)
        if request.parts is None:
            self._deliver_part(request.items, response)
            return
        self.gate.note_reported(response.format_level)
        self._client.round_time.record(response.busy_us / 1e6)
        for part, part_response in zip(request.parts, response.parts, strict=True):
            if part_response.fault or part_response.must_wait:
                self._handle_unanswered(part, part_response)
            else:
                self._deliver_part(part, part_response)

    def _handle_unanswered(self, part: Part, response: PartResponse) -> None:
        fault = (fault_from_status(Status.FromString(response.fault)) or INTERNAL_ERROR) if response.fault else None
        if part[0].placement_epoch and part[-1].final_rows:
            self.spawn(self._send_separately([[item for item in part if item.final_rows]]))
            part = [item for item in part if not item.final_rows]
            if fault is not None and fault.reason == Reason.PLACEMENT_STALE:
                fault = None  # A cutover holds new runs only if they come alone, and otherwise rejects them.
        if fault is None:
            self.spawn(self._send_separately([part]))
        else:
            self._reject(part, fault, is_combined=True)

    def _deliver_part(self, part: Part, response: StepResponse | PartResponse) -> None:
        log_index = response.log_index
        for item in part:
            item.log_index = log_index
        self._end_items(part, part[0].decode(part, response.answers, self._group))

    # ---- Faults and separate requests ----

    def _fail(self, items: Part, fault: Fault) -> None:
        self._end_items(items, [fault] * len(items))

    def _reject(self, part: Part, fault: Fault, *, is_combined: bool) -> None:
        """Handle the fault of one part."""
        _mark_in_doubt(() if fault.logged is Logged.NO else part)
        if is_combined and fault.reason in _LEADER_CHANGE_REASONS:  # The client retries a plain request.
            self.spawn(self._send_separately([part]))
        elif len(part) > 1 and _may_spare_items(fault, part):
            self.spawn(self._send_separately([part[: len(part) // 2], part[len(part) // 2 :]]))
        else:
            self._fail(part, fault)

    async def _send_separately(self, parts: Sequence[Part]) -> None:
        """Send each caller's share of each part as a plain request."""
        shares: dict[tuple[int, str], list[Item]] = {}
        for index, part in enumerate(parts):
            if not part[0].has_own_request:
                self._end_items(part, [None] * len(part))
            for item in part:
                if not item.is_ended:
                    shares.setdefault((index, item.origin.identity), []).append(item)
        await asyncio.gather(*map(self._send_plain, shares.values()))

    async def _send_plain(self, part: Part) -> None:
        async with self._plain_requests:
            if not (part := [item for item in part if not item.is_ended]):
                return
            ended = asyncio.Event()
            request = _Request(part, None, self._encode_plain(part), _choose_deadline_s(part), ended.set)
            try:
                if texts := _join_texts(part):
                    frees = not any(Step.RESERVE in item.step_kinds for item in part)
                    await self._texts.store(texts, request.until_s, frees=frees)
            except CallFailed as error:
                self._reject(part, error.fault, is_combined=False)
            else:
                self._start(request)
                await ended.wait()

    # ---- Encoding ----

    def _encode_plain(self, part: Part) -> MessageParts:
        first = part[0]
        rows, fields = first.encode(part)
        size, payload = sum(map(len, rows)), fields["payload"]
        head, middle = encode_envelope(
            self._cluster_id, self._group, first.placement_epoch, first.attempt, size, len(payload)
        )
        return join_if_small((head, *rows, middle + payload), size)

    def _encode_combined(self, parts: Sequence[Part]) -> MessageParts:
        message, all_rows = StepRequest(cluster_id=self._cluster_id, group=self._group), Buffers()
        for part in parts:
            first, callers, caller_rows = part[0], list[str](), list[int]()
            rows, fields = first.encode(part)
            all_rows += rows
            for identity, items in groupby(part, _get_identity) if rows or first.has_own_request else ():
                callers.append(identity)
                caller_rows.append(sum(map(_get_row_count, items)))
            if texts := _join_texts(part):
                fields["texts"] = encode_texts(texts.items())
            fields |= {MARK_FIELDS[mark]: True for mark in first.origin.marks if mark in MARK_FIELDS}
            message.parts.add(
                kind=first.part_kind,
                row_count=sum(caller_rows),
                placement_epoch=first.placement_epoch,
                attempt=first.attempt,
                plan_flags=first.origin.plan_flags,
                callers=callers,
                caller_rows=caller_rows,
                **fields,
            )
        return prepend_row_buffers(all_rows, message)


def build_bug_fault(group: int) -> Fault:
    """Return the fault of items whose request has failed with an unexpected exception."""
    return outcome_unknown(
        f"the request to group {group} could not be sent because of a bug, and the money may have moved; retry with "
        "the same ids, and see the server's log"
    )


def may_be_item_specific(fault: Fault) -> bool:
    """Return whether a group may have rejected a part because of only some of its transfers."""
    if fault.reason in (Reason.COLD_HISTORY_UNAVAILABLE, Reason.CALL_UNKNOWN, Reason.KEY_NOT_STORED):
        return True
    if fault.reason == Reason.GROUP_FULL:
        return fault.item is not None
    return fault.code == INVALID_ARGUMENT or (fault.reason == Reason.DISK_NEARLY_FULL and fault.logged is Logged.NO)


def _may_spare_items(fault: Fault, part: Part) -> bool:
    """Return whether the group might accept some of a rejected part's items on their own."""
    if fault.reason == Reason.PLACEMENT_STALE:
        return part[0].placement_epoch == ANY_PLACEMENT
    if fault.reason == Reason.DISK_NEARLY_FULL and all(item.origin is part[0].origin for item in part):
        return len({Step.RESERVE in item.step_kinds for item in part}) > 1
    return may_be_item_specific(fault)


def _divide_into_parts(items: Sequence[Item]) -> list[Part]:
    items_by_key: dict[Hashable, list[Item]] = {}
    for item in items:
        key = type(item), item.placement_epoch, item.attempt, item.origin.marks, item.options
        items_by_key.setdefault(key, []).append(item)
    parts = list[Part]()
    for similar_items in items_by_key.values():
        if len(similar_items) == 1:
            parts.append(similar_items)
            continue
        start = size = 0
        for index, item in enumerate(similar_items):
            if index > start and (size + item.size > PART_SIZE_MAX or index - start >= PART_ITEMS_MAX):
                parts.append(similar_items[start:index])
                start, size = index, 0
            size += item.size
        parts.append(similar_items[start:])
    return parts


def _attach_settlements(parts: list[Part]) -> list[Part]:
    """Move a part of settlements to the end of a part of new runs, if they have one caller and fit together."""
    run_parts = [part for part in parts if type(part[0]) is RunsItem]
    if len(run_parts) != 2 or run_parts[0][0].placement_epoch or not run_parts[1][0].placement_epoch:
        return parts
    settlements, runs = run_parts
    joined_part, first, size = [*runs, *settlements], runs[0], 0
    for item in joined_part:
        is_similar = item.origin.sent_as.caller == first.origin.sent_as.caller and item.attempt == first.attempt
        if not (is_similar and (item.placement_epoch or item.final_rows)):
            return parts
        size += item.size
    if size > PART_SIZE_MAX:
        return parts
    return [joined_part if part is runs else part for part in parts if part is not settlements]


def _choose_deadline_s(items: Part) -> float:
    deadlines_s = [item.deadline_s for item in items if not item.final_rows] or [items[-1].deadline_s]
    limits_s = [item.deadline_s + OVERRUN_S_MAX for item in items if item.placement_epoch]
    return min([max(deadlines_s) - DEADLINE_MARGIN_S, *limits_s])


def _join_texts(part: Part) -> Texts:
    return {key: value for item in part if item.texts for key, value in item.texts.items()}


def _mark_in_doubt(items: Sequence[Item]) -> None:
    for item in items:
        item.may_be_logged = True


def _reach_failpoints(points: Mapping[int, Failpoint], items: Sequence[Item]) -> None:
    for point in {points.get(step) for item in items for step in item.step_kinds}:
        failpoints.reach(point)
