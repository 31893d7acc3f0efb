"""The one way in which routers ask groups for what only reads: all at once, and all by one placement.

Patience may decide who is answered first. It never discards a question whose answer is needed later: who can be
answered without a group is, soon; who cannot waits for the answer to the question that was asked, as long as its caller
does.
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
"""Who can be answered without a group waits for it so long."""
LOOK_AFTER_S: Final = 0.1
"""An answer that takes longer is a reason to look whether anybody leads the group,"""
LOOK_EVERY_S: Final = 0.25
"""and to look again."""
ELECTION_S_MAX: Final = 3.0
"""How long a group may be without a leader, if enough of its replicas answer to elect one."""
ANSWER_S: Final = 0.5
"""Kept back of the caller's time, for joining and sending the answer; of a short time, a quarter."""
AWAY: Final = frozenset({faults.UNAVAILABLE, faults.DEADLINE_EXCEEDED})
"""Codes of a group that gave no answer."""
MOVED: Final = frozenset({Reason.PLACEMENT_STALE, Reason.PLACED_ELSEWHERE})
"""What a group says of accounts that have gone to another one: the placement is asked for again,"""
MOVING_PAUSE_S: Final = 0.05
"""as often as this."""
AHEAD_NS_MAX: Final = 1_000_000_000
"""A time that a caller takes for past may be so far ahead of this machine's clock."""
CRAMPED_TIMES: Final = 10
"""A group that had so many times less of a caller's time than another one is not why that is over."""
_SPENT_S: Final = ContextVar[defaultdict[int, float] | None]("spent", default=None)
"""How long the current call has waited for each group."""

A = TypeVar("A")
T = TypeVar("T")


class Ask(Protocol):
    """Asks one group."""

    def __call__(
        self, rpc: str, group: int, request: Message, kind: type[Any], moment_ns: int = 0, /
    ) -> Coroutine[Any, Any, Any]:
        """Return an answer of that kind, with the balances of a moment if one is named; raises `CallFailed`."""


class Caller(NamedTuple):
    """The caller, and how long it waits."""

    deadline_s: float
    """On the monotonic clock."""
    metadata: Metadata = ()

    @property
    def answer_by_s(self) -> float:
        """Until when a group may answer for the caller to get anything."""
        return self.deadline_s - min(ANSWER_S, max(0.0, self.deadline_s - now_s()) / 4)

    def by_placement(self, epoch: int) -> "Caller":
        """Return the same, who asks by an epoch of the placement."""
        return self._replace(metadata=(*self.metadata, *by_epoch(epoch)))


class Patience(NamedTuple):
    """With one group."""

    looks_s: float | None
    """The group is given up once nobody was found to lead it by a look that took so long; None: when the caller is."""


TO_THE_END: Final = Patience(None)
"""For what the caller cannot do without: the group has all of its time."""
WHILE_LED: Final = Patience(8.0)
"""The same, but nobody waits for minutes for a group that is down:"""
RESTART_S_MAX: Final = 20.0
"""who reads does for so long, if the deadline has that to spare."""
A_PART_WILL_DO: Final = Patience(SILENCE_S_MAX)
"""The group is left out if it does not show soon that somebody leads it."""


class AskGroups:
    """Asks groups on behalf of callers."""

    def __init__(self, client_of: Callable[[int], GroupClient], replicas: Replicas) -> None:
        """client_of: raises `CallFailed` for an unknown group; replicas: remembers their answers."""
        self.client_of, self._replicas = client_of, replicas

    def asker(self, caller: Caller, patience: Patience = TO_THE_END) -> Ask:
        """Return what asks groups with messages."""

        async def ask(rpc: str, group: int, request: Message, kind: type[Any], moment_ns: int = 0, /) -> Any:
            then = caller._replace(metadata=(*caller.metadata, (MOMENT_KEY, str(moment_ns)))) if moment_ns else caller
            return kind.FromString(await self.ask(group, POSTING + rpc, request.SerializeToString(), then, patience))

        return ask

    async def ask(
        self, group: int, method: str, request: bytes, caller: Caller, patience: Patience = TO_THE_END
    ) -> bytes:
        """Return what a group's leader answers; raises `CallFailed`."""
        client = self.client_of(group)
        until_s = caller.deadline_s if patience is TO_THE_END else caller.answer_by_s
        calling = client.call(method, request, until_s, caller.metadata)
        spent_s, began_s = _SPENT_S.get(), now_s()
        spent_s = defaultdict(float) if spent_s is None else spent_s
        try:
            if patience.looks_s is not None:
                waits_s = spare_s(until_s - began_s) if patience is WHILE_LED and only_reads(method) else 0.0
                calling = self._while_led(client, calling, patience.looks_s, until_s, min(waits_s, RESTART_S_MAX))
            answer = await calling
        except CallFailed as failed:
            fault = failed.fault
            spent_s[group if fault.group is None else fault.group] += now_s() - began_s
            slowest = max(spent_s, key=spent_s.__getitem__)
            is_over = fault.group == group and now_s() + LAST_S_MIN >= until_s
            if is_over and spent_s[slowest] > CRAMPED_TIMES * spent_s[group]:
                message = f"group {slowest} took nearly all of the time: allow more, or ask again when it is well"
                raise CallFailed(
                    faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=slowest)
                ) from None
            raise CallFailed(await self._why(client, fault, caller, patience, began_s)) from None
        spent_s[group] += now_s() - began_s
        return answer

    async def ask_any(
        self, groups: Sequence[int], method: str, request: bytes, caller: Caller, patience: Patience = TO_THE_END
    ) -> bytes:
        """Return what the first group answers, or another one while that has no answer: for what all of them know.
        Raises `CallFailed`, as the first one does."""
        asked, waiting = list[asyncio.Task[bytes]](), set[asyncio.Task[bytes]]()
        try:
            while waiting or len(asked) < len(groups):
                if len(asked) < len(groups):
                    asked.append(asyncio.create_task(self.ask(groups[len(asked)], method, request, caller, patience)))
                    waiting.add(asked[-1])
                wait_s = SILENT_S if len(asked) < len(groups) else None
                done, waiting = await asyncio.wait(waiting, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for one in done:
                    failed = one.exception()
                    if not isinstance(failed, CallFailed) or failed.fault.code == faults.INVALID_ARGUMENT:
                        return one.result()
            return asked[0].result()
        finally:
            for task in asked:
                task.cancel()

    async def is_led(self, group: int) -> bool:
        """Whether a replica says that it leads the group: else what one replica knows may lack what was answered."""
        said = await self._replicas.of_group(self.client_of(group), SILENCE_S_MAX)
        return any(leads(one, group, address) for address, one in said.items())

    async def _why(
        self, client: GroupClient, fault: Fault, caller: Caller, patience: Patience, began_s: float
    ) -> Fault:
        """Say why there is no answer: what only reads has no unknown fate."""
        if patience is TO_THE_END:
            if fault.reason != Reason.FATE_UNKNOWN:
                return fault
            message = f"group {client.group} did not answer within the deadline; ask again when it is back"
            return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=client.group)
        if fault.reason == Reason.DEADLINE_PASSED and fault.group not in (None, client.group):
            return faults.unavailable(Reason.GROUP_UNREACHABLE, fault.message)._replace(group=fault.group)
        if fault.reason not in (Reason.FATE_UNKNOWN, Reason.DEADLINE_PASSED):
            return fault
        said = await self._replicas.of_group(client, max(0.0, caller.deadline_s - now_s()) / 2)
        for address, one in said.items():  # so short a look misses who is late or busy
            if one is None and (heard := self._replicas.last(address)) is not None and heard.at_s > began_s:
                said[address] = heard.said
        if not any(leads(one, client.group, address) for address, one in said.items()):
            return _leaderless(client, said)
        message = f"group {client.group} has a leader, which did not answer in time: allow a longer deadline"
        return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=client.group)

    async def _while_led(
        self, client: GroupClient, calling: Coroutine[None, None, bytes], looks_s: float, until_s: float, down_s: float
    ) -> bytes:
        """Wait for an answer as long as somebody leads the group, or may soon; raises `CallFailed`. Replicas that seem
        to be silent get more time with each look: one of them may lead. down_s: how long nobody may, at least."""
        answer, look_s = asyncio.create_task(calling), SILENCE_S_MAX
        half_s = (until_s - now_s()) / 2  # who does without a late group needs time for the others
        try:
            await asyncio.wait({answer}, timeout=LOOK_AFTER_S)
            led_s = now_s()
            while not answer.done():
                said = await _unless(answer, self._replicas.of_group(client, look_s, half_s))
                if said is None:
                    break
                alive = sum(one is not None for one in said.values())
                if any(leads(one, client.group, address) for address, one in said.items()):
                    led_s = now_s()
                elif alive < len(said) and look_s < looks_s:
                    look_s *= 2
                elif now_s() - led_s >= max(down_s, ELECTION_S_MAX if 2 * alive > len(said) else 0.0):
                    raise CallFailed(_leaderless(client, said))
                await asyncio.wait({answer}, timeout=LOOK_EVERY_S)
            return await answer
        finally:
            answer.cancel()


async def answers_of(
    asked: Mapping[int, Awaitable[A]], is_enough: Callable[[dict[int, A | Fault]], bool] | None = None
) -> dict[int, A | Fault]:
    """Return each group's answer, or why there is none; raises `CallFailed` as soon as one says that accounts have
    moved: some group may have been left out.

    is_enough: whether the answers that there are will do, of all groups but those that are silent, which have a fault.
    """
    tasks = {group: asyncio.ensure_future(_or_why_not(group, one)) for group, one in asked.items()}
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
    """Return the answers of all groups; raises `CallFailed` for the first one that has none."""
    told = dict[int, A]()
    for group, one in found.items():
        if isinstance(one, Fault):
            raise CallFailed(one)
        told[group] = one
    return told


async def by_one_placement(
    work: Callable[[], Awaitable[T]],
    epoch: Callable[[], int],
    learn: Callable[[int | None], Awaitable[None]],
    until_s: float,
) -> T:
    """Do what asks groups; again by a newer placement where accounts have moved, once the group that said so has told
    that one. Raises `CallFailed`."""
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
    """Whether a time is a moment as it is: each group that is asked for it lets its own time get there first. Asked for
    an earlier one, that of the newest record, a group whose clock is behind could still book before it."""
    return 0 < time_ns <= time.time_ns() + AHEAD_NS_MAX


async def _or_why_not(group: int, asked: Awaitable[A]) -> A | Fault:
    try:
        return await asked
    except CallFailed as failed:
        if failed.fault.reason == Reason.PLACEMENT_STALE:
            raise CallFailed(failed.fault._replace(group=group)) from None
        return failed.fault


def _told(tasks: "Mapping[int, asyncio.Future[A | Fault]]") -> dict[int, A | Fault]:
    """Return what there is by now; raises what one of them has raised."""
    return {group: one.result() if one.done() else _silent(group) for group, one in tasks.items()}


def _silent(group: int) -> Fault:
    message = f"group {group} does not answer; ask again when it is back"
    return faults.unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group)


def _leaderless(client: GroupClient, said: Mapping[str, DescribeClusterResponse | None]) -> Fault:
    answers = {address: one is not None for address, one in said.items()}
    return without_leader(client.group, answers, own_words(client.group, said))._replace(group=client.group)


async def _unless(answer: "asyncio.Task[bytes]", looking: Coroutine[None, None, T]) -> T | None:
    """Return what a look finds; None once the answer is there before it."""
    look = asyncio.create_task(looking)
    try:
        await asyncio.wait({answer, look}, return_when=asyncio.FIRST_COMPLETED)
        return None if answer.done() else look.result()
    finally:
        look.cancel()
