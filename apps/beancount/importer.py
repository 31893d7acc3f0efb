"""The whole import: check the ledgers, see what earlier ones left, post, reverse, check the balances, report."""

from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import grpc

from apps.beancount.assertions import EXACT, Failed, Kept, Reader, compare
from apps.beancount.catalogue import ask, until_settled
from apps.beancount.changes import Book, Changes, Comparison
from apps.beancount.plan import Plan, PlannedAccount, make_plan, needed_scales
from apps.beancount.posting import Pace, Poster, Progress
from apps.beancount.source import Balances, Place, Source
from apps.common.connection import LedgerInfo, name_of
from apps.common.values import decimal_places
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.account_pb2 import Account
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub


class Report(NamedTuple):
    """What an import did; `posting-engine import --json` prints it."""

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
    """Transfers that the file no longer has."""
    held_back: int
    """New transactions that were not posted, since others were not reversed that they may replace."""
    unknown_then_asked_again: int
    assertions: int
    assertions_failed: list[Failed]
    balances: int
    balances_differing: list[str]

    def require_clean(self) -> None:
        """Raise `EngineStopped` where a transfer was refused or an assertion does not hold."""
        if self.refused:
            transfer, outcome = self.refusals[0]
            words = f"{self.refused} transfers were refused, the first is {transfer}: {outcome}"
            if outcome == name_of(Outcome, Outcome.OUTCOME_DAY_CLOSED):
                words += "; --late posts them all the same"
            if self.held_back:
                words += f"; new transactions that may replace these were not posted: {self.held_back}"
            raise EngineStopped(ExitCode.REFUSED, words)
        if self.assertions_failed:
            one = self.assertions_failed[0]
            place = Place(line=one.line, file=one.file).place
            words = f"{place}: {one.account} has {one.found} {one.commodity}, not {one.expected}, on {one.date}"
            more = f", and {len(self.assertions_failed) - 1} other assertions fail" * (len(self.assertions_failed) > 1)
            raise EngineStopped(ExitCode.CHECK_FAILED, words + more)
        if self.balances_differing:
            differing = len(self.balances_differing)
            words = f"{differing} balances are not what Beancount computes: {self.balances_differing[0]}"
            raise EngineStopped(ExitCode.CHECK_FAILED, f"{words}; was something else posted to that account?")


class Import:
    """One import through one connection; `plan` is made once the cluster's ledgers are known."""

    def __init__(
        self,
        source: Source,
        path: Path,
        channel: grpc.aio.Channel,
        ledgers: Sequence[LedgerInfo],
        book: Book = Book(),  # noqa: B008
    ) -> None:
        """Plan the import; raises `EngineStopped` where the cluster's ledgers cannot hold it."""
        self.source = source
        self._path = path
        self._channel = channel
        self._scales = {code: one.scale for code, one in matching_ledgers(source, ledgers).items()}
        self._numbers = {one.code: one.number for one in ledgers}
        self.plan: Plan = make_plan(source, self._scales, book.name)
        self.reader = Reader(channel, self.plan.accounts, self._scales)
        self._comparison = Comparison(channel, path, book, self._numbers)

    async def prepare(self) -> Changes:
        """See what is in the cluster already; raises `EngineStopped` where the file seems to be of other books."""
        return await self._comparison.changes(self.source, self._scales, self.plan)

    async def run(self, changes: Changes, pace: Pace, progress: Progress) -> Report:
        """Do it all; raises `EngineStopped` where the cluster does not answer. Look at the report for refusals."""
        plan = changes.plan
        await self._comparison.catalogue.add_origin(several=bool(changes.kept))
        created = await self._create_accounts(plan.accounts, self._numbers)
        await self._comparison.catalogue.add_starts(changes.starts)
        back = await Poster(self._channel, self._numbers, pace, lambda _: None).post(changes.reversals)
        chains = () if back.refused else plan.chains
        tally = await Poster(self._channel, self._numbers, pace, progress).post(chains)
        await until_settled(self._channel)
        found = await self.reader.balances()
        return Report(
            file=str(self._path),
            transactions=plan.transactions,
            empty_transactions=plan.empty_transactions,
            zero_postings_skipped=plan.zero_postings,
            accounts=len(plan.accounts),
            accounts_created=created,
            transfers=sum(map(len, plan.chains)),
            posted=tally.posted,
            replayed=tally.replayed,
            refused=back.refused + tally.refused,
            refusals=back.refusals + tally.refusals,
            reversed=back.posted + back.replayed,
            held_back=changes.new if back.refused else 0,
            unknown_then_asked_again=tally.unknown,
            assertions=len(self.source.assertions),
            assertions_failed=await self.reader.failed(self.source.assertions, Kept(changes.kept)),
            balances=len(found),
            balances_differing=compare(found, self._expected(changes)),
        )

    def _expected(self, changes: Changes) -> Balances:
        """Return what the accounts of the file are to hold: what Beancount says, and what was kept."""
        expected = dict(self.source.balances)
        keys = {one.id: one.key for one in changes.plan.accounts}
        for leg in (leg for legs in changes.kept for leg in legs):
            for account, units in ((leg.debit, leg.left), (leg.credit, -leg.left)):
                if account in keys:
                    more = EXACT.scaleb(Decimal(units), -self._scales[keys[account].commodity])
                    expected[keys[account]] = EXACT.add(expected.get(keys[account], Decimal(0)), more)
        return expected

    async def _create_accounts(self, accounts: Sequence[PlannedAccount], numbers: Mapping[str, int]) -> int:
        """Create the accounts that are not there yet; return how many are new."""
        stub, new = PostingServiceStub(self._channel), 0
        for first in range(0, len(accounts), BATCH_TRANSFERS_MAX):
            asked = accounts[first : first + BATCH_TRANSFERS_MAX]
            messages = [
                Account(id=one.id, ledger=numbers[one.key.commodity], code=one.code, name=one.key.name) for one in asked
            ]
            answer = await ask(stub.CreateAccounts, CreateAccountsRequest(accounts=messages), lambda made: made.results)
            for account, result in zip(asked, answer.results, strict=True):
                if result.outcome != Outcome.OUTCOME_ACCOUNT_CREATED:
                    words = f"account {account.key.name} was not created: {Outcome.Name(result.outcome)}"
                    raise EngineStopped(ExitCode.REFUSED, words)
                new += not result.replayed
        return new


def missing_scales(source: Source, ledgers: Sequence[LedgerInfo]) -> dict[str, int]:
    """Return the commodities of the file that have no ledger, with the decimal places that each needs."""
    codes = {one.code for one in ledgers}
    return {code: scale for code, scale in needed_scales(source).items() if code not in codes}


def matching_ledgers(source: Source, ledgers: Sequence[LedgerInfo]) -> dict[str, LedgerInfo]:
    """Return the ledger of each commodity; raises `EngineStopped` where one is missing or too coarse."""
    by_code = {one.code: one for one in ledgers}
    needed = needed_scales(source)
    for transaction in source.transactions:
        for number, commodity in ((one.number, one.commodity) for one in transaction.postings):
            ledger = by_code.get(commodity)
            if ledger is None:
                missing = " ".join(f"{code}:{scale}" for code, scale in missing_scales(source, ledgers).items())
                words = f"{transaction.place}: the cluster has no ledger for {commodity}"
                remedy = f"`posting-engine ledgers add {missing}` adds what lacks, or --add-ledgers here"
                raise EngineStopped(ExitCode.USAGE, f"{words}: {remedy}; decimal places are for ever")
            if decimal_places(number) > ledger.scale:
                words = f"{transaction.place}: {number} {commodity} is finer than its ledger, which has {ledger.scale}"
                raise EngineStopped(ExitCode.USAGE, f"{words} decimal places: import into a cluster with a finer one")
    return {code: by_code[code] for code in needed}
