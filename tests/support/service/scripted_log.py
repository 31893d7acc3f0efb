"""A fake replicated log that commits a proposal only when the test tells it to."""

from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.core.formats.log_record import LogRecord, decode_log_record
from engine.replication.interface import ApplyRecord, LogStatus, NotProposed, ProposalCallback, ReplicaHealth, Role

TERM = 1


class ScriptedLog:
    """Queues proposals, so that the test can commit, lose or refuse each one."""

    def __init__(self) -> None:
        self.proposed: list[tuple[int, bytes, ProposalCallback]] = []
        """Pending proposals, as (log index, record, callback)."""
        self.refuse: NotProposed | None = None
        self.last_index = self.proposed_index = 0

    def propose(self, record: bytes, proposed: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        if self.refuse is not None:
            raise self.refuse
        assert len(record) <= LOG_RECORD_BYTES_MAX  # A real log would raise here and end the process.
        self.proposed_index += 1
        self.proposed.append((self.proposed_index, record, proposed))
        return self.proposed_index, TERM

    def commit_next(self) -> tuple[int, LogRecord]:
        """Commit the oldest proposal, and return its log index and decoded record."""
        self.last_index, record, proposed = self.proposed.pop(0)
        proposed(self.last_index)
        return self.last_index, decode_log_record(record)

    def lose_next(self) -> None:
        """Report the outcome of the oldest proposal as unknown."""
        _, _, proposed = self.proposed.pop(0)
        proposed(None)

    def records(self) -> list[LogRecord]:
        """Return the decoded records that are waiting to be committed."""
        return [decode_log_record(record) for _, record, _ in self.proposed]

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Do nothing, because the pipeline never starts the log."""

    async def stop(self) -> None:
        """Do nothing, because the pipeline never stops the log."""

    def barrier(self, done: ProposalCallback) -> None:
        """Ignore the barrier request, which the pipeline never makes."""

    def truncate_below(self, log_index: int) -> None:
        """Ignore the truncation request, which the pipeline never makes."""

    def transfer_leadership(self, *among: str) -> str:
        """Return no successor, because the pipeline never transfers leadership."""
        return ""

    def on_role_change(self, changed: object) -> None:
        """Ignore the callback, because this log always leads."""

    def pause_applying(self) -> None:
        """Do nothing, because this log never applies records."""

    def resume_applying(self) -> None:
        """Do nothing, because this log never applies records."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Ignore the state hash, because this log has no peers to compare it with."""

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Ignore the health problem, because this log has no peers to report it to."""

    def staleness_s(self) -> float | None:
        """Return zero, because this log always leads."""
        return 0.0

    def read_peer_levels(self) -> dict[str, int]:
        return self.status().peer_levels

    def status(self) -> LogStatus:
        return LogStatus("a", Role.LEADER, "a", TERM, 1, *[self.last_index] * 4, 0, ())
