"""Finds the stored bank statement lines that belong to a customer's transfers, because their texts name the payer."""

from collections.abc import Collection, Iterator

from apps.matching.session.aging import iter_statement_ledgers, match_stored_lines
from apps.matching.session.session import translate_errors
from operations.common.account_reads import LEDGER_SUFFIX
from operations.common.connection import Server
from postingengine import Client


def find_linked_lines(
    server: Server, client: Client, accounts: Collection[bytes], transfers: Collection[bytes]
) -> Iterator[bytes]:
    """Yield the ids of the lines that `match` links to one of the `transfers`, which touch only the given `accounts`.

    A line that was imported again yields its earlier ids too. Raises `EngineStopped`.
    """
    with translate_errors(server):
        for ledger in (ledger for ledger in client.ledgers().values() if ledger.code.endswith(LEDGER_SUFFIX)):
            for statements in iter_statement_ledgers(server, client, ledger):
                if statements.account not in accounts:
                    continue
                lines, entries, decision, _ = match_stored_lines(statements, ledger.scale)
                links = [((entry,), indexes) for entry, indexes in decision.settled_lines_by_entry.items()]
                linked_items = ((item.entries, item.lines) for item in decision.linked_items)
                for entry_indexes, line_indexes in (*links, *linked_items):
                    if any(entries.id(index) in transfers for index in entry_indexes):
                        for index in line_indexes:
                            yield from (lines[index].id, *lines[index].previous_ids)
