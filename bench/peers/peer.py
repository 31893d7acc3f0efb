"""The interfaces through which the comparison benchmark starts and calls each ledger system."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from bench.harness.balances import Ids
from bench.harness.usage import ProcessTreeUsage, bytes_on_disk, read_tree_usage
from engine.core.formats.records import Words

DEADLINE_S: Final = 60.0
"""Timeout for any response. Exceeding it aborts the run."""

Call: TypeAlias = Any
"""A request in the format of a system's client, built before timing starts."""
Poster: TypeAlias = Callable[[Call], Awaitable[None]]
BlockingPoster: TypeAlias = Callable[[Call], None]


class Certificates(NamedTuple):
    """Paths of the TLS files of a caller or a server."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None


class NotPosted(RuntimeError):
    """Raised when a benchmark transfer does not take effect, which invalidates the run."""


class Peer(Protocol):
    """The client adapter for one of the compared ledger systems.

    It holds addresses but no connections, because it is copied to child processes.
    """

    def prepare_call(self, words: Words) -> Call:
        """Build one request for this system's client from `n` packed transfers of the same kind, shape (n, 16).

        A single transfer uses the client's single-transfer API.
        """

    def callers(self, count: int) -> AbstractAsyncContextManager[Sequence[Poster]]:
        """Connect `count` callers on one event loop. Each raises `NotPosted` unless its whole request takes effect."""

    def blocking_caller(self) -> AbstractContextManager[BlockingPoster]:
        """Connect a blocking caller that posts one transfer at a time and raises `NotPosted` on a refusal."""

    async def create_accounts(self, ids: Ids) -> None:
        """Create accounts without limits."""

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Return posted credits minus debits per account in minor units, shape (n,)."""


@dataclass(frozen=True)
class Servers[P: Peer = Peer]:
    """The running servers of one of the compared ledger systems, with their client adapter."""

    peer: P
    pids: Mapping[str, int] = field(default_factory=dict)
    """The process id of each server by name, if the benchmark has started the servers."""
    folder: Path | None = None
    """The folder with the data of all servers, if the benchmark has started them."""

    def usage(self) -> Mapping[str, ProcessTreeUsage]:
        """Return the resource usage of each server, including its child processes."""
        return {name: read_tree_usage(pid) for name, pid in self.pids.items()}

    def data_bytes(self) -> int | None:
        """Return the disk space used by all servers, or None if it is unknown."""
        return None if self.folder is None else bytes_on_disk(self.folder)


System: TypeAlias = Callable[[Path], AbstractContextManager[Servers]]
"""Starts a ledger system's servers with their data below a folder, and stops them at the end."""
