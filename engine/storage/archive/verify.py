"""Verifies an archive offline, starting from each group's first block."""

from functools import partial
from typing import NamedTuple

from engine.core.ledger_state import LedgerState
from engine.progress import ProgressDisplay, hide_progress
from engine.storage.archive.keys import require_keys
from engine.storage.archive.manifest import ArchivedGroup, read_manifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans
from engine.storage.archive.tail import extend_with_tails, read_tails
from engine.storage.erasure.used_trees import list_used_trees
from engine.storage.store import StoreRole
from engine.storage.sums.audit import trial_balances
from engine.storage.verify.replay import replay_and_check
from engine.storage.verify.report import describe_outcome_check, expect


class ArchivedGroupReport(NamedTuple):
    """The summary of one group whose archived journal passed verification."""

    group: int
    log_index: int
    rows: int
    hash: str
    accounts: int
    outcomes_judged: bool

    def format_summary(self) -> str:
        """Format the summary as one line of output."""
        check_summary = describe_outcome_check(self.outcomes_judged)
        return (
            f"group {self.group}: verified {self.rows} journal rows up to log index {self.log_index}: {check_summary}; "
            f"{self.accounts} accounts balance; head hash {self.hash}"
        )


def verify_archive(
    archive: ArchivePath, *, outcomes: bool = True, show_progress: ProgressDisplay = hide_progress
) -> list[ArchivedGroupReport]:
    """Verify an archive's committed bytes, hash chains and trial balances.

    If `outcomes` is true, the reference model must also reproduce every row. Raises `EngineStopped`, with DATA_DAMAGED
    for corruption or CHECK_FAILED for a result that breaks the rules.
    """
    manifest = read_manifest(archive)
    used_trees = set[bytes]()
    reports = [_verify_group(archive, group, outcomes, show_progress, used_trees) for group in manifest.groups]
    # Check that the tails can be decoded, because a restore applies them.
    extend_with_tails(manifest, read_tails(archive, manifest))
    require_keys(archive, manifest, used_trees)
    return reports


def _verify_group(
    archive: ArchivePath,
    archived_group: ArchivedGroup,
    outcomes: bool,
    show_progress: ProgressDisplay,
    used_trees: set[bytes],
) -> ArchivedGroupReport:
    lineage = archived_group.path or (archived_group.group,)
    role = StoreRole(lineage[0], lineage[1:])
    ledger_state = LedgerState(role.group, future_groups=role.becomes)
    read = partial(read_spans, archive, archived_group)
    for span in replay_and_check(ledger_state, role, read, archived_group.position, outcomes, show_progress):
        used_trees |= list_used_trees(span)
    for balance in trial_balances(ledger_state):
        expect(balance.is_even, f"ledger {balance.ledger} of group {archived_group.group} does not balance: {balance}")
    return ArchivedGroupReport(
        archived_group.group,
        archived_group.log_index,
        archived_group.position,
        archived_group.hash,
        ledger_state.local_account_count,
        outcomes,
    )
