"""An account beside the statements of its bank: takes files, and tells what became of lines and entries."""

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

# What `posting-engine match` shows: counts by state, payouts, and what is open.

COLUMNS: Final = ("state", "date", "amount", "difference", "item", "reference", "text", "perhaps")
NUMBERS: Final = ("amount", "difference")
BATCH_DIGITS_MAX, SKIPPED_MAX = 5, 10
"""Longer numbers of batches, and those further apart, count nothing."""


class Matched(NamedTuple):
    """Both sides, and what became of them."""

    lines: list[Stored]
    entries: Entries
    decision: Decision
    scale: int

    def amount(self, units: int) -> str:
        """Return minor units of the account as people read them."""
        return amount_text(units, self.scale)

    def day(self, item: Item) -> date:
        """Return since when an item is open."""
        return self.lines[item.lines[0]].day if item.lines else self.entries.day(item.entries[0])


def number_of(count: int, thing: str) -> str:
    """Return how many there are of something."""
    return f"{count} {thing}" if count == 1 else f"{count} {thing}s"


def rows_of(lines: Sequence[Stored]) -> int:
    """Return how many lines there are, where a payment and its fee are one."""
    return len(lines) - sum(is_fee_of(line, before) for before, line in pairwise(lines))


def counts(found: Matched) -> dict[str, dict[str, int]]:
    """Return how many lines and entries are in each state that occurs; a payment and its fee are one line."""
    states = found.decision.lines
    lines, entries = Counter(states), Counter(found.decision.entries)
    for place, (before, line) in enumerate(pairwise(found.lines)):
        if states[place] is states[place + 1] and is_fee_of(line, before):
            lines[states[place]] -= 1
    return {
        state.value: {"lines": lines[state], "entries": entries[state]} for state in State if state in lines | entries
    }


def balances_of(found: Matched) -> dict[str, dict[str, int]]:
    """Return what the bank and our account hold before the first statement, and now, minor units; nothing without
    statements. No item tells where the first differ."""
    banks = [one for one in found.lines if is_of_bank(one)]
    states = zip(found.entries.amounts, found.decision.entries, strict=True)
    earlier = sum(amount for amount, state in states if state is State.EARLIER)
    opening = {"bank": sum(one.amount for one in banks if one.kind == Kind.OPENING), "ours": earlier}
    now = {"bank": sum(one.amount for one in banks), "ours": sum(found.entries.amounts)}
    return {"opening": opening, "now": now} if banks else {}


def before_first(found: Matched) -> str:
    """Say where the opening balance is not what our entries from before it add up to."""
    opening = balances_of(found).get("opening")
    if opening is None or opening["bank"] == opening["ours"]:
        return ""
    bank, ours = map(found.amount, opening.values())
    words = f"the first statement opens with {bank}, and our `earlier` entries add up to {ours}"
    return f"{words}: payments that were under way then, or earlier statements, may say why"


def payouts(lines: Iterable[Stored], batches: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return what each batch of a provider adds up from, minor units. batches: as `Session.batches`."""
    found: dict[str, dict[str, int]] = defaultdict(lambda: {kind.name.lower(): 0 for kind in PARTS})
    for one in lines:
        if one.kind in PARTS and one.batch in batches:
            found[one.batch][Kind(one.kind).name.lower()] += one.amount
    for batch, parts in found.items():
        parts["payment"] -= batches[batch]
        parts["other"] += batches[batch]
    return {batch: parts | {"rest": sum(parts.values())} for batch, parts in found.items()}


PARTS: Final = (Kind.PAYMENT, Kind.REFUND, Kind.FEE, Kind.OTHER, Kind.PAYOUT)


def print_matched(found: Matched, batches: Mapping[str, int], items: Sequence[Item]) -> None:
    """Print all of it for people."""
    rows = [(state, str(one["lines"]), str(one["entries"])) for state, one in counts(found).items()]
    print_table(["state", "lines", "entries"], rows, numbers=["lines", "entries"])
    for batch, parts in payouts(found.lines, batches).items():
        other = f", {found.amount(parts['other'])} other" if parts["other"] else ""
        sums = f"{found.amount(parts['payment'])} paid, {found.amount(parts['refund'])} refunded"
        total = f"{found.amount(-parts['payout'])} paid out, rest {found.amount(parts['rest'])}"
        say(f"batch {batch}: {sums}, {found.amount(parts['fee'])} fees{other}: {total}")
    if items:
        print_table(COLUMNS, [_row(found, one) for one in items], numbers=NUMBERS)
    for told in filter(None, (before_first(found), skipped_batches(found.lines))):
        click.echo(told, err=True)


def skipped_batches(lines: Iterable[Stored]) -> str:
    """Say which batches lack between those that were taken, where a provider counts them one by one."""
    lacking = [str(one) for step in _skipped(lines) for one in step]
    return f"no file had the batch {', '.join(lacking[-SKIPPED_MAX:])}: take its report" if lacking else ""


def _skipped(lines: Iterable[Stored]) -> dict[range, tuple[date, date]]:
    """Return their numbers, with the days of the payouts before and after."""
    paid = {one.batch: one.day for one in lines if one.kind == Kind.PAYOUT}
    days = {int(one): day for one, day in paid.items() if one.isdecimal() and len(one) <= BATCH_DIGITS_MAX}
    steps = {range(before + 1, after): (days[before], days[after]) for before, after in pairwise(sorted(days))}
    return {step: between for step, between in steps.items() if 0 < len(step) <= SKIPPED_MAX}


def item_json(found: Matched, item: Item) -> dict[str, object]:
    """Return what is open for programs; amounts are minor units."""
    return {
        "state": item.state.value,
        "difference": item.difference,
        "lines": [_line_json(found.lines[place]) for place in item.lines],
        "entries": [_entry_json(found.entries, place) for place in item.entries],
        "perhaps": perhaps_of(found, item),
        "together": together_of(found, item),
        "among": item.among,
    }


def gap_json(gap: Gap) -> dict[str, object]:
    """Return which of the bank's statements are missing, for programs."""
    numbers = {"first": gap.before.number + 1, "last": gap.after.number - 1}
    return numbers | {"after": str(gap.before.day), "before": str(gap.after.day)}


def hole_json(hole: Hole) -> dict[str, object]:
    """Return which lines are missing by stated balances, for programs; minor units."""
    return {"from": str(hole.first), "to": str(hole.last), "amount": hole.amount}


def hole_line(found: Matched, hole: Hole) -> str:
    """Return that in a sentence."""
    days = f"of {hole.first}" if hole.first == hole.last else f"from {hole.first} to {hole.last}"
    words = f"lines {days} that add up to {found.amount(hole.amount)}, as the files' balances say"
    return f"{words}: take a file with all of that time"


def item_line(found: Matched, item: Item) -> str:
    """Return what is open in one line."""
    return "  ".join(filter(None, _row(found, item)))


def perhaps_of(found: Matched, item: Item) -> list[str]:
    """Return what an item may be, each alone, by ids: entries, or of an entry lines."""
    return _ids(found, item, item.suggested)


def together_of(found: Matched, item: Item) -> list[str]:
    """Return what an item may be, all together, likewise."""
    return _ids(found, item, item.together)


def _ids(found: Matched, item: Item, places: Iterable[int]) -> list[str]:
    return [id_text(found.entries.id(place) if item.lines else found.lines[place].id) for place in places]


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
    """Return an item in one row: by its first line, or by its entry where the bank has none."""
    if item.lines:
        line = found.lines[item.lines[0]]
        what = [str(line.day), found.amount(line.amount), id_text(line.id), line.reference, line.text]
    else:
        place = item.entries[0]
        entries = found.entries
        id, amount = id_text(entries.id(place)), found.amount(entries.amounts[place])
        what = [str(entries.day(place)), amount, id, _reference(entries, place), "ours"]
    day, amount, id, reference, text = what
    perhaps = next(iter(perhaps_of(found, item)), "") or " ".join(together_of(found, item))
    if item.among and item.lines:
        perhaps = f"not ruled out: {item.among} open"
    return [item.state.value, day, amount, found.amount(item.difference), id, reference, text, perhaps]


SIDE_LINES_MAX: Final = 200
"""Of the first file, that are asked on which side money comes in."""
HOLDS_MAX: Final = 100_000
"""Of an account, that a repair looks at."""
LATE_NS: Final = 60_000_000_000
"""An entry from between two groups may be booked so long after its time, and behind later ones. What is later yet, as
after an outage of the group that decided it, is found by the balance."""


@contextmanager
def faults_told(server: Server) -> Iterator[None]:
    """Turn what goes wrong into one sentence; raises `EngineStopped` at once where the server has some groups only."""
    _ = server.ledgers  # the client asks by itself
    try:
        yield
    except Refused as refused:
        raise EngineStopped(ExitCode.REFUSED, str(refused)) from refused
    except InvalidRequest as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED
        raise EngineStopped(
            code, f"{server.address} gave no answer to all of it: {fault}; repeat the command"
        ) from fault


class Chosen(NamedTuple):
    """Which account is matched, and how."""

    account: bytes
    comes_in: Side | None
    """The side of it on which money comes in; None: as when its first statement was taken."""
    grace_days: int


class Session:
    """Keeps both sides in memory, and reads what is new."""

    def __init__(self, server: Server, client: Client, chosen: Chosen, told: Told | None = None) -> None:
        """`told`: what files cannot say themselves."""
        self._server, self._client, self._chosen, self._told = server, client, chosen, told or Told()
        self.books = Books(client, chosen.account, partial(server.ask, server.posting.ListEntries))
        self.comes_in = _side(self.books.kept_side(), chosen.comes_in)
        self.ledger = ledger_of(server, chosen.account)
        self.wanted = Wanted(server.code(self.ledger), server.scale(self.ledger))
        self.forget_entries()
        self.read_lines()
        self.batches: dict[str, int] = {}
        """Of providers, in the files that were taken; with what came in and is no sale, though of that kind."""

    def read_lines(self) -> None:
        """Read what was taken of statements, which others may have changed."""
        self.numbers = self.books.numbers()  # kept once their lines are: who reads these later has them
        self.lines = self.books.lines()
        self.files, self.banks_accounts = self.books.files(), self.books.banks_accounts()
        self._since, self._stated = self.books.empty_before(), self.books.stated()
        if (kept := self.books.kept_side()) and kept is not self.comes_in:
            self.comes_in = kept
            self.forget_entries()

    def change_side(self, comes_in: Side) -> None:
        """Keep that money comes in on a side, whatever was said before; raises `Refused` if less matches then."""
        before = self.comes_in
        if comes_in is before:
            return
        matching, repairs = dict[Side, int](), 0
        for side in (before, comes_in):
            self.comes_in = side
            self.forget_entries()
            held = self.matched().decision.held.keys()
            matching[side] = len(held - self.entries.repairs)
            repairs = repairs or len(held & self.entries.repairs)
        if matching[comes_in] < matching[before]:
            self.comes_in = before
            self.forget_entries()
            words = f"{matching[before]} of our entries match as it is, and {matching[comes_in]} would then"
            raise Refused(f"--money-in is not changed: {words}; reverse those first if they were posted wrongly")
        if (ledger := self.books.ledger()) is not None:
            self.books.keep_side(comes_in, ledger)
        wrong = f"; reverse the {number_of(repairs, 'repair')} from before, now open" if repairs else ""
        click.echo(f"money comes in on the {comes_in.name.lower()}s from now on{wrong}", err=True)

    def forget_entries(self) -> None:
        """Read all entries of ours again when they are next asked for."""
        self.entries = Entries(comes_in=self.comes_in)
        self._apart = 0
        """By how much the account's balance differs from all its entries."""

    def take_all(self, paths: Iterable[Path]) -> dict[Path, Refused]:
        """Take files, each once those are there that come before it; return the others with what is wrong with them."""
        read, refused = dict[Path, list[Statement]](), dict[Path, Refused]()
        for path in paths:
            try:
                read[path] = read_file(path, self.wanted, self._told)
            except Refused as why:
                refused[path] = why
        left = _in_order(read)
        while left:
            later = dict[Path, Refused]()
            for path in left:
                try:
                    statements = self._as_taken(read[path])
                    new = self._take(statements)
                except Refused as why:
                    later[path] = Refused(f"{path}: {why}")
                else:
                    told = f"{number_of(rows_of(new), 'new line')}{_doubt(statements, new)}"
                    left_out = f"; left out: {read[path][0].left_out}" if read[path][0].left_out else ""
                    click.echo(as_text(f"{path}: {told}{left_out}"), err=True)
            if len(later) == len(left):
                return refused | later
            left = list(later)
        return refused

    def forget(self, paths: Iterable[Path]) -> None:
        """Take back what was taken from files, the latest first; raises `Refused`."""
        read = {path: read_file(path, self.wanted, self._told) for path in paths}
        for path in reversed(_in_order(read)):
            read[path] = self._as_taken(read[path])
            try:
                found, kept = own_lines(self.books.statements, read[path], self.lines, self.books.gone, self.files)
            except Refused as why:
                raise Refused(f"{path}: {why}") from why
            if found:
                self.books.take_back(found)
                self.lines = self.books.lines()
            file = file_id(self.books.statements, read[path])
            if self.files.pop(file, None) is not None:
                self.books.forget_file(file, self._statements_ledger())
            if any(its == file for its, _ in self._stated):
                self.books.forget_stated(file, self._statements_ledger())
                self._stated = self.books.stated()
            if forgotten := (numbers_of(read[path]) - numbers_of(kept)) & self.numbers:
                self.books.forget_numbers(forgotten, self._statements_ledger())
                self.numbers -= forgotten
            click.echo(as_text(f"{path}: {number_of(len(found), 'line')} taken back"), err=True)
        if (self.banks_accounts or self._since) and not any(map(is_of_bank, self.lines)):
            self.books.forget_banks_accounts(self._statements_ledger())
            self.banks_accounts.clear()
            self._since = None

    def _as_taken(self, statements: list[Statement]) -> list[Statement]:
        return as_taken(self.books.statements, statements, self.lines, self.books.gone.values(), self.numbers)

    def _take(self, statements: list[Statement]) -> list[Stored]:
        account, gone = self.books.statements, self.books.gone
        number = new_number(statements, self.banks_accounts, chosen=self._told.number is not None)
        new = new_lines(account, statements, self.lines, self.wanted, gone, self.numbers)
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
        told = self.files.get(file, frozenset())
        if not is_told(account, statements, told, self.lines, gone):
            lines = covered(account, statements, self.lines, new)
            if lines - told:
                self.books.keep_file(file, lines, self._statements_ledger())
                self.files[file] = told | lines
        self._keep_stated(file, statements)
        if numbers := numbers_of(statements) - self.numbers:
            self.books.keep_numbers(numbers, self._statements_ledger())
            self.numbers |= numbers
        if number is not None:
            self.books.keep_banks_account(number, self._statements_ledger())
            self.banks_accounts.add(number)
        batches = Counter[str]()
        for line in (line for one in statements for line in one.lines if line.batch):
            batches[line.batch] += line.amount if line.is_no_sale and line.kind is Kind.PAYMENT else 0
        self.batches |= batches
        return new

    def _keep_stated(self, file: bytes, statements: Sequence[Statement]) -> None:
        """Keep the balances of a file's first and last days, and of those between that no other one has stated."""
        stated, kept = stated_in(statements), set(self._stated)
        known = {one for _, one in kept} - {*stated[:1], *stated[-1:]}
        if new := [one for one in dict.fromkeys(stated) if one not in known and (file, one) not in kept]:
            self.books.keep_stated(file, new, self._statements_ledger())
            self._stated += [(file, one) for one in new]

    def _require_side(self, first: Sequence[Stored]) -> None:
        """Raise `Refused` where the first lines say that money comes in on the other side, which is kept with them."""
        self._read_entries()
        some = first[:SIDE_LINES_MAX]
        turned = turned_of(decide(some, self.entries), self.entries)
        if len(turned) > (self.comes_in is Side.DEBIT):  # one may be posted wrongly
            other = "credits" if self.comes_in is Side.DEBIT else "debits"
            words = f"no line matches, and {some[turned[0].lines[0]].reference or 'one'} is posted the other way round"
            raise Refused(f"{words}: say --money-in {other}, or reverse what was posted wrongly")

    def _require_alone(self, new: Sequence[Stored]) -> None:
        """Take back a bank's lines that were booked behind others of which nothing was known here, and raise `Refused`
        then: somebody took the same statement meanwhile, in other words."""
        if not is_of_bank(new[0]) or self.books.turnover() == sum(abs(one.amount) for one in chain(self.lines, new)):
            return
        own, known, now = {one.id for one in new}, {one.id for one in self.lines}, self.books.lines()
        behind = dropwhile(lambda one: one.id in own or one.id in known or not is_of_bank(one), now)
        if late := [one for one in behind if one.id in own]:
            self.books.take_back(late)
            self.read_lines()
            raise Refused("another `match` took statements of this account at the same time: repeat the command")

    def _statements_ledger(self) -> int:
        """Return the ledger of statements, which the first lines make."""
        known = self.books.ledger()
        if known is not None:
            return known
        server, code = self._server, f"{self.wanted.currency}{LEDGER_SUFFIX}"
        found = next((one.number for one in server.ledgers.values() if one.code == code), None)
        if found is None:
            click.echo(as_text(f"new ledger: {code}"), err=True)
            answer = server.ask(server.admin.AddLedger, add_request(Ledger(0, code, self.wanted.scale)))
            require_in_use(answer)
            server.forget_ledgers()
            found = answer.ledger.ledger
        self.books.open(found, self.comes_in)
        return found

    def accept(self, found: Matched, id: bytes, transfers: Sequence[bytes]) -> list[bytes]:
        """Keep that a line is transfers of ours, and return the ids of those that say so; raises `EngineStopped` where
        one is unknown, and `Refused` where another line has it."""
        ledger = self.books.ledger()
        line = next((place for place, one in enumerate(found.lines) if one.id == id), None)
        if ledger is None or line is None:
            raise EngineStopped(ExitCode.USAGE, f"{id_text(id)} is no line of this account's statements")
        entries = list[int]()
        for transfer in transfers:
            place = found.entries.place(transfer)
            if place is None:
                raise EngineStopped(ExitCode.USAGE, f"{id_text(transfer)} is no entry of this account")
            entries.append(place)
        if (other := taken(found.decision, found.entries, line, entries)) is not None:
            free = ", ".join(id_text(found.entries.id(place)) for place in other.free)
            words = f"{id_text(found.entries.id(other.entry))} is line {id_text(found.lines[other.line].id)} already"
            raise Refused(f"{words}; still free of its amount: {free or 'none'}")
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
        """Post what an item lacks, and return that; raises `EngineStopped` if it is refused, and `Refused` where that
        amount may be booked already, but `anyway`; `checked` is enough where nothing in particular looks like it.
        `dated`: on the item's day, closed or not."""
        known = None if anyway else better_accepted(found.decision, found.lines, found.entries, item)
        if known is not None:
            raise Refused(f"nothing was posted: {self._advice(found, *known)}, and --anyway posts all the same")
        if item.state is State.DUPLICATE and item.lines and not anyway:
            words = "nothing was posted: a line of this reference and amount is booked already"
            how = "if files told one payment twice, --forget one of them; if it was paid twice, --anyway posts it"
            raise Refused(f"{words}; {how}")
        some = () if anyway or not item.lines else islice(self._client.holds(self._chosen.account), HOLDS_MAX)
        holds = list(reserved(some, self._chosen.account, self.comes_in))
        held = _reserved(found, item, holds) if holds else []
        if held:
            words = f"nothing was posted: it may be what {' and '.join(map(id_text, held))} reserved"
            raise Refused(f"{words}; a commit would book it once more: commit first, or --anyway posts all the same")
        against = [] if anyway else self._doubts(found, item, holds)
        if likely := next((one for one in against if one.is_likely), None):
            raise Refused(f"nothing was posted: {likely.words}; else say --anyway")
        if (item.among or held is None) and not (anyway or checked):
            which = f"open entries ({item.among})" if item.among else "open reservations"
            words = f"nothing was posted: nothing in particular looks like it, but sums of {which} and lines"
            raise Refused(
                f"{words} cannot be ruled out; settle those first, or look whether it is booked, and if not say"
                " --checked, which unlike --anyway still stops at what looks like it"
            )
        if against and not checked:
            raise Refused(f"nothing was posted: {against[0].words}; else say --checked")
        accounts = (self._chosen.account, other)
        transfer = repair_of(item, found.lines, found.entries, accounts, self.ledger, self.comes_in)
        if dated:
            transfer = replace(
                transfer, effective_at=ClosedDay(found.day(item).toordinal(), 0).date_ns, flags=Flag.LATE
            )
        transfer = with_free_id(self._client, transfer, found.entries)
        result = self._client.post_transfer(transfer)
        if is_conflict(result.outcome):
            words = f"{id_text(result.id)} repaired this with another account meanwhile"
            raise EngineStopped(ExitCode.REFUSED, f"{words}: reverse that first if it was the wrong one")
        if not result.posted:
            words = f"{id_text(result.id)} was refused, {result.outcome.name}: {meaning_of(result.outcome)}"
            raise EngineStopped(ExitCode.REFUSED, f"{words}; mend that, or choose another account, and ask again")
        return transfer

    def _doubts(self, found: Matched, item: Item, holds: Iterable[Open]) -> list[Doubt]:
        lacking = [(one.first, one.last) for one in self.holes()]
        lacking += ((one.before.day, one.after.day) for one in self.missing())
        lacking += _skipped(found.lines).values()
        until = max(chain((one.day for one in found.lines), (one.day for one in self.numbers)), default=date.min)
        paid = max((one.day for one in found.lines if one.batch and not is_closing(one)), default=date.min)
        if until - paid <= timedelta(days=RUN_DAYS_MAX):  # a provider keeps the younger ones, whatever the bank tells
            until = paid
        is_told = is_repaired(found.decision, found.lines, found.entries, item)
        later = () if is_told else untold(found.entries, item, lacking, until, self._chosen.grace_days)
        days = {one.day for one in found.lines} | {one.day for one in self.numbers}
        back = forgotten(found.entries, item, self.books.gone.values(), days)
        return [*back, *doubts(found.decision, found.lines, found.entries, item, holds), *later]

    def _advice(self, found: Matched, line: bytes, entries: Sequence[bytes]) -> str:
        """Say which entries a line may be, and print no command that would tie it to another line's in vain."""
        told = settled_by(found.decision, found.lines, found.entries, line, entries)
        which = f"line {id_text(line)}"
        if told.lines[1:]:
            which = f"lines {' and '.join(map(id_text, told.lines))} together"
        words = f"{which} may be {' and '.join(map(id_text, entries))}"
        words += ", which no other line has" if told.is_free else ", which other lines have in part"
        if told.lines[1:]:
            amounts = [found.amount(one.amount) for one in found.lines if one.id in told.lines]
            words += f" (the lines are {', '.join(amounts)}, and may add up by chance)"
        if told.rest and not told.is_free:
            return f"{words}; settle those first"
        rest = f"{' '.join(map(id_text, entries))} --account {id_text(self._chosen.account)}"
        accept = " and then ".join(f"`posting-engine match accept {id_text(one)} {rest}`" for one in told.lines)
        left = f", which leaves a difference of {found.amount(told.rest)}" if told.rest else ""
        return f"{words}; {accept} says so{left}"

    def book_differences(self, tolerance: int, other: bytes) -> None:
        """Post each difference of linked amounts up to a tolerance, minor units."""
        found = self.matched()
        for item in list(found.decision.items()):
            is_small = is_tolerated(item, found.lines, found.entries, tolerance)
            if is_small and better_accepted(found.decision, found.lines, found.entries, item) is None:
                self.repair(found, item, other, anyway=True)
                click.echo(as_text(f"a difference of {found.amount(item.difference)} is booked"), err=True)

    def _read_entries(self) -> None:
        """Read what is new of our entries, or all where that is not what the balance has moved by."""
        balance = self.books.balance()
        for page in self.books.entries(max(self.entries.last_ns - LATE_NS, 0)):
            self.entries.extend(page)
        if self._difference(balance) != self._apart and self.books.balance() == balance:  # else more came meanwhile
            self.forget_entries()
            for page in self.books.entries():
                self.entries.extend(page)
            self._apart = self._difference(balance)

    def _difference(self, balance: int) -> int:
        return (balance if self.comes_in is Side.CREDIT else -balance) - sum(self.entries.amounts)

    def holes(self) -> list[Hole]:
        """Return where the balances that files stated say that lines are missing."""
        return holes(self._stated, self.lines, self.files, self._since)

    def missing(self) -> list[Gap]:
        """Return where the bank's numbers say that statements are missing."""
        if not gaps(self.numbers):
            return []
        days = {one.id: one.day for one in self.lines}
        told = Counter(chain(*self.files.values()))
        repeating = (lines for lines in self.files.values() if any(told[id] > 1 for id in lines))
        spans = ([days[id] for id in lines if id in days] for lines in repeating)
        return gaps(self.numbers, [(min(one), max(one)) for one in spans if one])

    def matched(self) -> Matched:
        """Read what is new of our entries, and decide."""
        self._read_entries()
        accepted, until = self.books.accepted(), told_until(self.numbers)
        grace_days, gone = self._chosen.grace_days, self.books.gone.values()
        decision = decide(self.lines, self.entries, grace_days, accepted, until, gone=gone, since=self._since)
        return Matched(self.lines, self.entries, decision, self.wanted.scale)


def _reserved(found: Matched, item: Item, holds: Sequence[Open]) -> list[bytes] | None:
    """Return the open reservations that a line may be, by ids: they are no entries yet. None: it is not known."""
    free = (one for one, state in zip(found.entries.amounts, found.decision.entries, strict=True) if state in FREE)
    held = reserved_for(found.lines[item.lines[0]], item.difference, holds, free=free)
    return held if held or len(holds) < HOLDS_MAX else None


def _side(kept: Side | None, chosen: Side | None) -> Side:
    """Return on which side money comes in; raises `Refused` where somebody now says another one than before, for all
    that was posted would look missing, and be booked again."""
    if kept is not None and chosen not in (None, kept):
        side = f"{kept.name.lower()}s"
        words = f"money comes in on the {side} of this account, as its statements were taken"
        raise Refused(f"{words}: leave --money-in out, or if that was wrong, add --change to it in `match files`")
    return kept or chosen or Side.DEBIT


def _doubt(statements: Sequence[Statement], new: Sequence[Stored]) -> str:
    """Say what to do where a statement may be another one than that which says the same: no balance and no number can
    tell. Or that a provider's file lacks rows."""
    first, last = statements[0], statements[-1]
    if first.gap:
        return f"; {first.gap}"
    if new or first.opening is None or first.opening != last.closing or numbers_of(statements):
        return ""
    again = any(one.lines for one in statements)
    return "; if the bank wrote another statement that says the same, put both into one file" if again else ""


def _in_order(read: dict[Path, list[Statement]]) -> list[Path]:
    paths = list(read)
    return [paths[place] for place in in_order(list(read.values()))]
