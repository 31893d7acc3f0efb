"""Sends read requests to several groups concurrently, all under one placement. Every router read uses this module.

A caller that can be served without a slow group gets its response early. A caller that needs the group keeps waiting
for the original request until its own deadline, because cancelling and resending would starve a slow group.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Protocol, overload

from google.protobuf.message import Message

from engine.pacing.waits import STALL_ROUNDS, unresponsive_wait_s
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason, unreachable_fault
from engine.rpc.groups.group_client import ATTEMPT_S_MIN, SNAPSHOT_TIME_KEY, GroupClient, epoch_metadata, is_read_only
from engine.rpc.tcp_transport.frames import Metadata
from router.admin.replicas import REPLICA_TIMEOUT_S, ReplicaStatusCache, diagnose_no_leader, includes_leader, now_s

ADMIN_METHOD_PREFIX: Final = "/postingengine.v1.AdminService/"
POSTING_METHOD_PREFIX: Final = "/postingengine.v1.PostingService/"
SLOW_GROUP_WAIT_S: Final = 0.5
"""How long a read waits for a group whose response it can do without."""
NEXT_GROUP_DELAY_S: Final = 0.1
"""How long a read that any group can serve waits before it also tries the next group."""
LEADER_CHECK_DELAY_S: Final = 0.1
"""How long to wait for a response before checking whether the group has a leader."""
LEADER_CHECK_INTERVAL_S: Final = 0.25
"""The interval between leader checks while a response is outstanding."""
ELECTION_S_MAX: Final = 3.0
"""How long a group may be without a leader while enough of its replicas respond to elect one."""
RESPONSE_MARGIN_S: Final = 0.5
"""The time reserved before the caller's deadline to merge and send the response, at most a quarter of the time left."""
UNAVAILABLE_CODES: Final = frozenset({faults.UNAVAILABLE, faults.DEADLINE_EXCEEDED})
"""The status codes that mean a group did not respond."""
MOVED_REASONS: Final = frozenset({Reason.PLACEMENT_STALE, Reason.PLACED_ELSEWHERE})
"""The fault reasons that mean accounts have moved to another group, so that the placement must be refreshed."""
PLACEMENT_RETRY_PAUSE_S: Final = 0.05
"""The pause between retries while the router waits for a newer placement."""
SLOW_GROUP_FACTOR: Final = 10
"""The ratio of waiting times above which a timeout is blamed on a slow group that the request called earlier.

The time spent on the slowest group is compared with the time spent on the group whose call timed out.
"""
_SPENT_S: Final = ContextVar[defaultdict[int, float] | None]("spent", default=None)
"""The time that the current request has spent waiting for each group, in seconds."""


class CallGroup(Protocol):
    """A function that sends one PostingService request to one group."""

    def __call__[M: Message](
        self, rpc: str, group: int, request: Message, response_type: type[M], snapshot_ns: int = 0, /
    ) -> Coroutine[Any, Any, M]:
        """Return the group's response as a message of the given type. Raises `CallFailed`.

        If `snapshot_ns` is not 0, the group reports its state as of that time.
        """


class CallerContext(NamedTuple):
    """The deadline and the metadata of the request on whose behalf groups are called."""

    deadline_s: float
    """The request's deadline on the monotonic clock."""
    metadata: Metadata = ()

    @property
    def group_deadline_s(self) -> float:
        """The time by which a group must respond, so that the router can still respond to the caller."""
        return self.deadline_s - min(RESPONSE_MARGIN_S, max(0.0, self.deadline_s - now_s()) / 4)

    def with_placement_epoch(self, epoch: int) -> CallerContext:
        """Return a copy whose metadata makes groups reject the request if accounts have moved since placement
        `epoch`.
        """
        return self._replace(metadata=(*self.metadata, *epoch_metadata(epoch)))


class WaitPolicy(NamedTuple):
    """The policy for how long to wait for a group that does not respond."""

    leader_check_s_max: float | None
    """Give up after a leader check with this timeout finds no leader. If None, wait until the caller's deadline."""


WAIT_UNTIL_DEADLINE: Final = WaitPolicy(None)
"""The wait policy for a response that the caller cannot do without: the group gets all of the caller's time."""
WAIT_WHILE_LED: Final = WaitPolicy(8.0)
"""The wait policy that waits while the group has a leader, so that a group that is down does not block for minutes."""
RESTART_S_MAX: Final = 20.0
"""How long a read under `WAIT_WHILE_LED` waits for a leaderless group to restart, if its deadline allows."""
ALLOW_PARTIAL: Final = WaitPolicy(REPLICA_TIMEOUT_S)
"""The wait policy for partial results: a group is left out unless it quickly proves to have a leader."""


def choose_wait(request: Message) -> WaitPolicy:
    """Return the wait policy for a request, which depends on whether the request allows partial results."""
    return ALLOW_PARTIAL if getattr(request, "return_partial_success", False) else WAIT_UNTIL_DEADLINE


class GroupFanOut:
    """Calls group leaders on behalf of a caller, and explains the cause if a group does not respond."""

    def __init__(self, client_of: Callable[[int], GroupClient], replicas: ReplicaStatusCache) -> None:
        """Create the fan-out helper.

        `client_of` returns a group's client, and raises `CallFailed` for an unknown group. `replicas` caches the
        replicas' status.
        """
        self.client_of, self._replicas = client_of, replicas

    def bind_caller(self, caller: CallerContext, wait_policy: WaitPolicy = WAIT_UNTIL_DEADLINE) -> CallGroup:
        """Return a function that sends protobuf requests to groups for this caller, under the given wait policy."""

        async def call_group[M: Message](
            rpc: str, group: int, request: Message, response_type: type[M], snapshot_ns: int = 0, /
        ) -> M:
            metadata = (*caller.metadata, (SNAPSHOT_TIME_KEY, str(snapshot_ns))) if snapshot_ns else caller.metadata
            method, context = POSTING_METHOD_PREFIX + rpc, CallerContext(caller.deadline_s, metadata)
            data = await self.call_leader(group, method, request.SerializeToString(), context, wait_policy)
            return response_type.FromString(data)

        return call_group

    async def call_leader(
        self,
        group: int,
        method: str,
        request: bytes,
        caller: CallerContext,
        wait_policy: WaitPolicy = WAIT_UNTIL_DEADLINE,
    ) -> bytes:
        """Send a serialized request to a group's leader and return its response. Raises `CallFailed`."""
        client = self.client_of(group)
        until_s = caller.deadline_s if wait_policy is WAIT_UNTIL_DEADLINE else caller.group_deadline_s
        leader_call = client.call(method, request, until_s, caller.metadata)
        spent_s, started_s = _SPENT_S.get(), now_s()
        spent_s = defaultdict(float) if spent_s is None else spent_s
        try:
            if wait_policy.leader_check_s_max is not None:
                awaits_restart = wait_policy is WAIT_WHILE_LED and is_read_only(method)
                wait_s = min(unresponsive_wait_s(until_s - started_s), RESTART_S_MAX) if awaits_restart else 0.0
                leader_call = self._wait_while_led(client, leader_call, wait_policy.leader_check_s_max, until_s, wait_s)
            response = await leader_call
        except CallFailed as error:
            fault = error.fault
            spent_s[group if fault.group is None else fault.group] += now_s() - started_s
            slowest_group = max(spent_s, key=spent_s.__getitem__)
            is_timeout = fault.group == group or (fault.group is None and fault.reason == Reason.DEADLINE_PASSED)
            is_out_of_time = is_timeout and now_s() + ATTEMPT_S_MIN >= until_s
            if is_out_of_time and spent_s[slowest_group] > SLOW_GROUP_FACTOR * spent_s[group]:
                message = (
                    f"group {slowest_group} used up nearly all of the request's deadline; allow a longer deadline, or "
                    "retry after it has recovered"
                )
                raise CallFailed(unreachable_fault(slowest_group, message)) from None
            raise CallFailed(await self._explain_failure(client, fault, caller, wait_policy, started_s)) from None
        spent_s[group] += now_s() - started_s
        return response

    async def call_any_group(
        self,
        groups: Sequence[int],
        method: str,
        request: bytes,
        caller: CallerContext,
        wait_policy: WaitPolicy = WAIT_UNTIL_DEADLINE,
    ) -> bytes:
        """Return the first response from any of `groups`, for data that every group has.

        The next group is tried if the earlier ones are slow or fail, and groups that seem to be down come last. If all
        fail, this raises the first group's `CallFailed`.
        """
        groups = sorted(groups, key=self._is_suspected)
        tasks, pending_tasks = list[asyncio.Task[bytes]](), set[asyncio.Task[bytes]]()
        with cancel_on_exit(tasks):
            while pending_tasks or len(tasks) < len(groups):
                if len(tasks) < len(groups):
                    tasks.append(
                        asyncio.create_task(self.call_leader(groups[len(tasks)], method, request, caller, wait_policy))
                    )
                    pending_tasks.add(tasks[-1])
                wait_s = NEXT_GROUP_DELAY_S if len(tasks) < len(groups) else None
                finished_tasks, pending_tasks = await asyncio.wait(
                    pending_tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task_done in finished_tasks:
                    error = task_done.exception()
                    if not isinstance(error, CallFailed) or error.fault.code == faults.INVALID_ARGUMENT:
                        return task_done.result()
            return tasks[0].result()

    def _is_suspected(self, group: int) -> bool:
        try:
            return self.client_of(group).outage.is_suspected
        except CallFailed:
            return True

    async def has_leader(self, group: int) -> bool:
        """Return whether a replica reports that it leads the group.

        Without a leader, a replica may lack acknowledged writes.
        """
        descriptions = await self._replicas.describe_group(self.client_of(group), REPLICA_TIMEOUT_S)
        return includes_leader(group, descriptions)

    async def _explain_failure(
        self, client: GroupClient, fault: Fault, caller: CallerContext, wait_policy: WaitPolicy, started_s: float
    ) -> Fault:
        """Return a fault that explains why a group did not respond.

        An "outcome unknown" fault is replaced, because it does not apply to a read.
        """
        if wait_policy is WAIT_UNTIL_DEADLINE:
            return client.build_timeout_fault() if fault.reason == Reason.FATE_UNKNOWN else fault
        if fault.reason == Reason.DEADLINE_PASSED and fault.group is not None and fault.group != client.group:
            return unreachable_fault(fault.group, fault.message)
        if fault.reason not in (Reason.FATE_UNKNOWN, Reason.DEADLINE_PASSED):
            return fault
        descriptions = await self._replicas.describe_group(client, max(0.0, caller.deadline_s - now_s()) / 2)
        for address, description in descriptions.items():  # This short check can miss a slow or busy replica.
            if (
                description is None
                and (last_report := self._replicas.last_report(address)) is not None
                and last_report.received_s > started_s
            ):
                descriptions[address] = last_report.description
        if not includes_leader(client.group, descriptions):
            return diagnose_no_leader(client.group, descriptions)._replace(group=client.group)
        message = f"the leader of group {client.group} did not respond in time: allow a longer deadline"
        return unreachable_fault(client.group, message)

    async def _wait_while_led(
        self,
        client: GroupClient,
        group_call: Coroutine[None, None, bytes],
        check_timeout_s_max: float,
        until_s: float,
        leaderless_s: float,
    ) -> bytes:
        """Wait for a response for as long as the group has a leader or may soon elect one. Raises `CallFailed`.

        The timeout of the leader check doubles while replicas do not respond, because one of them may be the leader.
        The group may be leaderless for at least `leaderless_s`.
        """
        response, check_timeout_s = asyncio.create_task(group_call), REPLICA_TIMEOUT_S
        half_s = (until_s - now_s()) / 2  # Leave time for the other groups if this one is left out.
        with cancel_on_exit([response]):
            await asyncio.wait({response}, timeout=LEADER_CHECK_DELAY_S + STALL_ROUNDS * client.round_time.usual_s)
            leader_seen_s = now_s()
            while not response.done():
                check = asyncio.create_task(self._replicas.describe_group(client, check_timeout_s, half_s))
                with cancel_on_exit([check]):
                    await asyncio.wait({response, check}, return_when=asyncio.FIRST_COMPLETED)
                if response.done():
                    break
                descriptions = check.result()
                responding_count = sum(description is not None for description in descriptions.values())
                if includes_leader(client.group, descriptions):
                    leader_seen_s = now_s()
                elif responding_count < len(descriptions) and check_timeout_s < check_timeout_s_max:
                    check_timeout_s *= 2
                elif now_s() - leader_seen_s >= max(
                    leaderless_s, ELECTION_S_MAX if 2 * responding_count > len(descriptions) else 0.0
                ):
                    raise CallFailed(diagnose_no_leader(client.group, descriptions)._replace(group=client.group))
                await asyncio.wait({response}, timeout=LEADER_CHECK_INTERVAL_S)
            return await response


async def call_groups[M: Message](
    call_group: CallGroup, rpc: str, groups: Iterable[int], request: Message, response_type: type[M]
) -> dict[int, M | Fault]:
    """Send one request to several groups, and return each group's response or fault. See `gather_responses`."""
    return await gather_responses({group: call_group(rpc, group, request, response_type) for group in groups})


async def gather_responses[A](
    requests: Mapping[int, Awaitable[A]], is_enough: Callable[[dict[int, A | Fault]], bool] | None = None
) -> dict[int, A | Fault]:
    """Wait for concurrent requests, and return each group's response or fault.

    After `SLOW_GROUP_WAIT_S`, `is_enough` is called with the results so far, in which pending groups have a fault. If
    it returns true, the wait ends. Raises `CallFailed` if a group reports a stale placement, because a group may then
    be missing from the requests.
    """
    if len(requests) == 1 and is_enough is None:  # One request needs no task.
        return {group: await _response_or_fault(group, request) for group, request in requests.items()}
    tasks = {group: asyncio.ensure_future(_response_or_fault(group, request)) for group, request in requests.items()}
    with cancel_on_exit(tasks.values()):
        pending_tasks, wait_s = set(tasks.values()), None if is_enough is None else SLOW_GROUP_WAIT_S
        if pending_tasks:
            _, pending_tasks = await asyncio.wait(pending_tasks, timeout=wait_s, return_when=asyncio.FIRST_EXCEPTION)
        while pending_tasks and is_enough is not None and not is_enough(_results_so_far(tasks)):
            _, pending_tasks = await asyncio.wait(pending_tasks, return_when=asyncio.FIRST_COMPLETED)
        return _results_so_far(tasks)


@overload
async def gather_or_cancel[A, T](first: Awaitable[A], second: Awaitable[T], /) -> tuple[A, T]: ...
@overload
async def gather_or_cancel[A](*work: Awaitable[A]) -> tuple[A, ...]: ...
async def gather_or_cancel(*work: Awaitable[object]) -> tuple[object, ...]:
    """Await concurrently and return the results in order. If one fails, cancel the rest and raise its exception."""
    with cancel_on_exit(tasks := [asyncio.ensure_future(awaitable) for awaitable in work]):
        return tuple(await asyncio.gather(*tasks))


async def result_or_fault[A](work: Awaitable[A]) -> A | Fault:
    """Return the result of `work`, or the fault if it raises `CallFailed`."""
    try:
        return await work
    except CallFailed as error:
        return error.fault


def separate_faults[A](results: Mapping[int, A | Fault]) -> tuple[list[A], dict[int, Fault]]:
    """Return the responses in the order of `results`, and the faults by group."""
    fault_by_group = {group: result for group, result in results.items() if isinstance(result, Fault)}
    return [result for result in results.values() if not isinstance(result, Fault)], fault_by_group


def require_all[A](results: Mapping[int, A | Fault]) -> dict[int, A]:
    """Return the responses of all groups, or raise `CallFailed` with the first group's fault."""
    responses, fault_by_group = separate_faults(results)
    if fault_by_group:
        raise CallFailed(next(iter(fault_by_group.values())))
    return dict(zip(results, responses, strict=True))


async def retry_on_placement_change[T](
    work: Callable[[], Awaitable[T]],
    epoch: Callable[[], int],
    refresh: Callable[[int | None], Awaitable[None]],
    until_s: float,
) -> T:
    """Run `work`, and retry it under the new placement whenever a group reports that accounts have moved.

    `refresh` is called with that group to fetch the new placement. Raises `CallFailed`.
    """
    _SPENT_S.set(defaultdict(float))
    while True:
        epoch_before = epoch()
        try:
            return await work()
        except CallFailed as error:
            fault = error.fault
            if fault.reason not in MOVED_REASONS or now_s() + PLACEMENT_RETRY_PAUSE_S >= until_s:
                raise
        await refresh(fault.group)
        if epoch() == epoch_before:
            await asyncio.sleep(PLACEMENT_RETRY_PAUSE_S)


async def _response_or_fault[A](group: int, request: Awaitable[A]) -> A | Fault:
    result = await result_or_fault(request)
    if isinstance(result, Fault) and result.reason == Reason.PLACEMENT_STALE:
        raise CallFailed(result._replace(group=group))
    return result


def _results_so_far[A](tasks: Mapping[int, asyncio.Future[A | Fault]]) -> dict[int, A | Fault]:
    """Return each group's result so far, with a fault for each pending group.

    Re-raises the exception of a failed task.
    """
    return {group: task.result() if task.done() else unreachable_fault(group) for group, task in tasks.items()}


@contextmanager
def cancel_on_exit(tasks: Iterable[asyncio.Future[Any]]) -> Iterator[None]:
    """Cancel the tasks that the collection `tasks` holds at the end of the block, without waiting for them."""
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
