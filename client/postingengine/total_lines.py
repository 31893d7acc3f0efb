"""Totals per account code or per level of the names, as the engine sends them."""

from typing import Literal, TypeAlias

from postingengine.books import decode_statements
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ledgers import Ledger
from postingengine.common.totals import LEVEL_SEPARATOR, AccountTotal
from postingengine.totals import Total, TotalLine, Totals
from postingengine.v1 import totals_pb2

Grouping: TypeAlias = Literal["ledger", "code", "level", "account"]
"""The accounts that share a line: those of a ledger, of a code, of the next level of their names, or none."""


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
        from_time=response.from_time,
    )


def _decode_total(total: totals_pb2.LedgerTotal) -> Total:
    sums = (total.opening, total.debits, total.credits, total.debit_balance, total.credit_balance)
    return Total(Ledger(total.ledger.ledger, total.ledger.code, total.ledger.scale), total.accounts, *map(int, sums))


def _decode_account(account: totals_pb2.AccountTotal) -> AccountTotal:
    sums = map(int, (account.opening, account.debits, account.credits))
    return AccountTotal(IdBytes(account.id), account.name, account.ledger, account.code, *sums)


def _decode_line(line: totals_pb2.TotalLine) -> TotalLine:
    return TotalLine(_decode_total(line.total), line.code, line.name, IdBytes(line.account) if line.account else None)


def find_level(account: AccountTotal, prefix: str) -> tuple[str, bytes]:
    """Return the name of an account's next level after `prefix`, and its id if the level is this single account."""
    if (end := account.name.find(LEVEL_SEPARATOR, len(prefix))) >= 0:
        return account.name[: end + 1], b""
    return account.name, account.id if account.name else b""
