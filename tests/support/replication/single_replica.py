"""Builds the Raft log of a group's only replica on a real disk."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

from engine.exit_codes import EngineStopped
from engine.replication.raft.boot import ReplicaPlacement, real_environment
from engine.replication.raft.log import RaftLog
from engine.replication.transport.transport import AsyncioTransport, PeerAddress
from engine.replication.wal.segment_format import LogOwner


def build_log(folder: Path, owner: LogOwner, stop_process: Callable[[EngineStopped], None], **environment) -> RaftLog:
    """Return a log that is not started yet. `environment` overrides fields of `HostEnvironment`."""
    return RaftLog(
        ReplicaPlacement(*owner, members=(owner.replica,)),
        folder,
        AsyncioTransport(owner.replica, {owner.replica: PeerAddress("127.0.0.1", 0)}),
        SimpleNamespace(),
        stop_process=stop_process,
        machine=real_environment()._replace(**environment),
    )
