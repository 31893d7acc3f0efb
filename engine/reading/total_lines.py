"""Combines the groups' sums into the response of GetTotals."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from engine.peer.v1.peer_service_pb2 import AccountSums, SumAccountsResponse
from engine.rpc.faults import CallFailed, Reason, refused
from postingengine.common.totals import LEVEL_SEPARATOR, LEVELS_MAX, WILDCARD, AccountTotal
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse, LedgerTotal
from postingengine.v1.types_pb2 import Ledger


@dataclass(slots=True)
class _Sums:
    """The running sums of one line, in minor units."""

    accounts: int = 0
    opening: int = 0
    debits: int = 0
    credits: int = 0
    debit_balance: int = 0

    @property
    def balance(self) -> int:
        """Credits minus debits at the end of the period."""
        return self.opening + self.credits - self.debits

    def add(self, part: AccountSums) -> None:
        """Add one group's sums."""
        self.accounts += part.accounts
        self.opening += int(part.opening)
        self.debits += int(part.debits)
        self.credits += int(part.credits)
        self.debit_balance += int(part.debit_balance or 0)

    def encode(self, ledger: Ledger) -> LedgerTotal:
        """Return the sums as a message."""
        return LedgerTotal(
            ledger=ledger,
            accounts=self.accounts,
            opening=str(self.opening),
            debits=str(self.debits),
            credits=str(self.credits),
            debit_balance=str(self.debit_balance),
            credit_balance=str(self.debit_balance + self.balance),
            balance=str(self.balance),
        )


def list_group_sums(responses: Sequence[SumAccountsResponse]) -> list[AccountSums]:
    """Return the lines of all groups, and one line for each split account that its home group selected."""
    lines = [line for response in responses for line in response.lines]
    totals, homes = defaultdict[bytes, _Sums](_Sums), list[AccountSums]()
    for bucket in (bucket for response in responses for bucket in response.buckets):
        totals[bucket.split_account].add(bucket)
        if bucket.accounts:
            homes.append(bucket)
    for home in homes:
        total = totals[home.split_account]
        home.opening, home.debits, home.credits = str(total.opening), str(total.debits), str(total.credits)
        home.debit_balance = str(max(0, -total.balance))
    return lines + homes


def list_account_sums(accounts: Iterable[AccountTotal], pattern: str) -> list[AccountSums]:
    """Return one line per account, for totals that were read account by account. `pattern` is in NFC form."""
    lines, level_start = list[AccountSums](), len(pattern.removesuffix(WILDCARD))
    for account in accounts:
        branch = account.name[: account.name.find(LEVEL_SEPARATOR, level_start) + 1]
        lines.append(
            AccountSums(
                ledger=account.ledger,
                code=account.code,
                accounts=1,
                opening=str(account.opening),
                debits=str(account.debits),
                credits=str(account.credits),
                debit_balance=str(max(0, -account.balance)),
                level=branch or account.name,
                level_account=bytes(account.id) if account.name and not branch else b"",
            )
        )
    return lines


def build_totals(
    query: GetTotalsRequest,
    lines: Iterable[AccountSums],
    ledgers: Mapping[int, Ledger],
    pause: Callable[[], None] = lambda: None,
) -> GetTotalsResponse:
    """Add up lines per ledger, and per code, level or value if the query says so. The response has no time.

    Each group distinguishes its own first `levels_max` levels, so the first `levels_max` of all groups are complete.
    `pause` is called per line. Raises `CallFailed` if a metadata key has too many values.
    """
    by_ledger, by_code = defaultdict[int, _Sums](_Sums), defaultdict[tuple[int, int], _Sums](_Sums)
    by_level = defaultdict[tuple[str, bytes], defaultdict[tuple[int, int], _Sums]](lambda: defaultdict(_Sums))
    response = GetTotalsResponse(knows_books=True)
    for line in lines:
        pause()
        by_ledger[line.ledger].add(line)
        if query.by_code:
            by_code[line.ledger, line.code].add(line)
        if (query.by_level or query.metadata_key) and line.HasField("level"):
            by_level[line.level, line.level_account][line.ledger, line.code].add(line)
        elif query.by_level:
            response.has_more_levels = True
    response.ledgers.extend(by_ledger[ledger].encode(ledgers[ledger]) for ledger in sorted(by_ledger))
    for ledger, code in sorted(by_code):
        response.codes.add(total=by_code[ledger, code].encode(ledgers[ledger]), code=code)
        pause()
    levels, target = sorted(by_level), response.metadata_values  # Code points sort as their UTF-8 bytes do.
    if query.by_level:
        response.has_more_levels |= len(levels) > query.levels_max
        levels, target = levels[: query.levels_max], response.levels
    elif len(by_level.keys() - {("", b"")}) > LEVELS_MAX:
        message = f"the metadata key has more than {LEVELS_MAX:,} values: narrow the totals by name, code or ledger"
        raise CallFailed(refused(Reason.TOO_MANY_ACCOUNTS, message))
    for name, account in levels:
        for (ledger, code), sums in sorted(by_level[name, account].items()):
            target.add(total=sums.encode(ledgers[ledger]), code=code, name=name, account=account)
            pause()
    return response
