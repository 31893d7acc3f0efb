"""Every replica of every group, asked about itself; the last word of each is kept, for when it falls silent."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import grpc
import msgspec

from engine.core.roles import Roles, decode_roles
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from engine.rpc.group_client import GroupClient
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ReplicaRole,
)

SILENCE_S_MAX: Final = 1.0
"""A replica that has not described itself within this is silent, unless it is known to be late. For as long again,
callers get that answer at once."""

STARTS_S_MAX: Final = 0.3
"""So long a replica is asked again where nobody listens; its connection may still be to be made anew."""
AGAIN_S: Final = 0.05


def now_s() -> float:
    """Return the running loop's time: the monotonic clock, but in tests."""
    return asyncio.get_running_loop().time()


class Heard(NamedTuple):
    """What a replica said of its cluster."""

    at_s: float
    """When, on the monotonic clock."""
    said: DescribeClusterResponse

    @property
    def age_ms(self) -> int:
        """How long ago that was."""
        return int((now_s() - self.at_s) * 1000)


class Placed(NamedTuple):
    """Which groups have accounts."""

    epoch: int
    """Of the placement that says so; 0: none is known, nor the groups."""
    groups: frozenset[int]


class Replicas:
    """Asks replicas, and remembers. One for all who ask: what one finds silent, the next need not wait for."""

    def __init__(self) -> None:
        self._heard: dict[str, Heard] = {}
        self._silent_until_s: dict[str, float] = {}

    async def ask(self, client: GroupClient, address: str, timeout_s: float) -> DescribeClusterResponse:
        """Ask one replica how it sees the cluster; raises `grpc.aio.AioRpcError`."""
        try:
            said = await client.describe(address, timeout_s)
        except grpc.aio.AioRpcError as error:
            # Who waits for less than a second has not learned that it is silent, nor who finds nobody there: a process
            # that is just starting is there a moment later.
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and timeout_s >= SILENCE_S_MAX:
                self._silent_until_s[address] = now_s() + SILENCE_S_MAX
            raise
        self._silent_until_s.pop(address, None)
        self._heard[address] = Heard(now_s(), said)
        return said

    async def _describe(self, client: GroupClient, address: str, timeout_s: float) -> DescribeClusterResponse | None:
        """Ask one replica; None if it is silent, and at once if it was so a moment ago, to who waits no longer."""
        if timeout_s <= SILENCE_S_MAX and now_s() < self._silent_until_s.get(address, 0.0):
            return None
        until_s = now_s() + min(timeout_s, STARTS_S_MAX)
        while True:
            try:
                return await self.ask(client, address, timeout_s)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE or now_s() >= until_s:
                    return None
            await asyncio.sleep(AGAIN_S)

    async def of_group(
        self, client: GroupClient, least_s: float, most_s: float = 0.0
    ) -> dict[str, DescribeClusterResponse | None]:
        """Ask all replicas of a group at once; by address, None for those that are silent. One that is late has more
        than `least_s`, where `most_s` is enough for it."""

        def within_s(address: str) -> float:
            patience_s = client.patience_s(address, least_s)
            return patience_s if patience_s <= most_s else least_s

        addresses = client.addresses  # they may be others by the time that all have answered
        found = await asyncio.gather(*(self._describe(client, address, within_s(address)) for address in addresses))
        return dict(zip(addresses, found, strict=True))

    def last(self, address: str) -> Heard | None:
        """What a replica said last; None if it never answered."""
        return self._heard.get(address)

    @property
    def placed(self) -> Placed:
        """The newest placement that any replica told of."""
        said = max((one.said for one in self._heard.values()), key=lambda one: one.placement_epoch, default=None)
        if said is None:
            return Placed(0, frozenset())
        return Placed(said.placement_epoch, frozenset(one.group for one in said.groups if one.slots))


def roles_in(said: DescribeClusterResponse) -> Roles | None:
    """Return the roles that a description has; None for those of a later release, which this one cannot read."""
    try:
        return decode_roles(said.roles)
    except msgspec.DecodeError:
        return None


def group_in(said: DescribeClusterResponse, group: int) -> GroupDescription | None:
    """Return what a description says of a group."""
    return next((one for one in said.groups if one.group == group), None)


def replica_in(said: DescribeClusterResponse, group: int, address: str) -> ReplicaDescription | None:
    """Return what a description says of the replica at an address."""
    found = group_in(said, group)
    return None if found is None else next((one for one in found.replicas if one.address == address), None)


def leads(said: DescribeClusterResponse | None, group: int, address: str) -> bool:
    """Whether the replica at an address says of itself that it leads."""
    own = None if said is None else replica_in(said, group, address)
    return own is not None and own.role == ReplicaRole.REPLICA_ROLE_LEADER


def own_words(group: int, said: Mapping[str, DescribeClusterResponse | None]) -> list[ReplicaDescription]:
    """Return what the replicas that answered, by address, say of themselves."""
    found = (replica_in(one, group, address) for address, one in said.items() if one is not None)
    return [one for one in found if one is not None]


class Electors(NamedTuple):
    """Who could elect a leader."""

    voters: tuple[str, ...]
    """By the word of who has the newest log; none where that is not known."""
    empty: tuple[str, ...]
    """Those of them that answer, and have no record, though others have: only a leader could give them any."""


def electors(own: Sequence[ReplicaDescription]) -> Electors:
    """Judge by what replicas say of themselves. One whose log is not open yet names no voters."""
    best = max((one for one in own if one.last_log_index), key=lambda one: (one.term, one.last_log_index), default=None)
    voters = () if best is None else tuple(best.voters)
    empty = {one.replica for one in own if one.voters and not one.last_log_index}
    return Electors(voters, tuple(one for one in voters if one in empty))


def without_leader(group: int, answers: Mapping[str, bool], own: Sequence[ReplicaDescription] = ()) -> Fault:
    """Say why a group cannot answer. answers: by address, whether the replica does; own: what those say."""
    voters, empty = electors(own)
    down = [one for one in voters if all(each.replica != one for each in own)]
    count, alive = len(answers), sum(answers.values())
    silent = ", ".join(address for address, answered in answers.items() if not answered)
    if not alive:
        where = ", ".join(answers)
        whom = f"its replica at {where} is" if count == 1 else f"its replicas at {where} are"
        message = f"group {group} does not answer: {whom} silent; start what is down, and end what hangs"
    elif voters and 2 * (len(down) + len(empty)) >= len(voters) and (empty or len(voters) != count):
        needed = f"of {', '.join(voters)}, which vote, {len(voters) // 2 + 1} are needed with their data"
        lacking = ", ".join((*(f"{one} is silent" for one in down), *(f"{one} has none" for one in empty)))
        mend = "start what is down; if " if down else "as "
        message = f"group {group} has no leader: {needed}, and {lacking}; {mend}too many are lost, `restore` a backup"
    elif 2 * alive <= count:
        needed = f"of its {count} replicas {alive} can be reached, and {count // 2 + 1} are needed"
        message = f"group {group} has no leader: {needed}; start what is down at {silent}"
    else:
        message = f"group {group} has no leader yet, though enough of its replicas answer; ask again shortly"
        if silent:
            message += f"; if this lasts, look at the one at {silent}, which does not"
    return faults.unavailable(Reason.GROUP_UNREACHABLE, message)
