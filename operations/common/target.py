"""The cluster that a command or application connects to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import grpc

from engine.config import ClusterConfig
from engine.exit_codes import ExitCode
from operations.common.cluster_file import load_folder_config
from operations.common.cluster_reader import ReadOnlyServer, build_cluster_reader
from operations.common.connection import Server
from operations.common.credentials import select_credentials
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

    def load_identity(self, config: ClusterConfig | None = None) -> Shown | None:
        """Return the TLS credentials for the cluster, or None for a plaintext connection."""
        return select_credentials(self.server, self.folder, self.ca, self.cert, self.key, self.token, config)

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Return the gRPC channel credentials for the cluster, or None for a plaintext connection."""
        identity = self.load_identity()
        return None if identity is None else identity.channel

    def list_routers(self) -> tuple[str, ...]:
        """Return the addresses of all routers in the folder's cluster, or none if a server is named."""
        return () if self.server else tuple(router.grpc for router in load_folder_config(self.folder).routers)

    def connect(self, kind: type[Server] = Server) -> Server:
        """Open a connection to the server, or to a router of the folder's cluster."""
        return self._open(kind, ExitCode.UNREACHABLE)

    @contextmanager
    def connect_to_read(self) -> Iterator[ReadOnlyServer]:
        """Open a read-only connection that tolerates unavailable groups.

        On exit, raises `EngineStopped` if any result may have been incomplete.
        """
        with self._open(ReadOnlyServer, ExitCode.INCOMPLETE) as connection:
            build_cluster_reader(connection).wait_for_slow_groups()
            yield connection
            connection.require_complete_results()

    def _open[ServerType: Server](self, kind: type[ServerType], without_group: ExitCode) -> ServerType:
        if self.server:
            return kind(self.server, self.deadline, self.load_identity(), without_group=without_group)
        config = load_folder_config(self.folder)
        address = config.routers[0].grpc if config.routers else config.groups[0].replicas[0].grpc
        identity = self.load_identity(config)
        return kind(address, self.deadline, identity, without_group=without_group, cluster_id=config.cluster_id)
