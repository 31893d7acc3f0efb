"""The cluster that a command or application connects to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import grpc

from apps.common.cluster_file import load_folder_config
from apps.common.cluster_reader import ReadOnlyServer, build_cluster_reader
from apps.common.connection import Server
from apps.common.credentials import select_credentials
from engine.exit_codes import ExitCode
from postingengine.certificates import Shown


class ClusterTarget(NamedTuple):
    """The connection options of a command: server or cluster folder, deadline in seconds, and credentials."""

    server: str | None
    folder: Path
    deadline: float
    ca: Path | None
    cert: Path | None
    key: Path | None
    token: Path | None

    def load_identity(self) -> Shown | None:
        """Return the TLS credentials for the cluster, or None for a plaintext connection."""
        return select_credentials(self.server, self.folder, self.ca, self.cert, self.key, self.token)

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Return the gRPC channel credentials for the cluster, or None for a plaintext connection."""
        identity = self.load_identity()
        return None if identity is None else identity.channel

    def connect(self, kind: type[Server] = Server) -> Server:
        """Open a connection to the server, or to a router of the folder's cluster."""
        return kind(self.server or default_server_address(self.folder), self.deadline, self.load_identity())

    @contextmanager
    def connect_to_read(self) -> Iterator[ReadOnlyServer]:
        """Open a read-only connection that tolerates unavailable groups.

        On exit, raises `EngineStopped` if any result may have been incomplete.
        """
        address = self.server or default_server_address(self.folder)
        with ReadOnlyServer(
            address, self.deadline, self.load_identity(), without_group=ExitCode.INCOMPLETE
        ) as connection:
            build_cluster_reader(connection).wait_for_slow_groups()
            yield connection
            connection.require_complete_results()


def default_server_address(folder: Path) -> str:
    """Return the address of the first router in a folder's cluster.yml, or of the first node if it has no router."""
    config = load_folder_config(folder)
    return config.routers[0].grpc if config.routers else config.groups[0].replicas[0].grpc
