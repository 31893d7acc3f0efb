"""What a call says of its sender beside the request: for whom it asks, and by which placement it came here."""

import asyncio
from functools import lru_cache
from typing import Final, NamedTuple

from engine.core.bounds import IDENTITY_BYTES_MAX
from engine.core.settings import Settings
from engine.rpc.faults import CallFailed, stale_placement
from engine.rpc.group_client import EPOCH_KEY, MOMENT_KEY, SPLIT_EPOCH_KEY, only_reads
from engine.rpc.server import Context, Unary, Wrap
from engine.rpc.tcp_transport.frames import Metadata
from engine.service.replica import Replica

IDENTITY_KEY: Final = "postingengine-caller"
"""Metadata in which a router says for whom it asks."""
AT_LEADER: Final = (("at-leader", "yes"),)
"""Metadata of callers who post to a leader because it has all accounts: they are sent away once it has not."""
SENDERS_KEPT: Final = 256
"""A router says the same beside each request of a caller; of so many it is not read again."""


class Sender(NamedTuple):
    """What a router sends beside a request; empty for callers that use no router."""

    identity: str
    """For whom it asks."""
    epoch: int | None
    """By which epoch of the placement it sent the request here."""
    uses_directory: bool
    """Whether its directory of split accounts sent transfers here, not their hash alone."""
    is_at_leader: bool
    """See `AT_LEADER`."""
    moment_ns: int
    """As of when it asks all groups for balances; 0: as they are."""


def sender_of(context: Context) -> Sender:
    """Return what a call says beside its request."""
    return _read(tuple(context.invocation_metadata() or ()))


def identity_of(context: Context) -> str:
    """Return the caller: whom the router names, else the address that the call came from."""
    return sender_of(context).identity or address_of(context)


def address_of(context: Context) -> str:
    """Return the address that a call came from, as far as a log record has room for it."""
    return context.peer()[:IDENTITY_BYTES_MAX]


def as_identity(text: str) -> str:
    """Return a text as far as a log record has room for it."""
    return text.encode()[:IDENTITY_BYTES_MAX].decode(errors="ignore")


def require_placement(sender: Sender, replica: Replica) -> None:
    """Raise `CallFailed` if a router says that it placed this request by an older epoch than the group's own."""
    if sender.epoch is not None:
        require_epoch(sender.epoch, replica)


def placed_by(sender: Sender, replica: Replica) -> int | None:
    """Return the epoch of the placement by which a batch was sent here, None if by none; raises `CallFailed`
    (PLACEMENT_STALE) if that is an old one."""
    if not sender.is_at_leader:
        require_placement(sender, replica)
        return sender.epoch
    settings = replica.settings()
    if not owns_all(settings, replica.place.group):
        raise CallFailed(stale_placement("this group has only some of the accounts: post through a router"))
    return settings.placement_epoch


def owns_all(settings: Settings, group: int) -> bool:
    """Whether a group has every account of the cluster."""
    return all(one.group == group for one in settings.slots)


def require_epoch(epoch: int, replica: Replica) -> None:
    """Raise `CallFailed` (ABORTED, PLACEMENT_STALE) if an epoch is older than the group's own."""
    own = replica.settings().placement_epoch
    if epoch < own:
        message = f"placement epoch {epoch} is old, {own} holds; refresh the placement, then send again"
        raise CallFailed(stale_placement(message))


@lru_cache(SENDERS_KEPT)
def _read(metadata: Metadata) -> Sender:
    headers: dict[str, str] = {}
    for key, value in metadata:
        if isinstance(value, str):
            headers.setdefault(key, value)
    epoch, moment = headers.get(EPOCH_KEY, ""), headers.get(MOMENT_KEY, "")
    return Sender(
        as_identity(headers.get(IDENTITY_KEY, "")),
        int(epoch) if epoch.isdecimal() else None,
        bool(headers.get(SPLIT_EPOCH_KEY)),
        AT_LEADER[0][0] in headers,
        int(moment) if moment.isdecimal() and len(moment) < len(str(1 << 64)) else 0,
    )


# Reads are answered by the placement that the asker names, if any: it adds the answers of several groups up.
#
# When accounts move, the groups learn of it one after another. Answers from before and from after would have the
# accounts that moved twice, or not at all.

HEARS_S_MAX: Final = 2.0
"""A group whose own accounts moved knows of it at once. One that has not heard of it for so long is another one, and
answers all the same."""
LOOK_S: Final = 0.01


def by_placement(replica: Replica, wrap: Wrap) -> Wrap:
    """Return a wrap that lets reads keep to a placement, beside what `wrap` does."""
    return lambda path, read: wrap(path, _by_placement(replica, read) if only_reads(path) else read)


def _by_placement(replica: Replica, read: Unary) -> Unary:
    async def call(data: bytes, context: Context) -> bytes:
        sender = sender_of(context)
        if sender.epoch is None:
            return await read(data, context)
        until_s = asyncio.get_running_loop().time() + HEARS_S_MAX
        while replica.placement_epoch < sender.epoch and asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(LOOK_S)
        while True:
            require_placement(sender, replica)
            before = replica.placement_epoch
            try:
                answer = await read(data, context)
            except CallFailed:  # that an account is not here is an answer, too
                if replica.placement_epoch == before:
                    raise
            else:
                if replica.placement_epoch == before:
                    return answer

    return call
