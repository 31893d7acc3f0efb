"""The cluster that a command or application connects to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import grpc

from apps.common.cluster_file import config_of
from apps.common.cluster_reader import ReadingServer, reader_of
from apps.common.connection import Server
from apps.common.credentials import shown_to
from engine.exit_codes import ExitCode
from postingengine.certificates import Shown


class Target(NamedTuple):
    """The connection options of a command: server or cluster folder, deadline in seconds, and credentials."""

    server: str | None
    folder: Path
    deadline: float
    ca: Path | None
    cert: Path | None
    key: Path | None
    token: Path | None

    def shown(self) -> Shown | None:
        """Return the TLS credentials for the cluster, or None for a plaintext connection."""
        return shown_to(self.server, self.folder, self.ca, self.cert, self.key, self.token)

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Return the gRPC channel credentials for the cluster, or None for a plaintext connection."""
        identity = self.shown()
        return None if identity is None else identity.channel

    def connect(self, kind: type[Server] = Server) -> Server:
        """Open a connection to the server, or to a router of the folder's cluster."""
        return kind(self.server or router_of(self.folder), self.deadline, self.shown())

    @contextmanager
    def connect_to_read(self) -> Iterator[ReadingServer]:
        """Open a read-only connection that tolerates unavailable groups.

        On exit, raises `EngineStopped` if any result may have been incomplete.
        """
        address = self.server or router_of(self.folder)
        with ReadingServer(address, self.deadline, self.shown(), without_group=ExitCode.INCOMPLETE) as connection:
            reader_of(connection).wait_for_late()
            yield connection
            connection.require_whole()


def router_of(folder: Path) -> str:
    """Return the address of the first router in a folder's cluster.yml, or of the first node if it has no router."""
    config = config_of(folder)
    return config.routers[0].grpc if config.routers else config.groups[0].replicas[0].grpc
