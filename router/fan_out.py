"""Sends read requests to several groups concurrently, all under one placement. Every router read uses this module.

A caller that can be served without a slow group gets its response early. A caller that needs the group keeps waiting
for the original request until its own deadline, because cancelling and resending would starve a slow group.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from google.protobuf.message import Message

from engine.rpc import faults
from engine.rpc.adaptive_timeout import spare_s
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.group_client import LAST_S_MIN, MOMENT_KEY, GroupClient, by_epoch, only_reads
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from router.replicas import SILENCE_S_MAX, Replicas, leads, now_s, own_words, without_leader

ADMIN: Final = "/postingengine.v1.AdminService/"
POSTING: Final = "/postingengine.v1.PostingService/"
SILENT_S: Final = 0.5
"""How long a read waits for a group whose response it can do without."""
LOOK_AFTER_S: Final = 0.1
"""How long to wait for a response before checking whether the group has a leader."""
LOOK_EVERY_S: Final = 0.25
"""The interval between leader checks while a response is outstanding."""
ELECTION_S_MAX: Final = 3.0
"""How long a group may be without a leader while enough of its replicas respond to elect one."""
ANSWER_S: Final = 0.5
"""The time reserved before the caller's deadline to merge and send the response, at most a quarter of the time left."""
AWAY: Final = frozenset({faults.UNAVAILABLE, faults.DEADLINE_EXCEEDED})
"""The status codes that mean a group did not respond."""
MOVED: Final = frozenset({Reason.PLACEMENT_STALE, Reason.PLACED_ELSEWHERE})
"""The fault reasons that mean accounts have moved to another group, so that the placement must be refreshed."""
MOVING_PAUSE_S: Final = 0.05
"""The pause between retries while the router waits for a newer placement."""
AHEAD_NS_MAX: Final = 1_000_000_000
"""How far a requested time may be ahead of this machine's clock and still count as being in the past."""
CRAMPED_TIMES: Final = 10
"""A timeout is attributed to an earlier group if that group took more than this multiple of the last group's time."""
_SPENT_S: Final = ContextVar[defaultdict[int, float] | None]("spent", default=None)
"""The time that the current request has spent waiting for each group, in seconds."""

A = TypeVar("A")
T = TypeVar("T")


class Ask(Protocol):
    """A function that sends one PostingService request to one group."""

    def __call__(
        self, rpc: str, group: int, request: Message, kind: type[Any], moment_ns: int = 0, /
    ) -> Coroutine[Any, Any, Any]:
        """Return the group's response as a message of the given type. Raises `CallFailed`.

        If `snapshot_ns` is not 0, the group reports its state as of that time.
        """


class Caller(NamedTuple):
    """The deadline and the metadata of the request on whose behalf groups are called."""

    deadline_s: float
    """The request's deadline on the monotonic clock."""
    metadata: Metadata = ()

    @property
    def answer_by_s(self) -> float:
        """The time by which a group must respond, so that the router can still respond to the caller."""
        return self.deadline_s - min(ANSWER_S, max(0.0, self.deadline_s - now_s()) / 4)

    def by_placement(self, epoch: int) -> "Caller":
        """Return a copy whose metadata makes groups reject the request if placement `epoch` is outdated."""
        return self._replace(metadata=(*self.metadata, *by_epoch(epoch)))


class Patience(NamedTuple):
    """The policy for how long to wait for a group that does not respond."""

    looks_s: float | None
    """Give up after a leader check with this timeout finds no leader. If None, wait until the caller's deadline."""


TO_THE_END: Final = Patience(None)
"""The wait policy for a response that the caller cannot do without: the group gets all of the caller's time."""
WHILE_LED: Final = Patience(8.0)
"""The wait policy that waits while the group has a leader, so that a group that is down does not block for minutes."""
RESTART_S_MAX: Final = 20.0
"""How long a read under `WAIT_WHILE_LED` waits for a leaderless group to restart, if its deadline allows."""
A_PART_WILL_DO: Final = Patience(SILENCE_S_MAX)
"""The wait policy for partial results: a group is left out unless it quickly proves to have a leader."""


class AskGroups:
    """Calls group leaders on behalf of a caller, and explains the cause if a group does not respond."""

    def __init__(self, client_of: Callable[[int], GroupClient], replicas: Replicas) -> None:
        """Create the fan-out helper.

        `client_of` returns a group's client, and raises `CallFailed` for an unknown group. `replicas` caches the
        replicas' status.
        """
        self.client_of, self._replicas = client_of, replicas

    def asker(self, caller: Caller, patience: Patience = TO_THE_END) -> Ask:
        """Return a function that sends protobuf requests to groups for this caller, under the given wait policy."""

        async def call_group(rpc: str, group: int, request: Message, kind: type[Any], moment_ns: int = 0, /) -> Any:
            request_caller = (
                caller._replace(metadata=(*caller.metadata, (MOMENT_KEY, str(moment_ns)))) if moment_ns else caller
            )
            return kind.FromString(
                await self.ask(group, POSTING + rpc, request.SerializeToString(), request_caller, patience)
            )

        return call_group

    async def ask(
        self, group: int, method: str, request: bytes, caller: Caller, patience: Patience = TO_THE_END
    ) -> bytes:
        """Send a serialized request to a group's leader and return its response. Raises `CallFailed`."""
        client = self.client_of(group)
        until_s = caller.deadline_s if patience is TO_THE_END else caller.answer_by_s
        calling = client.call(method, request, until_s, caller.metadata)
        spent_s, started_s = _SPENT_S.get(), now_s()
        spent_s = defaultdict(float) if spent_s is None else spent_s
        try:
            if patience.looks_s is not None:
                waits_s = spare_s(until_s - started_s) if patience is WHILE_LED and only_reads(method) else 0.0
                calling = self._while_led(client, calling, patience.looks_s, until_s, min(waits_s, RESTART_S_MAX))
            response = await calling
        except CallFailed as failed:
            fault = failed.fault
            spent_s[group if fault.group is None else fault.group] += now_s() - started_s
            slowest = max(spent_s, key=spent_s.__getitem__)
            is_over = fault.group == group and now_s() + LAST_S_MIN >= until_s
            if is_over and spent_s[slowest] > CRAMPED_TIMES * spent_s[group]:
                message = (
                    f"group {slowest} took nearly all of the time; allow a longer deadline, or retry after it "
                    "has recovered"
                )
                raise CallFailed(
                    faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=slowest)
                ) from None
            raise CallFailed(await self._why(client, fault, caller, patience, started_s)) from None
        spent_s[group] += now_s() - started_s
        return response

    async def ask_any(
        self, groups: Sequence[int], method: str, request: bytes, caller: Caller, patience: Patience = TO_THE_END
    ) -> bytes:
        """Return the first response from any of `groups`, for data that every group has.

        The next group is tried if the earlier ones are slow or fail. If all fail, this raises the first group's
        `CallFailed`.
        """
        tasks, waiting = list[asyncio.Task[bytes]](), set[asyncio.Task[bytes]]()
        try:
            while waiting or len(tasks) < len(groups):
                if len(tasks) < len(groups):
                    tasks.append(asyncio.create_task(self.ask(groups[len(tasks)], method, request, caller, patience)))
                    waiting.add(tasks[-1])
                wait_s = SILENT_S if len(tasks) < len(groups) else None
                done, waiting = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for finished in done:
                    failed = finished.exception()
                    if not isinstance(failed, CallFailed) or failed.fault.code == faults.INVALID_ARGUMENT:
                        return finished.result()
            return tasks[0].result()
        finally:
            for task in tasks:
                task.cancel()

    async def is_led(self, group: int) -> bool:
        """Return whether a replica reports that it leads the group.

        Without a leader, a replica may lack acknowledged writes.
        """
        descriptions = await self._replicas.of_group(self.client_of(group), SILENCE_S_MAX)
        return any(leads(description, group, address) for address, description in descriptions.items())

    async def _why(
        self, client: GroupClient, fault: Fault, caller: Caller, patience: Patience, began_s: float
    ) -> Fault:
        """Return a fault that explains why a group did not respond. A read never has an unknown outcome."""
        if patience is TO_THE_END:
            if fault.reason != Reason.FATE_UNKNOWN:
                return fault
            message = f"group {client.group} did not answer within the deadline; retry when it is back"
            return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=client.group)
        if fault.reason == Reason.DEADLINE_PASSED and fault.group not in (None, client.group):
            return faults.unavailable(Reason.GROUP_UNREACHABLE, fault.message)._replace(group=fault.group)
        if fault.reason not in (Reason.FATE_UNKNOWN, Reason.DEADLINE_PASSED):
            return fault
        descriptions = await self._replicas.of_group(client, max(0.0, caller.deadline_s - now_s()) / 2)
        for address, description in descriptions.items():  # This short check can miss a slow or busy replica.
            if (
                description is None
                and (last_report := self._replicas.last(address)) is not None
                and last_report.at_s > began_s
            ):
                descriptions[address] = last_report.said
        if not any(leads(description, client.group, address) for address, description in descriptions.items()):
            return _leaderless(client, descriptions)
        message = f"group {client.group} has a leader, which did not answer in time: allow a longer deadline"
        return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=client.group)

    async def _while_led(
        self, client: GroupClient, calling: Coroutine[None, None, bytes], looks_s: float, until_s: float, down_s: float
    ) -> bytes:
        """Wait for a response for as long as the group has a leader or may soon elect one. Raises `CallFailed`.

        The timeout of the leader check doubles while replicas do not respond, because one of them may be the leader.
        The group may be leaderless for at least `leaderless_s`.
        """
        response, check_timeout_s = asyncio.create_task(calling), SILENCE_S_MAX
        half_s = (until_s - now_s()) / 2  # Leave time for the other groups if this one is left out.
        try:
            await asyncio.wait({response}, timeout=LOOK_AFTER_S)
            leader_seen_s = now_s()
            while not response.done():
                descriptions = await _unless(response, self._replicas.of_group(client, check_timeout_s, half_s))
                if descriptions is None:
                    break
                alive = sum(description is not None for description in descriptions.values())
                if any(leads(description, client.group, address) for address, description in descriptions.items()):
                    leader_seen_s = now_s()
                elif alive < len(descriptions) and check_timeout_s < looks_s:
                    check_timeout_s *= 2
                elif now_s() - leader_seen_s >= max(down_s, ELECTION_S_MAX if 2 * alive > len(descriptions) else 0.0):
                    raise CallFailed(_leaderless(client, descriptions))
                await asyncio.wait({response}, timeout=LOOK_EVERY_S)
            return await response
        finally:
            response.cancel()


async def answers_of(
    asked: Mapping[int, Awaitable[A]], is_enough: Callable[[dict[int, A | Fault]], bool] | None = None
) -> dict[int, A | Fault]:
    """Wait for concurrent requests, and return each group's response or fault.

    After `SLOW_GROUP_WAIT_S`, `is_enough` is called with the results so far, in which pending groups have a fault. If
    it returns true, the wait ends. Raises `CallFailed` if a group reports a stale placement, because a group may then
    be missing from the requests.
    """
    tasks = {group: asyncio.ensure_future(_or_why_not(group, request)) for group, request in asked.items()}
    try:
        waiting, wait_s = set(tasks.values()), None if is_enough is None else SILENT_S
        if waiting:
            _, waiting = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_EXCEPTION)
        while waiting and is_enough is not None and not is_enough(_told(tasks)):
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        return _told(tasks)
    finally:
        for task in tasks.values():
            task.cancel()


def all_of(found: Mapping[int, A | Fault]) -> dict[int, A]:
    """Return the responses of all groups, or raise `CallFailed` with the first group's fault."""
    responses = dict[int, A]()
    for group, result in found.items():
        if isinstance(result, Fault):
            raise CallFailed(result)
        responses[group] = result
    return responses


async def by_one_placement(
    work: Callable[[], Awaitable[T]],
    epoch: Callable[[], int],
    learn: Callable[[int | None], Awaitable[None]],
    until_s: float,
) -> T:
    """Run `work`, and retry it under the new placement whenever a group reports that accounts have moved.

    `refresh` is called with that group to fetch the new placement. Raises `CallFailed`.
    """
    _SPENT_S.set(defaultdict(float))
    while True:
        before = epoch()
        try:
            return await work()
        except CallFailed as failed:
            fault = failed.fault
            if fault.reason not in MOVED or now_s() + MOVING_PAUSE_S >= until_s:
                raise
        await learn(fault.group)
        if epoch() == before:
            await asyncio.sleep(MOVING_PAUSE_S)


def has_passed(time_ns: int) -> bool:
    """Return whether a time is in the past and can be used directly as a snapshot time.

    Each group advances its own time to the snapshot time before it responds. The time of the newest record would not be
    a safe substitute, because a group with a slow clock could still book entries before the requested time.
    """
    return 0 < time_ns <= time.time_ns() + AHEAD_NS_MAX


async def _or_why_not(group: int, asked: Awaitable[A]) -> A | Fault:
    try:
        return await asked
    except CallFailed as failed:
        if failed.fault.reason == Reason.PLACEMENT_STALE:
            raise CallFailed(failed.fault._replace(group=group)) from None
        return failed.fault


def _told(tasks: "Mapping[int, asyncio.Future[A | Fault]]") -> dict[int, A | Fault]:
    """Return each group's result so far, with a fault for each pending group.

    Re-raises the exception of a failed task.
    """
    return {group: task.result() if task.done() else _silent(group) for group, task in tasks.items()}


def _silent(group: int) -> Fault:
    message = f"group {group} does not answer; retry when it is back"
    return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group)


def _leaderless(client: GroupClient, said: Mapping[str, DescribeClusterResponse | None]) -> Fault:
    responded = {address: description is not None for address, description in said.items()}
    return without_leader(client.group, responded, own_words(client.group, said))._replace(group=client.group)


async def _unless(answer: "asyncio.Task[bytes]", looking: Coroutine[None, None, T]) -> T | None:
    """Return the result of `check`, or None if `response` completes first."""
    check_task = asyncio.create_task(looking)
    try:
        await asyncio.wait({answer, check_task}, return_when=asyncio.FIRST_COMPLETED)
        return None if answer.done() else check_task.result()
    finally:
        check_task.cancel()
