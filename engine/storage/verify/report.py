"""The result of verifying a data folder, and the errors that verification raises."""

from typing import NamedTuple

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.journal.journal import JournalHead
from engine.storage.sums.audit import TransitBalance, TrialBalance


class AuditedHead(NamedTuple):
    """A log index and state hash that an auditor recorded earlier. The journal must still contain them."""

    log_index: int
    hash: bytes


class VerificationReport(NamedTuple):
    """The summary of a data folder that passed verification. A failed verification raises an error instead."""

    head: JournalHead
    blocks: int
    accounts: int
    open_reservations: int
    open_chains: int
    """The number of prepared cross-group transactions that are waiting for their coordinator's decision."""
    transits: tuple[TransitBalance, ...]
    """The money in transit, by other group and ledger. Compare it with the other group's report."""
    ledgers: tuple[TrialBalance, ...]
    outcomes_judged: bool
    """Whether the reference model checked every outcome."""
    checkpoint_position: int
    id_runs_position: int
    views_position: int | None
    """The journal position that the statement and search indexes cover, or None if the folder has none."""
    own_log_index: int
    """The last applied index of the group's own Raft log.

    It can differ from the journal's last log index, because a resharded group's journal starts with another group's.
    """
    elapsed_s: float

    def format_summary(self) -> str:
        """Format the summary as one line of output."""
        check_summary = describe_outcome_check(self.outcomes_judged)
        return (
            f"verified {self.head.next_position} journal rows in {self.blocks} blocks up to log index "
            f"{self.head.log_index}: {check_summary}; {self.accounts} accounts in {len(self.ledgers)} ledgers balance, "
            f"{self.open_reservations} open reservations and {self.open_chains} open cross-group transactions "
            f"explain the reserved amounts; head hash {self.head.hash.hex()}"
        )


def describe_outcome_check(outcomes_judged: bool) -> str:
    """Return the clause of a summary that says whether the reference model has checked the outcomes."""
    return "all outcomes checked against the rules" if outcomes_judged else "replayed (outcomes not checked)"


def build_mismatch_error(problem: str) -> EngineStopped:
    """Build the `CHECK_FAILED` error for data that is intact but contradicts the rules or the journal."""
    return EngineStopped(
        ExitCode.CHECK_FAILED, f"{problem}: keep this folder for investigation, and replace the replica"
    )


def expect(condition: bool, problem: str) -> None:
    """Raise `EngineStopped(CHECK_FAILED)` describing `problem`, unless `condition` holds."""
    if not condition:
        raise build_mismatch_error(problem)
