"""One group as its callers see it: finds the leader, sends, and sends again while the deadline allows.

Sending again is safe whatever became of an attempt: every request carries its ids, and an id has one outcome. Nothing
is remembered but a guess of who leads.
"""

import asyncio
import logging
import math
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import grpc

from engine.config import ClusterConfig, GroupConfig
from engine.rpc import faults
from engine.rpc.adaptive_timeout import PATIENCE_S_MAX, Lateness
from engine.rpc.faults import CallFailed, Fault, Logged, Reason
from engine.rpc.process.logs import REFUSED
from engine.rpc.security.certificates import Security
from engine.rpc.sockets import open_channel
from engine.rpc.tcp_transport.client import LinkFailed, Links
from engine.rpc.tcp_transport.frames import Metadata, greeting
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, ServedAt

# Who waits for a group's leader, and for how long in vain.
#
# A leader that dies resets its connections, and whoever waits asks another replica at once. One that is stopped, or
# whose machine is gone, is only silent: then the other replicas are asked whom they follow, and where they have a new
# leader, whoever waits for the old one gives up on it. What became of the calls there is unknown; sending them again is
# safe.

REPLICA_SILENT_S: Final = 0.25
"""A replica that has answered nobody for so long, while calls wait, is probed: longer than nearly all answers
take, and about as long as an election."""
LOOK_S: Final = 0.1
"""How often somebody looks whether a replica is silent, as long as calls wait, and asks again."""
ASK_S: Final = 0.5
"""For a replica that is not late to say who leads."""


class LeaderClaim(NamedTuple):
    """What a replica says of its group's leader. Of two that differ, the one of the higher term counts."""

    term: int
    address: str
    """Of the leader's API; empty where the replica knows of none."""


class LeaderWatch:
    """The calls to one group, each waiting for one of its replicas."""

    def __init__(
        self,
        ask: Callable[[str], Awaitable[LeaderClaim | None]],
        addresses: Iterable[str],
        moved: Callable[[str], None],
    ) -> None:
        """`ask`: what the replica at an address says, None if nothing; `moved` is called with the new leader's, one of
        `addresses`."""
        self._ask, self.addresses, self._moved = ask, tuple(addresses), moved
        self._waiting: dict[asyncio.Timeout, tuple[str, float]] = {}
        self._heard_s: dict[str, float] = {}
        self._looking: asyncio.TimerHandle | None = None
        self._asking: asyncio.Task[None] | None = None

    async def answer_of(self, address: str, answer: Awaitable[bytes]) -> bytes:
        """Wait for a replica's answer; raises TimeoutError if another one turns out to lead meanwhile."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as waiting:
            self._waiting[waiting] = (address, loop.time())
            if self._looking is None:
                self._looking = loop.call_later(LOOK_S, self._look)
            try:
                answered = await answer
            finally:
                self._waiting.pop(waiting, None)
            self._heard_s[address] = loop.time()
        return answered

    def close(self) -> None:
        """Look no more."""
        if self._looking is not None:
            self._looking.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        self._looking = loop.call_later(LOOK_S, self._look) if self._waiting else None
        silent = self._silent(loop.time() - REPLICA_SILENT_S)
        if silent and (self._asking is None or self._asking.done()):
            self._asking = loop.create_task(self._ask_others(silent))

    def _silent(self, since_s: float) -> set[str]:
        return {
            address
            for address, asked_s in self._waiting.values()
            if asked_s <= since_s and self._heard_s.get(address, 0.0) <= since_s
        }

    async def _ask_others(self, silent: set[str]) -> None:
        newest = max((claim for claim in await self._claims(silent) if claim.address), default=None)
        if newest is None or newest.address in silent or newest.address not in self.addresses:
            return
        self._moved(newest.address)
        for waiting in [one for one, (address, _) in self._waiting.items() if address in silent]:
            del self._waiting[waiting]
            waiting.reschedule(0.0)

    async def _claims(self, silent: set[str]) -> list[LeaderClaim]:
        """Return what the other replicas say; one that is late is waited for only while none has said anything."""
        asked = [asyncio.ensure_future(self._ask(one)) for one in self.addresses if one not in silent]
        try:
            waiting = (await asyncio.wait(asked, timeout=ASK_S))[1] if asked else set()
            while not (claims := [claim for one in asked if one.done() and (claim := one.result())]) and waiting:
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            return claims
        finally:
            for one in asked:
                one.cancel()


def claim_in(described: DescribeClusterResponse, group: int, address: str) -> LeaderClaim | None:
    """Return what the replica at `address` says of its group's leader in its description of the cluster."""
    for section in described.groups:
        if section.group == group:
            addresses = {one.replica: one.address for one in section.replicas}
            terms = [one.term for one in section.replicas if one.address == address]
            return LeaderClaim(max(terms, default=0), addresses.get(section.leader, ""))
    return None


# The log hears once that a group fell silent, and once that it answers again.

LOG: Final = logging.getLogger(__name__)

SILENT_S_MIN: Final = 1.0
"""Callers may have less patience than this; that alone makes no group silent."""


class Silence:
    """Whether one group answers whoever asks it here."""

    def __init__(self, group: int, patience_s: Callable[[float], float] = lambda least_s: least_s) -> None:
        """patience_s: how long the group takes to answer at most, if that is more than it is given."""
        self._group, self._patience_s = group, patience_s
        self._since_s: float | None = None
        """When what had no answer was sent, on the monotonic clock; None: the last one was answered."""
        self._is_told = self._is_of_calls = False

    @property
    def is_suspected(self) -> bool:
        """Whether something had no answer, and nothing had one since."""
        return self._since_s is not None

    def unanswered(self, since_s: float, *, is_call: bool = True) -> None:
        """Something that was sent at `since_s` has no answer; `is_call`: not only a question of how the group is."""
        if self._since_s is None:
            self._since_s = since_s
        self._is_of_calls = self._is_of_calls or is_call
        if not self._is_told and time.monotonic() - self._since_s >= self._patience_s(SILENT_S_MIN):
            self._is_told = True
            LOG.warning("group %d does not answer", self._group, extra={"silent_group": self._group})

    def answered(self, *, is_call: bool = True) -> None:
        """Something has an answer. A group that says how it is may leave calls unanswered all the same."""
        if self._since_s is None or (self._is_of_calls and not is_call):
            return
        if self._is_told:
            silent_s = round(time.monotonic() - self._since_s, 1)
            words = "group %d answers again after %.1f s"
            LOG.warning(words, self._group, silent_s, extra={"silent_group": self._group, "seconds": silent_s})
        self._since_s, self._is_told, self._is_of_calls = None, False, False


DESCRIBE_CLUSTER: Final = "/postingengine.v1.AdminService/DescribeCluster"
ATTEMPT_S_MAX: Final = 5.0
"""The first attempt's share of the deadline, where the group is not late: a replica that is stopped, not dead, must not
eat it all. Reads have all of the time: they would begin anew."""
PAUSE_S_MIN: Final = 0.01
PAUSE_S_MAX: Final = 0.2
RETIRE_S_MAX: Final = 30.0
"""What is under way on a connection that was left may take so long."""
SILENT_S: Final = 0.4
"""A group that leaves what it answers soon without an answer for so long is silent: longer than `PATIENCE_S`."""
_NOT_SENT: Final = re.compile("failed to connect to all addresses.*Connection refused", re.DOTALL)
"""What gRPC says of a call that it had nowhere to send to."""
_OLD_EPOCH: Final = re.compile(r"placement epoch \d+ is old")
"""What groups of all releases say once accounts have moved; while they are only about to, that may be given up."""
LAST_S_MIN: Final = 0.01
"""With less time left than this, one more attempt would only make the outcome unknown."""
ELSEWHERE: Final = frozenset({Reason.NOT_LEADER, Reason.NOT_READY, Reason.STOPPING})
"""Certainly not logged there; another replica, or the same one a little later, may serve it."""


class Answer(NamedTuple):
    """What a group's leader answered."""

    data: bytes
    follows_lost: bool
    """Whether an attempt before it may be logged, whatever this answer says of its items."""


class GroupClient:
    """Calls to one group. Addresses are host:port of its replicas' gRPC ports, at least one.

    What may go by link does so where there is one, else by gRPC.
    """

    cluster_id = ""
    """Whose replicas these are, where that is known: then nobody else is asked anything."""
    _due, _served_s = 0, 0.0
    """Answers that are due (`answers_soon`); when one came last, or the first of them was asked for."""

    def __init__(
        self,
        group: int,
        addresses: Sequence[str],
        links: Links | None = None,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        """Open one channel to each replica, in plain text without credentials; nothing is sent yet."""
        self.group, self.silence = group, Silence(group, lambda least_s: self.patience_s(self._leader, least_s))
        self._calls = Lateness()
        """Of the leader with calls, for which it may have to wait itself;"""
        self._round_trips = defaultdict[str, Lateness](Lateness)
        """by address, of a replica with what it answers at once."""
        self._measuring = dict[str, asyncio.Task[None]]()
        self._links = links
        self.addresses = tuple(addresses)
        self._channels = {one: open_channel(one, credentials) for one in self.addresses}
        self._retiring: set[asyncio.Task[None]] = set()
        self._leader = self.addresses[0]
        self._watch = LeaderWatch(self._ask_who_leads, self.addresses, self._follow)
        self._others: set[str] = set()
        """Addresses at which somebody of another cluster has answered."""
        self._served: dict[str, ServedAt] = {}
        """By replica, where it serves."""
        self._credentials = credentials
        self._asking: asyncio.Task[None] | None = None

    def reconnect(self, credentials: grpc.ChannelCredentials) -> None:
        """Connect anew, with other credentials; what is under way may end by the old connections."""
        self._credentials = credentials
        before, self._channels = self._channels, {one: open_channel(one, credentials) for one in self.addresses}
        for channel in before.values():
            retiring = asyncio.get_running_loop().create_task(channel.close(RETIRE_S_MAX))
            self._retiring.add(retiring)
            retiring.add_done_callback(self._retiring.discard)

    async def close(self) -> None:
        """Close every channel."""
        self._watch.close()
        if self._asking is not None:
            self._asking.cancel()
        for task in (*self._retiring, *self._measuring.values()):
            task.cancel()
        if self._links is not None:
            await self._links.close()
        await asyncio.gather(*(channel.close() for channel in self._channels.values()))

    def know(self, replica: str, served: ServedAt) -> None:
        """Go by where a replica serves: as cluster.yml has it, then as it says itself."""
        before, self._served[replica] = self._served.get(replica), served
        if self._links is not None:
            self._links.know(served.api, served.link)
        if served.api in self.addresses:
            return
        left = None if before is None else before.api
        others = [one for one in self.addresses if one != left]
        others.insert(self.addresses.index(left) if left in self.addresses else len(others), served.api)
        self.addresses = tuple(others)
        self._watch.addresses = self.addresses
        if self._leader == left:
            self._leader = served.api

    @property
    def callers(self) -> list[str]:
        """Where replicas take callers' posts while they lead."""
        return [one.callers for one in self._served.values() if one.callers]

    @property
    def is_silent(self) -> bool:
        """Whether answers are due, and none came for some time."""
        return self._due > 0 and time.monotonic() - self._served_s >= SILENT_S

    @contextmanager
    def answers_soon(self) -> Iterator[None]:
        """Wrap what a group that is well answers soon, whatever it may have to wait for from others."""
        if not self._due:
            self._served_s = time.monotonic()
        self._due += 1
        try:
            yield
            self._served_s = time.monotonic()
        finally:
            self._due -= 1

    async def call(self, method: str, request: bytes, deadline_s: float, metadata: Metadata = ()) -> bytes:
        """As `ask`; return the answer's bytes alone."""
        return (await self.ask(method, request, deadline_s, metadata)).data

    async def ask(self, method: str, request: bytes, deadline_s: float, metadata: Metadata = ()) -> Answer:
        """Send to the leader and return its answer; `deadline_s` is on the monotonic clock.

        Raises `CallFailed`: with the fault of the group where it is final, else when the deadline is near, saying
        whether anything may have been logged.
        """
        pause_s, unknown, least_s, began_s = PAUSE_S_MIN, False, 0.0, time.monotonic()
        is_read = only_reads(method)
        attempt_s = math.inf if is_read else self._calls.patience_s(ATTEMPT_S_MAX, math.inf)
        late: Fault | None = None
        while True:
            is_sent, sent_s = True, time.monotonic()
            left_s = deadline_s - sent_s
            if left_s <= least_s and late is not None:
                raise CallFailed(self._too_late(faults.after_unknown(late) if unknown else late, began_s))
            if left_s <= least_s:
                self.silence.unanswered(began_s)
                raise CallFailed(self._out_of_time(unknown)._replace(group=self.group))
            timeout_s = min(left_s, attempt_s)
            asked = self._leader
            try:
                answer = await self._watch.answer_of(asked, self._send(asked, method, request, timeout_s, metadata))
                self._calls.answered(time.monotonic() - sent_s)
                if self.silence.is_suspected:
                    self.silence.answered()
                return Answer(answer, unknown)
            except grpc.aio.AioRpcError as error:
                fault = faults.fault_of_error(error)
                is_sent = _NOT_SENT.match(error.details() or "") is None
            except LinkFailed as failed:
                fault = failed.fault
            except TimeoutError:  # it is silent, and another one leads
                unknown = True
                continue
            self._calls.missed(time.monotonic() - sent_s)  # who asks again has more time, too
            attempt_s = self._calls.patience_s(attempt_s, math.inf)
            if unknown and fault is not None:
                fault = _after_lost_attempt(fault, is_read=is_read)
            if fault is not None and fault.reason == Reason.DEADLINE_PASSED:
                if timeout_s == left_s or time.monotonic() - sent_s < timeout_s / 2:
                    raise CallFailed(self._too_late(fault, began_s))
                late = fault  # only the attempt's time is over, not the caller's
            elif fault is not None and not _worth_another_try(fault):
                self.silence.answered()
                raise CallFailed(fault)
            unknown = unknown or (is_sent if fault is None else fault.logged is Logged.UNKNOWN)
            least_s = 0.0 if unknown else LAST_S_MIN
            if not self._look_elsewhere(asked, fault):
                await asyncio.sleep(min(pause_s, max(0.0, deadline_s - time.monotonic())))
                pause_s = min(pause_s * 2, PAUSE_S_MAX)

    async def call_replica(
        self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Send once to one replica by gRPC; raises `grpc.aio.AioRpcError`."""
        send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel(address).unary_unary(method)
        answer: bytes = await send(request, timeout=timeout_s, metadata=tuple(metadata))
        return answer

    def stream(
        self, address: str, method: str, request: bytes, metadata: Metadata = ()
    ) -> "grpc.aio.UnaryStreamCall[bytes, bytes]":
        """Ask one replica by gRPC for a stream of answers, without a deadline."""
        ask: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._channel(address).unary_stream(method)
        return ask(request, metadata=tuple(metadata))

    @property
    def leader(self) -> str:
        """The address of the replica that probably leads."""
        return self._leader

    def patience_s(self, address: str, least_s: float) -> float:
        """Return how long to wait for what a replica answers at once. least_s: if it is not known to be late."""
        return self._round_trips[address].patience_s(least_s)

    async def describe(self, address: str, timeout_s: float) -> DescribeClusterResponse:
        """Ask one replica how it sees the cluster; raises `grpc.aio.AioRpcError`, also for one of another cluster."""
        try:
            described = DescribeClusterResponse.FromString(await self._round_trip(address, timeout_s))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._missed(address, timeout_s)
            raise
        if self.cluster_id and described.cluster_id not in ("", self.cluster_id):
            self._others.add(address)
            words = f"what answers at {address} belongs to another cluster, and is left alone: compare cluster.yml"
            REFUSED.tell(words)
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), words)
        self._others.discard(address)
        for section in described.groups:
            for one in section.replicas if section.group == self.group else ():
                if one.HasField("served_at"):
                    self.know(one.replica, one.served_at)
        return described

    async def look_around(self) -> None:
        """Hear from any replica where all of them serve."""
        for address in sorted(self.addresses, key=lambda one: one != self._leader):
            with suppress(grpc.aio.AioRpcError):
                await self.describe(address, self.patience_s(address, ASK_S))
                return

    async def _round_trip(self, address: str, timeout_s: float) -> bytes:
        asked_s = time.monotonic()
        answer = await self.call_replica(address, DESCRIBE_CLUSTER, b"", timeout_s)
        self._round_trips[address].answered(time.monotonic() - asked_s)
        return answer

    def _missed(self, address: str, waited_s: float) -> None:
        """Find out whether a replica is late or gone, by one question that has all the time. Until that is answered it
        is gone, and holds nobody up."""
        if waited_s >= self.patience_s(address, 0.0):
            self._round_trips.pop(address)
        if address not in self._measuring or self._measuring[address].done():
            self._measuring[address] = asyncio.get_running_loop().create_task(self._measure(address))

    async def _measure(self, address: str) -> None:
        with suppress(grpc.aio.AioRpcError):
            for _ in range(2):  # the first may have waited for a connection, or for the end of a standstill
                await self._round_trip(address, PATIENCE_S_MAX)

    def _channel(self, address: str) -> grpc.aio.Channel:
        """Return the channel to an address. That of one where no replica is any more stays, as some may still wait."""
        if address not in self._channels:
            self._channels[address] = open_channel(address, self._credentials)
        return self._channels[address]

    def _send(
        self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
    ) -> Coroutine[None, None, bytes]:
        link = None if self._links is None else self._links.ready(address, method)
        if link is not None:
            return link.call(method, request, timeout_s, metadata)
        return self._by_grpc(address, method, request, timeout_s, metadata)

    async def _by_grpc(self, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata) -> bytes:
        if address in self._others:
            await self._meet(address, timeout_s)
        try:
            return await self.call_replica(address, method, request, timeout_s, metadata)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            raise LinkFailed(None) from None  # gRPC says so where the channel was closed here, for a new certificate

    async def _meet(self, address: str, timeout_s: float) -> None:
        """Return once no other cluster answers at an address any more, which would take posts for its own callers';
        raises `LinkFailed`: nothing was sent."""
        try:
            await self.describe(address, min(timeout_s, self.patience_s(address, ASK_S)))
        except grpc.aio.AioRpcError as error:
            words = f"another cluster has the address {address} of a replica: compare cluster.yml"
            raise LinkFailed(faults.unavailable(Reason.NOT_READY, words)) from error

    async def _ask_who_leads(self, address: str) -> LeaderClaim | None:
        try:
            return claim_in(await self.describe(address, self.patience_s(address, ASK_S)), self.group, address)
        except grpc.aio.AioRpcError:
            return None

    def _follow(self, leader: str) -> None:
        self._leader = leader

    def heed(self, fault: Fault) -> None:
        """Take in why items of an answer have no outcome: the replica that was asked may not lead."""
        if fault.leader in self.addresses:
            self._leader = fault.leader
        elif fault.reason in ELSEWHERE:
            self._find(fault.leader)
            self._leader = self.behind(self._leader)

    def behind(self, address: str) -> str:
        """Return the next address: whom to ask where that one does not serve."""
        at = self.addresses.index(address) if address in self.addresses else -1
        return self.addresses[(at + 1) % len(self.addresses)]

    def _look_elsewhere(self, asked: str, fault: Fault | None) -> bool:
        """Choose whom to ask next; True if the group named a leader other than the replica that was asked just now."""
        if fault is not None and fault.leader in self.addresses and fault.leader != asked:
            self._leader = fault.leader
            return True
        self._find("" if fault is None else fault.leader)
        if self._leader == asked and (fault is None or fault.reason in ELSEWHERE):
            self._leader = self.behind(asked)
        return False

    def _find(self, leader: str) -> None:
        """Look around if a replica leads that was not known to be where it is."""
        if leader and leader not in self.addresses and (self._asking is None or self._asking.done()):
            self._asking = asyncio.get_running_loop().create_task(self.look_around())

    def _too_late(self, fault: Fault, began_s: float) -> Fault:
        """Return what to tell of a deadline that passed in the group."""
        message = f"group {self.group}: {fault.message}"
        if fault.group is not None:  # it says that it waits for another one
            self.silence.answered()
            return fault._replace(message=message)
        self.silence.unanswered(began_s)
        return fault._replace(message=message, group=self.group)

    def _out_of_time(self, unknown: bool) -> Fault:
        if unknown:
            return faults.fate_unknown(
                f"group {self.group} did not answer within the deadline; ask again with the same ids"
            )
        return faults.unavailable(
            Reason.GROUP_UNREACHABLE, f"group {self.group} has no leader that can be reached; try again shortly"
        )


def client_of(
    config: ClusterConfig,
    section: GroupConfig,
    security: Security | None = None,
    make: Callable[..., GroupClient] | None = None,
) -> GroupClient:
    """Return a client of a group, by the links and API addresses that the cluster's file gives; `security` is that of
    the node or router that will use it; `make`, what makes it instead of `GroupClient`."""
    make = make or GroupClient
    addresses = [replica.grpc for replica in section.replicas]
    greets_with = greeting(config.cluster_id, section.group)
    if security is None:
        client = make(section.group, addresses, Links(greets_with, {}))
    else:
        links = Links(greets_with, {}, security.dialling)
        client = make(section.group, addresses, links, security.channel_credentials)
        security.on_renewal.append(client.reconnect)
    client.cluster_id = config.cluster_id
    for one in section.replicas:
        client.know(one.id, ServedAt(api=one.grpc, link=one.link or "", callers=one.callers or ""))
    return client


def _after_lost_attempt(fault: Fault, *, is_read: bool) -> Fault:
    """Return what a fault means where an earlier attempt may be logged. Raises `CallFailed` for a placement that is
    old: the same request would be told so until its deadline, and its caller is placed anew when it asks again."""
    if is_read and fault.reason == Reason.PLACEMENT_STALE:
        return fault
    if fault.reason == Reason.PLACEMENT_STALE and _OLD_EPOCH.match(fault.message):
        raise CallFailed(faults.after_unknown(fault)._replace(retry_after_ms=None))
    return faults.after_unknown(fault)


def _worth_another_try(fault: Fault) -> bool:
    return fault.reason in ELSEWHERE or fault.reason == Reason.FATE_UNKNOWN


# By which placement a request came to a group, said beside it; and which requests only read.

EPOCH_KEY: Final = "postingengine-placement-epoch"
"""Metadata in which a router says by which placement it sent a post to a group, or asks several groups what it will add
up, as decimal digits; a group whose own is newer answers ABORTED, PLACEMENT_STALE."""
SPLIT_EPOCH_KEY: Final = "split-epoch"
"""Metadata that marks a post with rows that the directory of split accounts placed: its newest epoch, decimal digits.
The group answers items whose bucket it lacks with FAILED_PRECONDITION, BUCKET_MISSING, before anything is logged."""
MOMENT_KEY: Final = "postingengine-moment"
"""Metadata in which a router asks several groups for balances as of one moment: nanoseconds UTC, decimal digits."""
_READING: Final = ("Audit", "Get", "List", "Read", "Report", "Sum")


def only_reads(method: str) -> bool:
    """Whether an rpc changes nothing: those that do not are named so."""
    return method.rpartition("/")[2].startswith(_READING)


def by_epoch(epoch: int) -> Metadata:
    """Return the metadata of what goes by an epoch of the placement."""
    return ((EPOCH_KEY, str(epoch)),)
