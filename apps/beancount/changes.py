"""Works out what a Beancount import must post and reverse, by comparing the file with the transactions that earlier
imports posted.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

from apps.beancount.catalogue import ImportCatalogue, find_connected_accounts
from apps.beancount.connection import read_account_answers
from apps.beancount.decompose import ROUNDING, TRADING, AccountKey
from apps.beancount.plan import ImportPlan, PlannedTransfer, hash_values, make_plan, plan_account
from apps.beancount.previous_imports import ImportedLegs, PreviousImports, build_reversal_chain
from apps.beancount.source import BeancountFile
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.sending.balancer import Endpoints

BOOK_MISMATCH_ADVICE: Final = (
    "pass --book NAME if this is a different set of books, --gone reverse if you deleted those transactions, or "
    "--gone keep if the books are spread over several files"
)


class RemovalPolicy(Enum):
    """The action for previously imported transactions that the file no longer contains."""

    REVERSE = "reverse"
    KEEP = "keep"


class BookOptions(NamedTuple):
    """The user's options for a Beancount import, including the book name, which keeps separate Beancount ledgers apart
    in one cluster.
    """

    name: str = ""
    removal_policy: RemovalPolicy | None = None
    """What to do with previously imported transactions that the file no longer contains.

    With None, they are reversed if the file is recognizably the one imported before.
    """
    late: bool = False
    """Whether to post into closed business days."""


class ImportChanges(NamedTuple):
    """The postings and reversals that an import is about to make."""

    plan: ImportPlan
    new_count: int
    """The number of transactions that are not in the cluster yet."""
    reversals: tuple[tuple[PlannedTransfer, ...], ...]
    kept: tuple[ImportedLegs, ...]
    """Previously imported transactions that the file does not contain and that are kept."""
    disconnected_count: int
    """The number of transactions that were imported from this path before, but share no accounts with the current file,
    even indirectly.

    They are not reversed, because they may belong to another Beancount ledger.
    """
    start_accounts: tuple[bytes, ...]
    """The accounts to record as starting points, from which a later import finds this file's transactions."""


class ImportComparison:
    """Compares a Beancount file with the transactions that are already in the cluster."""

    def __init__(self, endpoints: Endpoints, path: Path, book: BookOptions, ledgers: Mapping[str, int]) -> None:
        """Prepare the comparison. `ledgers` maps the code of each ledger in the cluster to its number."""
        self._endpoints, self._path, self._book, self._ledgers = endpoints, path, book, ledgers
        self.catalogue = ImportCatalogue(endpoints, book.name, path, min(ledgers.values()))

    async def compute_changes(
        self, source: BeancountFile, scales: Mapping[str, int], plan: ImportPlan
    ) -> ImportChanges:
        """Return the postings and reversals that bring the cluster in line with the Beancount file.

        `plan` holds the accounts and transfers that the file would need if nothing had been imported yet. Raise
        `EngineStopped` if the file seems to be a different Beancount ledger from the one imported before.
        """
        exchanges = {AccountKey(account_name, code) for account_name in (TRADING, ROUNDING) for code in self._ledgers}
        shared_accounts = {plan_account(key, self._book.name).id for key in exchanges}
        previous = PreviousImports(self._endpoints, shared_accounts)
        spent_references = set[bytes]()
        while newly_spent := await previous.find_spent_references(
            {chain[0].reference for chain in plan.chains} - spent_references
        ):
            spent_references |= newly_spent
            plan = make_plan(source, scales, self._book.name, spent_references)
        is_late = self._book.late
        plan = plan._replace(
            chains=tuple(
                previous.align_with_posted(planned_chain[0].reference, planned_chain, late=is_late)
                for planned_chain in plan.chains
            )
        )
        opened_keys = (
            AccountKey(directive.account, code) for directive in source.opened_accounts for code in self._ledgers
        )
        seeds = {planned_account.id for planned_account in plan.accounts} | {
            plan_account(key, self._book.name).id for key in opened_keys
        }
        reachable_imports = await previous.explore(await self._filter_existing(sorted(seeds)))
        catalogued_imports = await previous.explore(await self.catalogue.load_start_accounts())
        planned_references = {chain[0].reference for chain in plan.chains}
        live_transactions = reachable_imports.live | (
            catalogued_imports.live if self._book.removal_policy == RemovalPolicy.REVERSE else {}
        )
        removed_transactions = {
            reference: legs for reference, legs in live_transactions.items() if reference not in planned_references
        }
        if removed_transactions and self._book.removal_policy is None:
            await self._require_same_book(live_transactions, removed_transactions)
        used_accounts = (
            {account for transfer in chain for account in (transfer.debit, transfer.credit)} - shared_accounts
            for chain in plan.chains
        )
        transactions_to_reverse = {} if self._book.removal_policy == RemovalPolicy.KEEP else removed_transactions
        return ImportChanges(
            plan,
            new_count=len(planned_references - live_transactions.keys()),
            reversals=await self._plan_reversals(previous, transactions_to_reverse),
            kept=tuple(
                legs for reference, legs in removed_transactions.items() if reference not in transactions_to_reverse
            ),
            disconnected_count=len(catalogued_imports.live.keys() - live_transactions.keys() - planned_references),
            start_accounts=tuple(
                min(accounts)
                for accounts in find_connected_accounts(used_accounts)
                if not accounts & catalogued_imports.accounts
            ),
        )

    async def _require_same_book(
        self, live: Mapping[bytes, ImportedLegs], removed_legs: Mapping[bytes, ImportedLegs]
    ) -> None:
        """Raise `EngineStopped` if the file may be a different Beancount ledger from the one imported before.

        Importing the wrong ledger would reverse every earlier transaction that the file does not contain. The file is
        refused if the ledger was imported from several files. A file at a new path is also refused if it is missing the
        earliest imported transactions, or more than half of all imported transactions.
        """
        from_here, from_several = await self.catalogue.load_origins()
        first_ns = min(legs[0].effective_at_ns for legs in live.values())
        has_earliest = any(
            legs[0].effective_at_ns == first_ns for reference, legs in live.items() if reference not in removed_legs
        )
        if from_several or not (from_here or (has_earliest and 2 * len(removed_legs) <= len(live))):
            message = (
                f"{self._path} is missing {len(removed_legs)} of the {len(live)} transactions that were imported to "
                "its accounts"
            )
            raise EngineStopped(ExitCode.USAGE, f"{message}: {BOOK_MISMATCH_ADVICE}")

    async def _plan_reversals(
        self, previous: PreviousImports, removed_legs: Mapping[bytes, ImportedLegs]
    ) -> tuple[tuple[PlannedTransfer, ...], ...]:
        """Plan the transfers that reverse the transactions removed from the file, using ids that have not been refused
        before.
        """
        commodities = {ledger_number: code for code, ledger_number in self._ledgers.items()}
        parents = {reference: hash_values("reversal", reference.hex(), 0) for reference in removed_legs}
        attempt = 0
        while refused_parents := await previous.find_spent_references(set(parents.values())):
            attempt += 1
            to_retry = (reference for reference, parent in parents.items() if parent in refused_parents)
            parents |= {reference: hash_values("reversal", reference.hex(), attempt) for reference in to_retry}
        chains = (
            (parents[original], build_reversal_chain(original, legs, parents[original], commodities))
            for original, legs in removed_legs.items()
        )
        return tuple(previous.align_with_posted(parent, chain, late=self._book.late) for parent, chain in chains)

    async def _filter_existing(self, accounts: Sequence[bytes]) -> set[bytes]:
        """Return the ids of those accounts that exist."""
        existing_ids = set[bytes]()
        for batch in batched(accounts, BATCH_TRANSFERS_MAX, strict=False):
            answers = await read_account_answers(self._endpoints, batch)
            existing_ids |= {answer.state.account.id for answer in answers if answer.HasField("state")}
        return existing_ids
