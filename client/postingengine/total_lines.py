"""Totals per account code or per level of the names, as the engine sends them or as the client derives them.

The client derives the lines from single accounts only if the server runs a release that cannot group them.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, Literal, TypeAlias
from unicodedata import normalize

from postingengine.accounts import Ledger
from postingengine.books import decode_statements
from postingengine.ids import IdBytes
from postingengine.totals import WILDCARD, AccountTotal, Total, TotalLine, Totals
from postingengine.v1 import totals_pb2

Grouping: TypeAlias = Literal["ledger", "code", "level", "account"]
"""The accounts that share a line: those of a ledger, of a code, of the next level of their names, or none."""

LEVEL_SEPARATOR: Final = ":"
"""Separates the levels of an account name, as in Assets:Cash:EUR."""
LEVELS_MAX: Final = 8190
"""The most levels that one response holds."""


def decode_totals(response: totals_pb2.GetTotalsResponse) -> Totals:
    """Decode the totals that the engine has added up."""
    return Totals(
        response.time,
        {total.ledger.code: _decode_total(total) for total in response.ledgers},
        accounts=[_decode_account(account) for account in response.accounts] or (),
        codes=[_decode_line(line) for line in response.codes],
        levels=[_decode_line(line) for line in response.levels],
        has_more_levels=response.has_more_levels,
        is_unordered=response.is_unordered,
        statements=tuple(map(decode_statements, response.statements)),
        metadata_values=tuple(map(_decode_line, response.metadata_values)),
    )


def _decode_total(total: totals_pb2.LedgerTotal) -> Total:
    sums = (total.opening, total.debits, total.credits, total.debit_balance, total.credit_balance)
    return Total(Ledger(total.ledger.ledger, total.ledger.code, total.ledger.scale), total.accounts, *map(int, sums))


def _decode_account(account: totals_pb2.AccountTotal) -> AccountTotal:
    sums = map(int, (account.opening, account.debits, account.credits))
    return AccountTotal(IdBytes(account.id), account.name, account.ledger, account.code, *sums)


def _decode_line(line: totals_pb2.TotalLine) -> TotalLine:
    return TotalLine(_decode_total(line.total), line.code, line.name, IdBytes(line.account) if line.account else None)


def group_accounts(totals: Totals, by: Grouping, pattern: str) -> Totals:
    """Replace the single accounts of `totals` with the lines that the engine would send for the name `pattern`."""
    prefix = normalize("NFC", pattern).removesuffix(WILDCARD)
    codes = _add_up_lines(totals, [("", b"")] * len(totals.accounts)) if by in ("code", "level") else []
    levels = (
        _add_up_lines(totals, [find_level(account, prefix) for account in totals.accounts]) if by == "level" else []
    )
    return replace(totals, accounts=(), codes=codes, levels=levels)


def find_level(account: AccountTotal, prefix: str) -> tuple[str, bytes]:
    """Return the name of an account's next level after `prefix`, and its id if the level is this single account."""
    if (end := account.name.find(LEVEL_SEPARATOR, len(prefix))) >= 0:
        return account.name[: end + 1], b""
    return account.name, account.id if account.name else b""


def _add_up_lines(totals: Totals, levels: Iterable[tuple[str, bytes]]) -> list[TotalLine]:
    """Return a line per level, ledger and code. `levels` has the level of each account."""
    ledgers = {total.ledger.ledger: total.ledger for total in totals.ledgers.values()}
    members = defaultdict[tuple[str, bytes, int, int], list[AccountTotal]](list)
    for account, level in zip(totals.accounts, levels, strict=True):
        members[*level, account.ledger, account.code].append(account)
    return [
        TotalLine(Total.add_up(ledgers[ledger], members[name, id, ledger, code]), code, name, IdBytes(id) or None)
        for name, id, ledger, code in sorted(members)
    ]
