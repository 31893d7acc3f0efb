"""Judging an archive offline, from the first block of each group on."""

from pathlib import Path
from typing import NamedTuple

from engine.core.ledger_state import Book
from engine.storage.archive.manifest import ArchivedGroup, read_manifest
from engine.storage.archive.reader import read_blocks
from engine.storage.archive.tail import read_tails, with_tails
from engine.storage.journal.block import decode_block
from engine.storage.state_machine import replay_block
from engine.storage.store import Role
from engine.storage.sums.audit import trial_balances
from engine.storage.verify.outcomes import Outcomes
from engine.storage.verify.report import expect


class GroupReport(NamedTuple):
    """What the archive has of one group: all of it was checked and fits."""

    group: int
    log_index: int
    rows: int
    hash: str
    accounts: int
    outcomes_judged: bool

    def sentence(self) -> str:
        """Say it in one sentence."""
        judged = "judged again by the rules" if self.outcomes_judged else "replayed (not judged again)"
        return (
            f"group {self.group}: verified {self.rows} journal rows up to log index {self.log_index}: {judged}; "
            f"{self.accounts} accounts are even; head hash {self.hash}"
        )


def verify_archive(archive: Path, *, outcomes: bool = True) -> list[GroupReport]:
    """Check every byte that counts, the chain of hashes and every sum, and with `outcomes` that the plain model gives
    every row. Raises `EngineStopped`: DATA_DAMAGED, or CHECK_FAILED for what does not follow from the rules."""
    manifest = read_manifest(archive)
    reports = [_verify(archive, group, outcomes) for group in manifest.groups]
    with_tails(manifest, read_tails(archive, manifest))  # what a restore would apply behind them
    return reports


def _verify(archive: Path, archived: ArchivedGroup, outcomes: bool) -> GroupReport:
    path = archived.path or (archived.group,)
    role = Role(path[0], path[1:])
    book, judge = Book(role.group, becomes=role.becomes), Outcomes(*role)
    for _, data in read_blocks(archive, archived):
        block = decode_block(data)
        if outcomes:
            judge.judge(block)
        replay_block(book, block)
    if outcomes:
        judge.compare(book)
    for balance in trial_balances(book):
        expect(balance.is_even, f"the book of group {archived.group} in ledger {balance.ledger} is not even: {balance}")
    return GroupReport(
        archived.group, archived.log_index, archived.position, archived.hash, book.accounts_here, outcomes
    )
