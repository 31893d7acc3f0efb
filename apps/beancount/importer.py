"""Runs an import: checks the ledgers, finds earlier imports, reverses and posts transactions, and verifies the
balances.
"""

from collections.abc import Mapping, Sequence
from decimal import Decimal
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from apps.beancount.assertions import EXACT_CONTEXT, BalanceReader, FailedAssertion, KeptTransactions, compare_balances
from apps.beancount.catalogue import wait_until_settled
from apps.beancount.changes import BookOptions, ImportChanges, ImportComparison
from apps.beancount.connection import create_accounts
from apps.beancount.plan import ImportPlan, PlannedAccount, compute_required_scales, make_plan
from apps.beancount.posting import ChainPoster, PostingPace, ProgressCallback
from apps.beancount.source import Balances, BeancountFile, SourceLocation
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.conflicts import CONFLICT_NAME_PREFIX, format_conflict_warning
from operations.common.connection import LedgerInfo, enum_value_name
from operations.common.values import decimal_places
from postingengine.sending.balancer import Endpoints
from postingengine.v1.account_pb2 import Account
from postingengine.v1.outcome_pb2 import Outcome


class ImportReport(NamedTuple):
    """The results of an import. `posting-engine import --json` prints these fields by name."""

    file: str
    transactions: int
    empty_transactions: int
    zero_postings_skipped: int
    accounts: int
    accounts_created: int
    transfers: int
    posted: int
    replayed: int
    refused: int
    refusals: list[tuple[str, str]]
    reversed: int
    """The number of transfers that were reversed because the file no longer contains them."""
    held_back: int
    """The number of new transactions that were not posted because a reversal was refused.

    Each of them may replace an earlier transaction that could not be reversed.
    """
    unknown_then_asked_again: int
    assertions: int
    assertions_failed: list[FailedAssertion]
    balances: int
    balances_differing: list[str]

    def require_clean(self) -> None:
        """Raise `EngineStopped` if a transfer was refused, an assertion failed or a balance differs from
        Beancount's.
        """
        if self.refused:
            transfer, outcome = self.refusals[0]
            message = f"{self.refused} transfers were refused, the first is {transfer}: {outcome}"
            if outcome == enum_value_name(Outcome, Outcome.OUTCOME_DAY_CLOSED):
                message += "; --late posts them anyway"
            if self.held_back:
                message += f"; new transactions that may replace these were not posted: {self.held_back}"
            if conflicts := [id for id, name in self.refusals if name.startswith(CONFLICT_NAME_PREFIX)]:
                message += f"; the id {conflicts[0]} was already used, and {format_conflict_warning(conflicts[0])}"
            raise EngineStopped(ExitCode.REFUSED, message)
        if self.assertions_failed:
            failure = self.assertions_failed[0]
            location = SourceLocation(line=failure.line, file=failure.file).location
            message = (
                f"{location}: a balance assertion failed: {failure.account} has {failure.found} {failure.commodity}, "
                f"not {failure.expected}, on {failure.date}"
            )
            others_note = f", and {len(self.assertions_failed) - 1} other assertions fail" * (
                len(self.assertions_failed) > 1
            )
            raise EngineStopped(ExitCode.CHECK_FAILED, message + others_note)
        if self.balances_differing:
            mismatch_count = len(self.balances_differing)
            message = f"{mismatch_count} balances are not what Beancount computes: {self.balances_differing[0]}"
            raise EngineStopped(
                ExitCode.CHECK_FAILED, f"{message}; check whether something else was posted to that account"
            )


class BeancountImport:
    """One import of a Beancount file over one connection."""

    def __init__(
        self,
        source: BeancountFile,
        path: Path,
        endpoints: Endpoints,
        ledgers: Sequence[LedgerInfo],
        book: BookOptions = BookOptions(),  # noqa: B008
    ) -> None:
        """Plan the import. Raise `EngineStopped` if the cluster's ledgers cannot hold the file's amounts."""
        self.source = source
        self._path = path
        self._endpoints = endpoints
        self._scales = {code: ledger_info.scale for code, ledger_info in resolve_ledgers(source, ledgers).items()}
        self._ledger_numbers = {ledger_info.code: ledger_info.number for ledger_info in ledgers}
        self.plan: ImportPlan = make_plan(source, self._scales, book.name)
        self.reader = BalanceReader(endpoints, self.plan.accounts, self._scales)
        self._comparison = ImportComparison(endpoints, path, book, self._ledger_numbers)

    async def prepare(self) -> ImportChanges:
        """Compare the Beancount file with the cluster, and return the changes to make.

        Raise `EngineStopped` if the file seems to be a different ledger from the one imported before.
        """
        return await self._comparison.compute_changes(self.source, self._scales, self.plan)

    async def run(self, changes: ImportChanges, pace: PostingPace, progress: ProgressCallback) -> ImportReport:
        """Post the import's reversals and new transactions, and verify the balances against Beancount's.

        Refusals appear in the report. Raise `EngineStopped` if the cluster is unavailable.
        """
        plan = changes.plan
        await self._comparison.catalogue.add_origin(several=bool(changes.kept))
        created_count = await self._create_accounts(plan.accounts, self._ledger_numbers)
        await self._comparison.catalogue.add_start_accounts(changes.start_accounts)
        reversal_tally = await ChainPoster(self._endpoints, self._ledger_numbers, pace, lambda _: None).post(
            changes.reversals
        )
        chains = () if reversal_tally.refused else plan.chains
        tally = await ChainPoster(self._endpoints, self._ledger_numbers, pace, progress).post(chains)
        await wait_until_settled(self._endpoints)
        balances = await self.reader.read_balances()
        return ImportReport(
            file=str(self._path),
            transactions=plan.transactions,
            empty_transactions=plan.empty_transactions,
            zero_postings_skipped=plan.zero_postings,
            accounts=len(plan.accounts),
            accounts_created=created_count,
            transfers=sum(map(len, plan.chains)),
            posted=tally.posted,
            replayed=tally.replayed,
            refused=reversal_tally.refused + tally.refused,
            refusals=reversal_tally.refusals + tally.refusals,
            reversed=reversal_tally.posted + reversal_tally.replayed,
            held_back=changes.new_count if reversal_tally.refused else 0,
            unknown_then_asked_again=tally.unknown,
            assertions=len(self.source.assertions),
            assertions_failed=await self.reader.check_assertions(
                self.source.assertions, KeptTransactions(changes.kept)
            ),
            balances=len(balances),
            balances_differing=compare_balances(balances, self._compute_expected_balances(changes)),
        )

    def _compute_expected_balances(self, changes: ImportChanges) -> Balances:
        """Return the balances that the file's accounts should have: Beancount's balances plus the transactions that
        stay posted from other files.
        """
        expected_balances = dict(self.source.balances)
        keys = {planned_account.id: planned_account.key for planned_account in changes.plan.accounts}
        for leg in (leg for legs in changes.kept for leg in legs):
            for account, units in ((leg.debit, leg.remaining), (leg.credit, -leg.remaining)):
                if account in keys:
                    kept_amount = EXACT_CONTEXT.scaleb(Decimal(units), -self._scales[keys[account].commodity])
                    expected_balances[keys[account]] = EXACT_CONTEXT.add(
                        expected_balances.get(keys[account], Decimal(0)), kept_amount
                    )
        return expected_balances

    async def _create_accounts(self, accounts: Sequence[PlannedAccount], numbers: Mapping[str, int]) -> int:
        """Create the accounts that do not exist yet, and return how many were created."""
        created_count = 0
        for batch in batched(accounts, BATCH_TRANSFERS_MAX, strict=False):
            messages = [
                Account(
                    id=planned_account.id,
                    ledger=numbers[planned_account.key.commodity],
                    code=planned_account.code,
                    name=planned_account.key.name,
                )
                for planned_account in batch
            ]
            for account, result in zip(batch, await create_accounts(self._endpoints, messages), strict=True):
                if result.outcome != Outcome.OUTCOME_ACCOUNT_CREATED:
                    message = (
                        f"account {account.key.name} was not created: {Outcome.Name(result.outcome)}; `posting-engine "
                        "errors` explains that outcome"
                    )
                    raise EngineStopped(ExitCode.REFUSED, message)
                created_count += not result.replayed
        return created_count


def find_missing_ledgers(source: BeancountFile, ledgers: Sequence[LedgerInfo]) -> dict[str, int]:
    """Return the file's commodities that have no ledger, with the decimal places that each needs."""
    codes = {ledger_info.code for ledger_info in ledgers}
    return {code: scale for code, scale in compute_required_scales(source).items() if code not in codes}


def resolve_ledgers(source: BeancountFile, ledgers: Sequence[LedgerInfo]) -> dict[str, LedgerInfo]:
    """Return the ledger of each commodity.

    Raise `EngineStopped` if a ledger is missing or has too few decimal places.
    """
    by_code = {ledger_info.code: ledger_info for ledger_info in ledgers}
    required_scales = compute_required_scales(source)
    for transaction in source.transactions:
        for amount, commodity in ((posting.number, posting.commodity) for posting in transaction.postings):
            ledger = by_code.get(commodity)
            if ledger is None:
                missing_ledgers = " ".join(
                    f"{code}:{scale}" for code, scale in find_missing_ledgers(source, ledgers).items()
                )
                message = f"{transaction.location}: the cluster has no ledger for {commodity}"
                remedy = (
                    f"`posting-engine ledgers add {missing_ledgers}` adds the missing ledgers, "
                    "as does --add-ledgers here"
                )
                raise EngineStopped(ExitCode.USAGE, f"{message}: {remedy}; decimal places cannot be changed later")
            if decimal_places(amount) > ledger.scale:
                message = (
                    f"{transaction.location}: {amount} {commodity} has more precision than its ledger, which has "
                    f"{ledger.scale}"
                )
                raise EngineStopped(
                    ExitCode.USAGE,
                    f"{message} decimal places: import into a cluster whose ledger has more decimal places",
                )
    return {code: by_code[code] for code in required_scales}
