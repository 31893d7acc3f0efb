"""The exit codes of all engine processes and commands, and the exceptions that carry them."""

from enum import IntEnum


class ExitCode(IntEnum):
    """Process exit codes.

    Scripts depend on the numbers, so append new members and never renumber. Codes 0, 1 and 2 follow shell conventions.
    """

    OK = 0
    """The command succeeded, or the process stopped cleanly."""
    FAILED = 1
    """An unexpected error occurred, usually a bug. The message says where."""
    USAGE = 2
    """The command line is invalid. Run the command with `--help`."""
    CONFIG_INVALID = 64
    """cluster.yml is missing, unreadable or invalid. The message names the key to correct."""
    ADDRESS_IN_USE = 65
    """The process cannot listen on its address. Free the port, or change the address in cluster.yml."""
    CLUSTER_MISMATCH = 66
    """A data folder or server belongs to another cluster, group or replica. Check cluster.yml and --folder."""
    DATA_DAMAGED = 67
    """Stored data fails a checksum, hash or index check. Restore or replace this replica."""
    DISK_FULL = 68
    """The disk has no space left for the log or the store. Free some space and restart."""
    SYNC_FAILED = 69
    """A write or an fsync failed or stalled. The process stops instead of retrying, because the written data may be
    lost. Check the disk."""
    APPLY_FAILED = 70
    """A committed log record could not be applied.

    The process stops, because skipping the record would make replicas diverge.
    """
    HASH_DIVERGED = 71
    """This replica's state differs from its leader's state at the same log index."""
    FOLDER_IN_USE = 72
    """Another process has the data folder open. Stop that process first."""
    DATA_MISSING = 73
    """A log or snapshot that the data folder should contain is missing, for example because the disk was wiped."""
    UNREACHABLE = 74
    """No server responded within the deadline. Check the address and that the cluster is running."""
    CHECK_FAILED = 75
    """`verify`, `audit` or `reconcile` found a discrepancy."""
    REFUSED = 76
    """The server refused the request or returned a fault. The message gives the reason."""
    MAP_FULL = 77
    """The store's LMDB map is full. Raise `store_map_bytes_max` and restart."""
    INCOMPLETE = 78
    """A group did not respond. That group's part of the output is missing or stale."""
    INDEX_DAMAGED = 79
    """The idempotency index fails its checksums. Restart the replica, which rebuilds the index from the journal."""
    BALANCES_DAMAGED = 80
    """Debits differ from credits in a replica's memory. Restart the replica, which rebuilds its accounts."""


class EngineStopped(Exception):
    """An error that ends the process. `code` is the exit status, and the message says what happened and what to do."""

    def __init__(self, code: ExitCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class DerivedDataDamaged(EngineStopped):
    """Data that is derived from the journal is damaged. The next start rebuilds that data from the journal."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            ExitCode.DATA_DAMAGED, f"{problem}: start this replica, which rebuilds the damaged data from its journal"
        )
        self.what = problem


class BalancesDamaged(EngineStopped):
    """The accounts in memory break invariant I1. They are never saved, and the next start rebuilds them."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            ExitCode.BALANCES_DAMAGED,
            f"this replica's accounts do not balance ({problem}): start it again, which rebuilds them from its journal",
        )
        self.problem = problem


class JournalDamaged(EngineStopped):
    """The journal is damaged on disk.

    Only another replica or a backup can restore it, because the rest of the store is derived from the journal.
    """

    def __init__(self, message: str) -> None:
        super().__init__(ExitCode.DATA_DAMAGED, message)


def require(condition: bool, code: ExitCode, message: str) -> None:
    """Raise `EngineStopped(code, message)` unless `condition` is true.

    Unlike `assert`, this check also runs under `python -O`.
    """
    if not condition:
        raise EngineStopped(code, message)
