"""Finds the stored bank statement lines that belong to a customer's transfers, because their texts name the payer."""

from collections.abc import Collection, Iterator
from functools import partial

from apps.matching.session.aging import match_stored_lines
from apps.matching.session.session import translate_errors
from apps.matching.statement_ledger import StatementLedger
from operations.common.account_reads import LEDGER_SUFFIX
from operations.common.connection import Server
from postingengine import Client, Side


def find_linked_lines(
    server: Server, client: Client, accounts: Collection[bytes], transfers: Collection[bytes]
) -> Iterator[bytes]:
    """Yield the ids of the lines that `match` links to one of the `transfers`, which touch only the given `accounts`.

    A line that was imported again yields its earlier ids too. Raises `EngineStopped`.
    """
    list_entries = partial(server.call, server.posting.ListEntries)
    with translate_errors(server):
        for ledger in (ledger for ledger in client.ledgers().values() if ledger.code.endswith(LEDGER_SUFFIX)):
            for account in client.find_accounts(ledger=ledger.ledger, with_kept=True):
                statements = StatementLedger(client, bytes(account.reference), list_entries)
                if account.id != statements.statements or statements.account not in accounts:
                    continue
                side = statements.load_money_in_side() or Side.DEBIT
                lines, entries, decision, _ = match_stored_lines(statements, side, ledger.scale)
                links = [((entry,), indexes) for entry, indexes in decision.settled_lines_by_entry.items()]
                for entry_indexes, line_indexes in (
                    *links,
                    *((item.entries, item.lines) for item in decision.linked_items),
                ):
                    if any(entries.id(index) in transfers for index in entry_indexes):
                        yield from (
                            id for index in line_indexes for id in (lines[index].id, *lines[index].previous_ids)
                        )
