"""A matching session for one account: imports and withdraws files, resolves open items, and formats the results."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import date, timedelta
from functools import partial
from itertools import chain, dropwhile, islice, pairwise
from pathlib import Path
from typing import Final, NamedTuple

import click

from apps.common.connection import Server
from apps.common.output import print_table, say
from apps.common.values import amount_text, id_text
from apps.matching.balances import Hole, holes, stated_in
from apps.matching.deduplicate import beginning_of, covered, file_id, is_told, new_lines, own_lines
from apps.matching.duplicate_lines import as_taken, require_untold
from apps.matching.entries import Entries
from apps.matching.lines import Kind, Refused, Statement, Stored, Wanted, is_closing, is_fee_of, is_of_bank
from apps.matching.matcher import FREE, Decision, Item, State, decide, taken
from apps.matching.ordering import Gap, gaps, in_order, new_number, numbers_of, told_until
from apps.matching.reader import Told, read_file
from apps.matching.repair_checks import Doubt, Open, doubts, forgotten, is_repaired, turned_of, untold
from apps.matching.statement_ledger import (
    LEDGER_SUFFIX,
    Books,
    better_accepted,
    is_tolerated,
    repair_of,
    reserved,
    reserved_for,
    settled_by,
    with_free_id,
)
from apps.matching.suggestions import RUN_DAYS_MAX
from cli.admin.ledgers import add_request, require_in_use
from cli.ledger.accounts import ledger_of
from cli.options import meaning_of
from engine.core.business_days import ClosedDay
from engine.core.outcomes import is_conflict
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from postingengine import Client, Fault, Flag, InvalidRequest, Side, Transfer

# The output of `posting-engine match`: counts by state, payout summaries and open items.

COLUMNS: Final = ("state", "date", "amount", "difference", "item", "reference", "text", "perhaps")
NUMBERS: Final = ("amount", "difference")
BATCH_DIGITS_MAX, SKIPPED_MAX = 5, 10
"""Limits for detecting skipped batches.

Longer batch numbers, or numbers further apart, are not treated as consecutive.
"""


class Matched(NamedTuple):
    """An account's statement lines and entries, together with the result of matching them."""

    lines: list[Stored]
    entries: Entries
    decision: Decision
    scale: int

    def amount(self, units: int) -> str:
        """Format an amount in the account's minor units as a decimal number."""
        return amount_text(units, self.scale)

    def day(self, item: Item) -> date:
        """Return the date of the item's first line, or of its first entry if it has no line."""
        return self.lines[item.lines[0]].day if item.lines else self.entries.day(item.entries[0])


def number_of(count: int, thing: str) -> str:
    """Format a count with its noun, adding an "s" unless the count is 1."""
    return f"{count} {thing}" if count == 1 else f"{count} {thing}s"


def rows_of(lines: Sequence[Stored]) -> int:
    """Count the lines, treating a payment and the fee from the same row as one."""
    return len(lines) - sum(is_fee_of(line, before) for before, line in pairwise(lines))


def counts(found: Matched) -> dict[str, dict[str, int]]:
    """Count the lines and entries in each state that occurs. A payment and its fee count as one line."""
    states = found.decision.lines
    lines, entries = Counter(states), Counter(found.decision.entries)
    for index, (before, line) in enumerate(pairwise(found.lines)):
        if states[index] is states[index + 1] and is_fee_of(line, before):
            lines[states[index]] -= 1
    return {
        state.value: {"lines": lines[state], "entries": entries[state]} for state in State if state in lines | entries
    }


def balances_of(found: Matched) -> dict[str, dict[str, int]]:
    """Return the bank's balance and ours, at the first statement and now, in minor units.

    The result is empty without bank statements. A difference between the opening balances does not appear as an open
    item.
    """
    bank_lines = [line for line in found.lines if is_of_bank(line)]
    states = zip(found.entries.amounts, found.decision.entries, strict=True)
    earlier = sum(amount for amount, state in states if state is State.EARLIER)
    opening = {"bank": sum(line.amount for line in bank_lines if line.kind == Kind.OPENING), "ours": earlier}
    now = {"bank": sum(line.amount for line in bank_lines), "ours": sum(found.entries.amounts)}
    return {"opening": opening, "now": now} if bank_lines else {}


def before_first(found: Matched) -> str:
    """Return a warning if the bank's opening balance differs from the total of our earlier entries, or an empty
    string.
    """
    opening = balances_of(found).get("opening")
    if opening is None or opening["bank"] == opening["ours"]:
        return ""
    bank, ours = map(found.amount, opening.values())
    message = f"the first statement opens with {bank}, and our `earlier` entries add up to {ours}"
    return f"{message}: payments that were in transit then, or earlier statements, may explain the difference"


def payouts(lines: Iterable[Stored], batches: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return each provider batch's totals by line kind, in minor units. `batches` is `MatchingSession.batches`."""
    totals: dict[str, dict[str, int]] = defaultdict(lambda: {kind.name.lower(): 0 for kind in PARTS})
    for line in lines:
        if line.kind in PARTS and line.batch in batches:
            totals[line.batch][Kind(line.kind).name.lower()] += line.amount
    for batch, parts in totals.items():
        parts["payment"] -= batches[batch]
        parts["other"] += batches[batch]
    return {batch: parts | {"rest": sum(parts.values())} for batch, parts in totals.items()}


PARTS: Final = (Kind.PAYMENT, Kind.REFUND, Kind.FEE, Kind.OTHER, Kind.PAYOUT)


def print_matched(found: Matched, batches: Mapping[str, int], items: Sequence[Item]) -> None:
    """Print the counts by state, the payout summaries, the open items and any warnings."""
    rows = [(state, str(count["lines"]), str(count["entries"])) for state, count in counts(found).items()]
    print_table(["state", "lines", "entries"], rows, numbers=["lines", "entries"])
    for batch, parts in payouts(found.lines, batches).items():
        other = f", {found.amount(parts['other'])} other" if parts["other"] else ""
        sums = f"{found.amount(parts['payment'])} paid, {found.amount(parts['refund'])} refunded"
        total = f"{found.amount(-parts['payout'])} paid out, rest {found.amount(parts['rest'])}"
        say(f"batch {batch}: {sums}, {found.amount(parts['fee'])} fees{other}: {total}")
    if items:
        print_table(COLUMNS, [_row(found, item) for item in items], numbers=NUMBERS)
    for warning in filter(None, (before_first(found), skipped_batches(found.lines))):
        click.echo(warning, err=True)


def skipped_batches(lines: Iterable[Stored]) -> str:
    """Return a warning about batch numbers that are missing between imported batches, or an empty string."""
    missing_batches = [str(number) for step in _skipped(lines) for number in step]
    return (
        f"no file had the batch {', '.join(missing_batches[-SKIPPED_MAX:])}: import its report"
        if missing_batches
        else ""
    )


def _skipped(lines: Iterable[Stored]) -> dict[range, tuple[date, date]]:
    """Return each range of skipped batch numbers, with the dates of the payouts before and after it."""
    payout_days = {line.batch: line.day for line in lines if line.kind == Kind.PAYOUT}
    days = {
        int(batch): day for batch, day in payout_days.items() if batch.isdecimal() and len(batch) <= BATCH_DIGITS_MAX
    }
    steps = {range(before + 1, after): (days[before], days[after]) for before, after in pairwise(sorted(days))}
    return {step: between for step, between in steps.items() if 0 < len(step) <= SKIPPED_MAX}


def item_json(found: Matched, item: Item) -> dict[str, object]:
    """Convert an open item to its JSON form, with amounts in minor units."""
    return {
        "state": item.state.value,
        "difference": item.difference,
        "lines": [_line_json(found.lines[index]) for index in item.lines],
        "entries": [_entry_json(found.entries, index) for index in item.entries],
        "perhaps": perhaps_of(found, item),
        "together": together_of(found, item),
        "among": item.among,
    }


def gap_json(gap: Gap) -> dict[str, object]:
    """Convert a gap in the bank's statement numbers to its JSON form."""
    numbers = {"first": gap.before.number + 1, "last": gap.after.number - 1}
    return numbers | {"after": str(gap.before.day), "before": str(gap.after.day)}


def hole_json(hole: Hole) -> dict[str, object]:
    """Convert a gap in the stated balances to its JSON form, with the amount in minor units."""
    return {"from": str(hole.first), "to": str(hole.last), "amount": hole.amount}


def hole_line(found: Matched, hole: Hole) -> str:
    """Describe a gap in the stated balances for the user."""
    days = f"of {hole.first}" if hole.first == hole.last else f"from {hole.first} to {hole.last}"
    message = f"lines {days} that add up to {found.amount(hole.amount)}, as the files' balances say"
    return f"{message}: import a file that covers that whole period"


def item_line(found: Matched, item: Item) -> str:
    """Format an open item as one line of text."""
    return "  ".join(filter(None, _row(found, item)))


def perhaps_of(found: Matched, item: Item) -> list[str]:
    """Return the ids of the entries that could each match the item. For an item without lines, these are line ids."""
    return _ids(found, item, item.suggested)


def together_of(found: Matched, item: Item) -> list[str]:
    """Return the ids of the entries that could together match the item.

    For an item without lines, these are line ids.
    """
    return _ids(found, item, item.together)


def _ids(found: Matched, item: Item, places: Iterable[int]) -> list[str]:
    return [id_text(found.entries.id(index) if item.lines else found.lines[index].id) for index in places]


def _line_json(line: Stored) -> dict[str, object]:
    return {
        "id": id_text(line.id),
        "date": str(line.day),
        "amount": line.amount,
        "reference": line.reference,
        "text": line.text,
        "batch": line.batch,
    }


def _entry_json(entries: Entries, place: int) -> dict[str, object]:
    return {
        "transfer": id_text(entries.id(place)),
        "date": str(entries.day(place)),
        "amount": entries.amounts[place],
        "reference": _reference(entries, place),
    }


def _reference(entries: Entries, place: int) -> str:
    key = entries.keys[place]
    return key if isinstance(key, str) else id_text(key) if key else ""


def _row(found: Matched, item: Item) -> list[str]:
    """Return the table row for an item, showing its first line, or its entry if it has no line."""
    if item.lines:
        line = found.lines[item.lines[0]]
        cells = [str(line.day), found.amount(line.amount), id_text(line.id), line.reference, line.text]
    else:
        index = item.entries[0]
        entries = found.entries
        id, amount = id_text(entries.id(index)), found.amount(entries.amounts[index])
        cells = [str(entries.day(index)), amount, id, _reference(entries, index), "ours"]
    day, amount, id, reference, text = cells
    perhaps = next(iter(perhaps_of(found, item)), "") or " ".join(together_of(found, item))
    if item.among and item.lines:
        perhaps = f"not ruled out: {item.among} open"
    return [item.state.value, day, amount, found.amount(item.difference), id, reference, text, perhaps]


SIDE_LINES_MAX: Final = 200
"""Most lines of the first file that are matched to verify the money-in side."""
HOLDS_MAX: Final = 100_000
"""Most open reservations that a repair checks."""
LATE_NS: Final = 60_000_000_000
"""How far back entries are read again, because a cross-group entry can be posted after entries with later timestamps.

An entry that is later still, for example after an outage of its coordinator, is detected through the account's balance.
"""


@contextmanager
def faults_told(server: Server) -> Iterator[None]:
    """Convert matching and client errors to `EngineStopped` with a one-sentence message.

    Raise `EngineStopped` immediately if the server serves only some of the groups.
    """
    _ = server.ledgers  # Check now, because the client's own requests bypass `server`.
    try:
        yield
    except Refused as refused:
        raise EngineStopped(ExitCode.REFUSED, str(refused)) from refused
    except InvalidRequest as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
        raise EngineStopped(
            code, f"{server.address} did not complete the request: {fault}; repeat the command"
        ) from fault


class Chosen(NamedTuple):
    """The account to reconcile and the options for matching it."""

    account: bytes
    comes_in: Side | None
    """The side of the account on which money comes in, or None to use the side stored at the first import."""
    grace_days: int


class Session:
    """Holds an account's statement lines and entries in memory, and reads new entries incrementally."""

    def __init__(self, server: Server, client: Client, chosen: Chosen, told: Told | None = None) -> None:
        """Load the account's imported lines. `read_options` supplies facts that files do not state themselves."""
        self._server, self._client, self._chosen, self._told = server, client, chosen, told or Told()
        self.books = Books(client, chosen.account, partial(server.ask, server.posting.ListEntries))
        self.comes_in = _side(self.books.kept_side(), chosen.comes_in)
        self.ledger = ledger_of(server, chosen.account)
        self.wanted = Wanted(server.code(self.ledger), server.scale(self.ledger))
        self.forget_entries()
        self.read_lines()
        self.batches: dict[str, int] = {}
        """The provider batches in the files imported by this session, each with the total of its non-sale rows that are
        stored as payments.
        """

    def read_lines(self) -> None:
        """Reload the imported lines and notes, which another process may have changed."""
        self.numbers = self.books.numbers()  # Read first, because numbers are stored after their lines.
        self.lines = self.books.lines()
        self.files, self.banks_accounts = self.books.files(), self.books.banks_accounts()
        self._since, self._stated = self.books.empty_before(), self.books.stated()
        if (stored_side := self.books.kept_side()) and stored_side is not self.comes_in:
            self.comes_in = stored_side
            self.forget_entries()

    def change_side(self, comes_in: Side) -> None:
        """Store a new money-in side. Raise `MatchingError` if fewer entries would match with it."""
        previous_side = self.comes_in
        if comes_in is previous_side:
            return
        match_counts, repairs = dict[Side, int](), 0
        for side in (previous_side, comes_in):
            self.comes_in = side
            self.forget_entries()
            settled_entries = self.matched().decision.held.keys()
            match_counts[side] = len(settled_entries - self.entries.repairs)
            repairs = repairs or len(settled_entries & self.entries.repairs)
        if match_counts[comes_in] < match_counts[previous_side]:
            self.comes_in = previous_side
            self.forget_entries()
            message = (
                f"{match_counts[previous_side]} of our entries match as it is, and {match_counts[comes_in]} would then"
            )
            raise Refused(f"--money-in is not changed: {message}; reverse those first if they were posted wrongly")
        if (ledger := self.books.ledger()) is not None:
            self.books.keep_side(comes_in, ledger)
        repairs_note = f"; reverse the {number_of(repairs, 'repair')} from before, now open" if repairs else ""
        click.echo(f"money comes in on the {comes_in.name.lower()}s from now on{repairs_note}", err=True)

    def forget_entries(self) -> None:
        """Discard the cached entries, so that the next match reads all of them again."""
        self.entries = Entries(comes_in=self.comes_in)
        self._apart = 0
        """The account's balance minus the sum of its entries, as of the last full read."""

    def take_all(self, paths: Iterable[Path]) -> dict[Path, Refused]:
        """Import the files in the order of their statements. Return the error for each file that was refused."""
        parsed, refused = dict[Path, list[Statement]](), dict[Path, Refused]()
        for path in paths:
            try:
                parsed[path] = read_file(path, self.wanted, self._told)
            except Refused as error:
                refused[path] = error
        pending = _in_order(parsed)
        while pending:
            deferred = dict[Path, Refused]()
            for path in pending:
                try:
                    statements = self._as_taken(parsed[path])
                    new = self._take(statements)
                except Refused as error:
                    deferred[path] = Refused(f"{path}: {error}")
                else:
                    summary = f"{number_of(rows_of(new), 'new line')}{_doubt(statements, new)}"
                    left_out = f"; left out: {parsed[path][0].left_out}" if parsed[path][0].left_out else ""
                    click.echo(as_text(f"{path}: {summary}{left_out}"), err=True)
            if len(deferred) == len(pending):
                return refused | deferred
            pending = list(deferred)
        return refused

    def forget(self, paths: Iterable[Path]) -> None:
        """Withdraw the files' lines and notes, latest file first.

        Raise `MatchingError` if a file cannot be withdrawn.
        """
        parsed = {path: read_file(path, self.wanted, self._told) for path in paths}
        for path in reversed(_in_order(parsed)):
            parsed[path] = self._as_taken(parsed[path])
            try:
                lines, shared_statements = own_lines(
                    self.books.statements, parsed[path], self.lines, self.books.gone, self.files
                )
            except Refused as error:
                raise Refused(f"{path}: {error}") from error
            if lines:
                self.books.take_back(lines)
                self.lines = self.books.lines()
            file = file_id(self.books.statements, parsed[path])
            if self.files.pop(file, None) is not None:
                self.books.forget_file(file, self._statements_ledger())
            if any(stated_file == file for stated_file, _ in self._stated):
                self.books.forget_stated(file, self._statements_ledger())
                self._stated = self.books.stated()
            if forgotten := (numbers_of(parsed[path]) - numbers_of(shared_statements)) & self.numbers:
                self.books.forget_numbers(forgotten, self._statements_ledger())
                self.numbers -= forgotten
            click.echo(as_text(f"{path}: {number_of(len(lines), 'line')} withdrawn"), err=True)
        if (self.banks_accounts or self._since) and not any(map(is_of_bank, self.lines)):
            self.books.forget_banks_accounts(self._statements_ledger())
            self.banks_accounts.clear()
            self._since = None

    def _as_taken(self, statements: list[Statement]) -> list[Statement]:
        return as_taken(self.books.statements, statements, self.lines, self.books.gone.values(), self.numbers)

    def _take(self, statements: list[Statement]) -> list[Stored]:
        """Import the statements of one file, and return the new lines.

        Lines are posted before the notes that describe them.
        """
        account, withdrawn = self.books.statements, self.books.gone
        number = new_number(statements, self.banks_accounts, chosen=self._told.number is not None)
        new = new_lines(account, statements, self.lines, self.wanted, withdrawn, self.numbers)
        require_untold(account, statements, new, self.lines, self.numbers)
        if new and self.books.kept_side() is None:
            self._require_side(new)
        is_first = statements[0].opening == 0 and not any(map(is_of_bank, self.lines))
        if is_first and (day := beginning_of(statements[0])) and day < (self._since or date.max):
            self.books.keep_empty_before(day, self._statements_ledger())
            self._since = day
        if new:
            self.books.take(new, self._statements_ledger())
            self._require_alone(new)
            self.lines += new
        file = file_id(account, statements)
        recorded_ids = self.files.get(file, frozenset())
        if not is_told(account, statements, recorded_ids, self.lines, withdrawn):
            lines = covered(account, statements, self.lines, new)
            if lines - recorded_ids:
                self.books.keep_file(file, lines, self._statements_ledger())
                self.files[file] = recorded_ids | lines
        self._keep_stated(file, statements)
        if numbers := numbers_of(statements) - self.numbers:
            self.books.keep_numbers(numbers, self._statements_ledger())
            self.numbers |= numbers
        if number is not None:
            self.books.keep_banks_account(number, self._statements_ledger())
            self.banks_accounts.add(number)
        batches = Counter[str]()
        for line in (line for statement in statements for line in statement.lines if line.batch):
            batches[line.batch] += line.amount if line.is_no_sale and line.kind is Kind.PAYMENT else 0
        self.batches |= batches
        return new

    def _keep_stated(self, file: bytes, statements: Sequence[Statement]) -> None:
        """Store the balances of the file's first and last day, and of the days in between that no other file has
        stated.
        """
        stated, stored = stated_in(statements), set(self._stated)
        already_stated = {balances for _, balances in stored} - {*stated[:1], *stated[-1:]}
        if new := [
            balances
            for balances in dict.fromkeys(stated)
            if balances not in already_stated and (file, balances) not in stored
        ]:
            self.books.keep_stated(file, new, self._statements_ledger())
            self._stated += [(file, balances) for balances in new]

    def _require_side(self, first: Sequence[Stored]) -> None:
        """Raise `MatchingError` if the first imported lines suggest that money comes in on the other side.

        The check runs before the first import, because that import stores the side.
        """
        self._read_entries()
        sample = first[:SIDE_LINES_MAX]
        opposite_items = turned_of(decide(sample, self.entries), self.entries)
        # Tolerate one wrongly posted entry on the default side.
        if len(opposite_items) > (self.comes_in is Side.DEBIT):
            other = "credits" if self.comes_in is Side.DEBIT else "debits"
            reference = sample[opposite_items[0].lines[0]].reference or "one"
            message = f"no line matches, and {reference} is posted the other way round"
            raise Refused(f"{message}: say --money-in {other}, or reverse what was posted wrongly")

    def _require_alone(self, new: Sequence[Stored]) -> None:
        """Detect a concurrent import, which may have posted the same statement with different wording.

        If some of the new bank lines were posted after lines that this session has not seen, withdraw them and raise
        `MatchingError`.
        """
        if not is_of_bank(new[0]) or self.books.turnover() == sum(abs(line.amount) for line in chain(self.lines, new)):
            return
        new_ids, known_ids, current_lines = (
            {line.id for line in new},
            {line.id for line in self.lines},
            self.books.lines(),
        )
        after_foreign = dropwhile(
            lambda line: line.id in new_ids or line.id in known_ids or not is_of_bank(line), current_lines
        )
        if late := [line for line in after_foreign if line.id in new_ids]:
            self.books.take_back(late)
            self.read_lines()
            raise Refused("another `match` imported statements for this account at the same time: repeat the command")

    def _statements_ledger(self) -> int:
        """Return the number of the statement ledger, creating the ledger and its accounts on first use."""
        existing = self.books.ledger()
        if existing is not None:
            return existing
        server, code = self._server, f"{self.wanted.currency}{LEDGER_SUFFIX}"
        ledger_number = next((ledger.number for ledger in server.ledgers.values() if ledger.code == code), None)
        if ledger_number is None:
            click.echo(as_text(f"new ledger: {code}"), err=True)
            response = server.ask(server.admin.AddLedger, add_request(Ledger(0, code, self.wanted.scale)))
            require_in_use(response)
            server.forget_ledgers()
            ledger_number = response.ledger.ledger
        self.books.open(ledger_number, self.comes_in)
        return ledger_number

    def accept(self, found: Matched, id: bytes, transfers: Sequence[bytes]) -> list[bytes]:
        """Record that a line is the same payment as the transfers, and return the ids of the transfers that store the
        decision.

        Raise `EngineStopped` if an id is unknown, and `MatchingError` if a transfer is settled with another line.
        """
        ledger = self.books.ledger()
        line = next((index for index, stored_line in enumerate(found.lines) if stored_line.id == id), None)
        if ledger is None or line is None:
            raise EngineStopped(ExitCode.USAGE, f"{id_text(id)} is not a line of this account's statements")
        entries = list[int]()
        for transfer in transfers:
            index = found.entries.place(transfer)
            if index is None:
                raise EngineStopped(ExitCode.USAGE, f"{id_text(transfer)} is not an entry of this account")
            entries.append(index)
        if (conflict := taken(found.decision, found.entries, line, entries)) is not None:
            alternatives = ", ".join(id_text(found.entries.id(index)) for index in conflict.free)
            message = (
                f"{id_text(found.entries.id(conflict.entry))} is already matched with line "
                f"{id_text(found.lines[conflict.line].id)}"
            )
            raise Refused(f"{message}; unmatched entries with the same amount: {alternatives or 'none'}")
        return self.books.accept(id, transfers, ledger, found.lines[line].earlier)

    def repair(
        self,
        found: Matched,
        item: Item,
        other: bytes,
        *,
        anyway: bool = False,
        checked: bool = False,
        dated: bool = False,
    ) -> Transfer:
        """Post the item's difference against the account `other`, and return the transfer.

        Raise `MatchingError` if the amount may already be booked. `anyway` skips all such checks, and `checked` skips
        those that found no specific lookalike. `dated` gives the transfer the item's date, even on a closed day. Raise
        `EngineStopped` if the engine refuses the transfer.
        """
        suggestion = None if anyway else better_accepted(found.decision, found.lines, found.entries, item)
        if suggestion is not None:
            raise Refused(f"nothing was posted: {self._advice(found, *suggestion)}, and --anyway posts regardless")
        if item.state is State.DUPLICATE and item.lines and not anyway:
            message = "nothing was posted: a line of this reference and amount is booked already"
            advice = (
                "if two files contain the same payment, --forget one of them; if it was paid twice, --anyway posts it"
            )
            raise Refused(f"{message}; {advice}")
        open_reservations = (
            () if anyway or not item.lines else islice(self._client.holds(self._chosen.account), HOLDS_MAX)
        )
        reservations = list(reserved(open_reservations, self._chosen.account, self.comes_in))
        reservation_ids = _reserved(found, item, reservations) if reservations else []
        if reservation_ids:
            message = (
                f"nothing was posted: it may be the money reserved by {' and '.join(map(id_text, reservation_ids))}"
            )
            raise Refused(f"{message}; a commit would book it again: commit first, or pass --anyway to post regardless")
        objections = [] if anyway else self._doubts(found, item, reservations)
        if likely := next((objection for objection in objections if objection.is_likely), None):
            raise Refused(f"nothing was posted: {likely.words}; otherwise pass --anyway")
        if (item.among or reservation_ids is None) and not (anyway or checked):
            which = f"open entries ({item.among})" if item.among else "open reservations"
            message = f"nothing was posted: no single item looks like it, but sums of {which} and lines"
            raise Refused(
                f"{message} cannot be ruled out; settle those first, or verify that it is not booked and "
                "pass --checked, which unlike --anyway still stops at a specific lookalike"
            )
        if objections and not checked:
            raise Refused(f"nothing was posted: {objections[0].words}; otherwise pass --checked")
        accounts = (self._chosen.account, other)
        transfer = repair_of(item, found.lines, found.entries, accounts, self.ledger, self.comes_in)
        if dated:
            transfer = replace(
                transfer, effective_at=ClosedDay(found.day(item).toordinal(), 0).date_ns, flags=Flag.LATE
            )
        transfer = with_free_id(self._client, transfer, found.entries)
        result = self._client.post_transfer(transfer)
        if is_conflict(result.outcome):
            message = f"{id_text(result.id)} repaired this with another account meanwhile"
            raise EngineStopped(ExitCode.REFUSED, f"{message}: reverse that first if it was the wrong one")
        if not result.posted:
            message = f"{id_text(result.id)} was refused, {result.outcome.name}: {meaning_of(result.outcome)}"
            raise EngineStopped(
                ExitCode.REFUSED, f"{message}; fix that or choose another account, and repeat the command"
            )
        return transfer

    def _doubts(self, found: Matched, item: Item, holds: Iterable[Open]) -> list[Doubt]:
        missing_periods = [(gap.first, gap.last) for gap in self.holes()]
        missing_periods += ((gap.before.day, gap.after.day) for gap in self.missing())
        missing_periods += _skipped(found.lines).values()
        until = max(
            chain((dated.day for dated in found.lines), (dated.day for dated in self.numbers)), default=date.min
        )
        last_payment_day = max(
            (line.day for line in found.lines if line.batch and not is_closing(line)), default=date.min
        )
        # A provider may still hold payments after its last batch.
        if until - last_payment_day <= timedelta(days=RUN_DAYS_MAX):
            until = last_payment_day
        is_reported = is_repaired(found.decision, found.lines, found.entries, item)
        coverage_objections = (
            () if is_reported else untold(found.entries, item, missing_periods, until, self._chosen.grace_days)
        )
        days = {dated.day for dated in found.lines} | {dated.day for dated in self.numbers}
        withdrawal_objections = forgotten(found.entries, item, self.books.gone.values(), days)
        return [
            *withdrawal_objections,
            *doubts(found.decision, found.lines, found.entries, item, holds),
            *coverage_objections,
        ]

    def _advice(self, found: Matched, line: bytes, entries: Sequence[bytes]) -> str:
        """Describe the entries that may match a line.

        The text includes a `match accept` command unless other lines are linked to the entries and a difference would
        remain.
        """
        preview = settled_by(found.decision, found.lines, found.entries, line, entries)
        subject = f"line {id_text(line)}"
        if preview.lines[1:]:
            subject = f"lines {' and '.join(map(id_text, preview.lines))} together"
        message = f"{subject} may be {' and '.join(map(id_text, entries))}"
        message += ", which no other line has" if preview.is_free else ", which other lines have in part"
        if preview.lines[1:]:
            amounts = [
                found.amount(stored_line.amount) for stored_line in found.lines if stored_line.id in preview.lines
            ]
            message += f" (the lines are {', '.join(amounts)}, and may add up by chance)"
        if preview.rest and not preview.is_free:
            return f"{message}; settle those first"
        arguments = f"{' '.join(map(id_text, entries))} --account {id_text(self._chosen.account)}"
        accept = " and then ".join(
            f"`posting-engine match accept {id_text(line_id)} {arguments}`" for line_id in preview.lines
        )
        difference_note = f", which leaves a difference of {found.amount(preview.rest)}" if preview.rest else ""
        return f"{message}; {accept} says so{difference_note}"

    def book_differences(self, tolerance: int, other: bytes) -> None:
        """Repair each difference between linked amounts that is at most `tolerance` minor units."""
        reconciliation = self.matched()
        for item in list(reconciliation.decision.items()):
            is_small = is_tolerated(item, reconciliation.lines, reconciliation.entries, tolerance)
            if (
                is_small
                and better_accepted(reconciliation.decision, reconciliation.lines, reconciliation.entries, item) is None
            ):
                self.repair(reconciliation, item, other, anyway=True)
                click.echo(as_text(f"a difference of {reconciliation.amount(item.difference)} is booked"), err=True)

    def _read_entries(self) -> None:
        """Read the account's new entries, or all of them if the new entries do not explain the change in its
        balance.
        """
        balance = self.books.balance()
        for page in self.books.entries(max(self.entries.last_ns - LATE_NS, 0)):
            self.entries.extend(page)
        # Unless it just changed.
        if self._difference(balance) != self._apart and self.books.balance() == balance:
            self.forget_entries()
            for page in self.books.entries():
                self.entries.extend(page)
            self._apart = self._difference(balance)

    def _difference(self, balance: int) -> int:
        return (balance if self.comes_in is Side.CREDIT else -balance) - sum(self.entries.amounts)

    def holes(self) -> list[Hole]:
        """Return the periods in which the stated balances show that lines are missing."""
        return holes(self._stated, self.lines, self.files, self._since)

    def missing(self) -> list[Gap]:
        """Return the gaps in the bank's statement numbers."""
        if not gaps(self.numbers):
            return []
        days = {line.id: line.day for line in self.lines}
        file_counts = Counter(chain(*self.files.values()))
        repeating = (lines for lines in self.files.values() if any(file_counts[id] > 1 for id in lines))
        spans = ([days[id] for id in lines if id in days] for lines in repeating)
        return gaps(self.numbers, [(min(span), max(span)) for span in spans if span])

    def matched(self) -> Matched:
        """Read the account's new entries and match all entries with the lines."""
        self._read_entries()
        accepted, until = self.books.accepted(), told_until(self.numbers)
        grace_days, withdrawn = self._chosen.grace_days, self.books.gone.values()
        decision = decide(self.lines, self.entries, grace_days, accepted, until, gone=withdrawn, since=self._since)
        return Matched(self.lines, self.entries, decision, self.wanted.scale)


def _reserved(found: Matched, item: Item, holds: Sequence[Open]) -> list[bytes] | None:
    """Return the ids of the open reservations that may be the item's payment, or None if there are too many to tell."""
    free_amounts = (
        amount for amount, state in zip(found.entries.amounts, found.decision.entries, strict=True) if state in FREE
    )
    reservation_ids = reserved_for(found.lines[item.lines[0]], item.difference, holds, free=free_amounts)
    return reservation_ids if reservation_ids or len(holds) < HOLDS_MAX else None


def _side(kept: Side | None, chosen: Side | None) -> Side:
    """Return the side on which money comes in.

    Raise `MatchingError` if the requested side differs from the stored side, because every posted entry would then look
    missing and could be booked again.
    """
    if kept is not None and chosen not in (None, kept):
        side = f"{kept.name.lower()}s"
        message = f"money comes in on the {side} of this account, as stored at the first import"
        raise Refused(f"{message}: leave --money-in out, or if that was wrong, add --change to it in `match files`")
    return kept or chosen or Side.DEBIT


def _doubt(statements: Sequence[Statement], new: Sequence[Stored]) -> str:
    """Return a note for the import message, or an empty string.

    The note says that a provider's file is missing rows, or that a statement without a number and with equal balances
    may be a second, identical one.
    """
    first, last = statements[0], statements[-1]
    if first.gap:
        return f"; {first.gap}"
    if new or first.opening is None or first.opening != last.closing or numbers_of(statements):
        return ""
    has_lines = any(statement.lines for statement in statements)
    return "; if the bank wrote another statement with identical lines, put both into one file" if has_lines else ""


def _in_order(read: dict[Path, list[Statement]]) -> list[Path]:
    paths = list(read)
    return [paths[index] for index in in_order(list(read.values()))]
