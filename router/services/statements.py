"""Serves ListStatementLines.

A page can end anywhere in a page of entries, because one line can add up several entries. Its token therefore holds the
booking time of the next entry, and the number of entries of that time that earlier pages have covered.
"""

from operator import attrgetter
from typing import Final

from engine.reading.page_tokens import invalid_token_error, make_token, read_token
from postingengine.common.amounts import signed, unsigned
from postingengine.common.spelling import format_amount, format_id, format_time, parse_id
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse
from postingengine.v1.statement_pb2 import ENTRY_SIDE_DEBIT, Entry
from router.services.service_call import ServiceCall, choose_page_size, parse_period, spell_stored_reference

PAGE_SIZE_DEFAULT: Final = 100
PAGE_SIZE_MAX: Final = 1000
ENTRIES_TARGET: Final = 4000
"""A page ends early after this many entries, unless it has no complete line yet."""
_get_ids: Final = attrgetter("request_id", "payment_id")


async def list_statement_lines(
    call: ServiceCall, request: api.ListStatementLinesRequest
) -> api.ListStatementLinesResponse:
    """Serve ListStatementLines. Raises `CallFailed` or `MisspelledField`."""
    size, newest_first = choose_page_size(request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX), request.newest_first
    account, (from_ns, to_ns) = parse_id(request.account, "account"), parse_period(request.start_time, request.end_time)
    arguments = account, from_ns, to_ns, newest_first, request.one_line_per_payment
    cursor_ns, skipped = _read_cursor(request.page_token, arguments)
    if cursor_ns:
        from_ns, to_ns = (from_ns, cursor_ns + 1) if newest_first else (cursor_ns, to_ns)
    query = ListEntriesRequest(
        account=account, from_time=from_ns, to_time=to_ns, newest_first=newest_first, with_payments=True
    )
    lines, response = await _read_lines(call, query, size, skipped, request), api.ListStatementLinesResponse()
    if len(lines) > size or query.page_token:
        size = min(size, len(lines) - 1)  # The last line may be incomplete.
        lines, next_ns = lines[:size], lines[size][0].timestamp
        covered = skipped * (next_ns == cursor_ns)
        if lines[-1][-1].timestamp == next_ns:
            covered += sum(entry.timestamp == next_ns for entries in lines for entry in entries)
        response.next_page_token = make_token(arguments, (next_ns, covered))
    if lines:
        ledger = await call.find_ledger(lines[0][0].ledger)
        response.ledger = ledger.code
        for entries in lines:
            _add_line(response, entries, entries[0 if newest_first else -1], ledger.scale)
    if not request.omit_names:
        names = await call.read_names(line.counter_account for line in response.lines[:])
        for line in response.lines[:]:
            line.counter_account_name = names.get(line.counter_account, "")
    return response


def _read_cursor(token: str, arguments: tuple[object, ...]) -> tuple[int, int]:
    match read_token(token, arguments) if token else [0, 0]:
        case [int(time_ns), int(skipped)] if time_ns >= 0 and 0 <= skipped <= ENTRIES_TARGET:
            return time_ns, skipped
    raise invalid_token_error()


async def _read_lines(
    call: ServiceCall, query: ListEntriesRequest, size: int, skipped: int, request: api.ListStatementLinesRequest
) -> list[list[Entry]]:
    """Return the entries of the next lines. `query` is left with a page token unless the statement has ended."""
    lines, count, merges = list[list[Entry]](), 0, request.one_line_per_payment
    query.page_size = skipped + size * (1 + merges) + 1
    while True:
        page = await call.send("ListEntries", query, ListEntriesResponse)
        entries, query.page_token = page.entries[:], page.next_page_token
        for entry in entries[max(0, skipped - count) :]:
            if not entry.payment_id:
                entry.request_id, entry.payment_id = await call.find_payment_ids(entry.transfer_id)
            if merges and lines and _get_ids(lines[-1][0]) == _get_ids(entry):
                lines[-1].append(entry)
            else:
                lines.append([entry])
        count += len(entries)
        if not query.page_token or len(lines) > (size if count < ENTRIES_TARGET else 1):
            return lines
        query.page_size = min(2 * query.page_size, PAGE_SIZE_MAX)


def _add_line(response: api.ListStatementLinesResponse, entries: list[Entry], last: Entry, scale: int) -> None:
    """Add the line of some entries, of which `last` was booked last. This runs per line, so it avoids repeated work."""
    amount = 0
    for entry in entries:
        amount += -unsigned(entry.amount) if entry.side == ENTRY_SIDE_DEBIT else unsigned(entry.amount)
    line, request_id, payment_id, leg_id = response.lines.add(), last.request_id, last.payment_id, last.transfer_id
    line.request_id = request = format_id(request_id)
    line.payment_id = request if payment_id == request_id else format_id(payment_id)
    if len(entries) == 1:
        line.leg_id = request if leg_id == request_id else format_id(leg_id)
    if len(entries) == 1 or all(entry.counter_account == last.counter_account for entry in entries):
        line.counter_account = format_id(last.counter_account)
    line.kind, line.code = last.kind, last.code
    line.amount, line.balance = format_amount(amount, scale), format_amount(signed(last.running_balance), scale)
    booked_ns, value_ns = last.timestamp, last.effective_at
    line.booked_at = booked_at = format_time(booked_ns)
    line.effective_at = booked_at if value_ns == booked_ns else format_time(value_ns)
    if reference := last.reference:
        line.reference = spell_stored_reference(reference, last.reference_text)
    if description := last.description:
        line.description = description
    if metadata := last.metadata:
        line.metadata.update(metadata)
