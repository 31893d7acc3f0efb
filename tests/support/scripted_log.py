"""A replicated log whose every step the test decides: nothing commits until it says so."""

from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.core.log_record import LogRecord, decode_log_record
from engine.replication.interface import ApplyRecord, LogStatus, NotProposed, Proposed, Role, Trouble

TERM = 1


class ScriptedLog:
    """Keeps what is proposed; the test commits, loses or refuses it."""

    def __init__(self) -> None:
        self.proposed: list[tuple[int, bytes, Proposed]] = []
        """Each with its log index."""
        self.refuse: NotProposed | None = None
        self.last_index = self.proposed_index = 0

    def propose(self, record: bytes, proposed: Proposed) -> tuple[int, int]:
        if self.refuse is not None:
            raise self.refuse
        assert len(record) <= LOG_RECORD_BYTES_MAX  # a log raises, which ends the process
        self.proposed_index += 1
        self.proposed.append((self.proposed_index, record, proposed))
        return self.proposed_index, TERM

    def commit_next(self) -> tuple[int, LogRecord]:
        """Commit the oldest proposal; its log index and the record."""
        self.last_index, record, proposed = self.proposed.pop(0)
        proposed(self.last_index)
        return self.last_index, decode_log_record(record)

    def lose_next(self) -> None:
        """Tell the oldest proposal's fate as unknown."""
        _, _, proposed = self.proposed.pop(0)
        proposed(None)

    def records(self) -> list[LogRecord]:
        """What waits to be committed."""
        return [decode_log_record(record) for _, record, _ in self.proposed]

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Part of the interface that the batcher never uses."""

    async def stop(self) -> None:
        """Likewise."""

    def barrier(self, done: Proposed) -> None:
        """Likewise."""

    def truncate_below(self, log_index: int) -> None:
        """Likewise."""

    def transfer_leadership(self, *among: str) -> str:
        """Likewise."""
        return ""

    def on_role_change(self, changed: object) -> None:
        """Likewise."""

    def pause_applying(self) -> None:
        """Likewise."""

    def resume_applying(self) -> None:
        """Likewise."""

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Likewise."""

    def note_trouble(self, trouble: Trouble) -> None:
        """Likewise."""

    def staleness_s(self) -> float | None:
        """Likewise."""
        return 0.0

    def status(self) -> LogStatus:
        return LogStatus("a", Role.LEADER, "a", TERM, 1, *[self.last_index] * 4, 0, ())
