"""Which lines and entries belong together: references decide, amounts only suggest. The same of the same books."""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

from apps.matching.entries import Entries, Key, keys_of, keys_within
from apps.matching.lines import Kind, Stored, is_closing, is_fee_of, is_of_bank
from apps.matching.suggestions import SEARCHED_MAX, WITHIN_DAYS, EverySum, Names, Part, Sums

# What references link: a line with an entry of ours, a payout with the bank's line, a repair with what it repairs.

PAYOUT_WORD_CHARACTERS_MIN: Final = 6

Accepted = Sequence[tuple[bytes, bytes]]
"""Lines with the entries that somebody said they are, by ids."""


class Component(NamedTuple):
    """Lines and entries that belong together, by places."""

    lines: list[int]
    entries: list[int]


def places_of_accepted(lines: Sequence[Stored], entries: Entries, accepted: Accepted) -> list[tuple[int, int]]:
    """Return lines with the entries that somebody said they are, by places, but what is gone."""
    places = {id: place for place, one in enumerate(lines) for id in (one.id, *one.earlier)} if accepted else {}
    known = ((places[line], entries.places(transfer)[:1]) for line, transfer in accepted if line in places)
    return [(line, entry) for line, found in known for entry in found]


def inherited(lines: Sequence[Stored], entries: Entries, gone: Iterable[Stored]) -> Iterator[tuple[int, int]]:
    """Yield lines with the repairs of those that they correct, by places: lines that were taken back, and had the same
    reference within days, or the same day and text."""
    repaired = [one for one in gone if one.id in entries]
    if not repaired:
        return
    again = {id for one in lines for id in one.earlier}
    heirs: dict[str, list[int]] = {_likeness(one): [] for one in repaired}
    for place, line in enumerate(lines):
        if line.kind != Kind.OPENING and _likeness(line) in heirs:
            heirs[_likeness(line)].append(place)
    had = {place for found in heirs.values() for place in found if any(id in entries for id in lines[place].earlier)}
    for old in (one for one in repaired if one.id not in again):
        ranked = [
            (apart, place in had, abs(lines[place].amount - old.amount), place)
            for place in heirs[_likeness(old)]
            if lines[place].kind == old.kind and (apart := abs((lines[place].day - old.day).days)) <= NEAR_DAYS
        ]
        if ranked:
            heir = min(ranked)[-1]
            had.add(heir)
            yield from ((heir, entry) for entry in entries.places(old.id))


def _likeness(line: Stored) -> str:
    return (line.reference or line.description).casefold()


def linked(
    lines: Sequence[Stored], entries: Entries, accepted: Sequence[tuple[int, int]]
) -> tuple[list[Component], list[int]]:
    """Return what is linked, or of a batch, and the other lines; entries that nothing links are in neither.

    accepted: lines with entries, by places.
    """
    links = _Links()
    payouts, named = _payouts(lines), {line for line, _ in accepted}
    for place, line in enumerate(lines):
        if line.kind != Kind.OPENING:
            if line.batch or line.kind == Kind.PAYOUT or place in named:
                links.top(place)  # in the order of the lines, whatever joins it later
            _link_line(links, place, lines, entries, payouts)
    for entry, other in entries.followers():
        links.join(~entry, ~other)
    for said, entry in accepted:
        links.join(said, ~entry)
    alone = [place for place, line in enumerate(lines) if place not in links and line.kind != Kind.OPENING]
    return links.components(), alone


class _Links:
    """Joins lines, by their places, and entries, by the complements of theirs."""

    def __init__(self) -> None:
        self._above: dict[int, int] = {}
        self.whole: set[Key] = set()
        """Keys whose entries are joined already."""

    def __contains__(self, one: int) -> bool:
        """Whether it was seen."""
        return one in self._above

    def top(self, one: int) -> int:
        """Return what stands for all that one is joined with."""
        above = self._above
        above.setdefault(one, one)
        while above[one] != one:
            above[one] = above[above[one]]
            one = above[one]
        return one

    def join(self, one: int, other: int) -> None:
        """Say that two belong together."""
        self._above[self.top(other)] = self.top(one)

    def components(self) -> list[Component]:
        """Return all that was seen."""
        found: dict[int, Component] = defaultdict(lambda: Component([], []))
        for one in list(self._above):
            component = found[self.top(one)]
            if one >= 0:
                component.lines.append(one)
            else:
                component.entries.append(~one)
        return list(found.values())


def _link_line(
    links: _Links, place: int, lines: Sequence[Stored], entries: Entries, payouts: Mapping[Key, Sequence[int]]
) -> None:
    line = lines[place]
    if not is_of_bank(line):
        payouts = {}
    for key in _keys(line, entries.words_max):
        if key in entries:
            found = entries.places(key)
            for entry in found[:1] if key in links.whole else found:
                links.join(place, ~entry)
            links.whole.add(key)
        for payout in payouts.get(key, ()) if payouts else ():
            if lines[payout].amount == -line.amount:
                links.join(place, payout)


def _keys(line: Stored, words_max: int) -> Iterator[Key]:
    yield line.id
    yield from line.earlier
    yield from keys_of(line.reference)
    yield from keys_within(f"{line.reference} {line.text}", words_max)
    if line.batch:
        yield f"batch {line.batch}".casefold()


def _payouts(lines: Sequence[Stored]) -> dict[Key, list[int]]:
    """Return a provider's payouts by the words that the bank may repeat."""
    found: dict[Key, list[int]] = defaultdict(list)
    for place, line in enumerate(lines):
        if line.kind == Kind.PAYOUT:
            for key in set(keys_within(f"{line.reference} {line.text}")):
                if isinstance(key, str) and len(key) >= PAYOUT_WORD_CHARACTERS_MIN:
                    found[key].append(place)
    return found


# Pairs of lines and entries of one amount, by their days: nearer ones first, and each in one pair at most.


def pairs(
    lines: list[int],
    entries: list[int],
    days: tuple[Sequence[int], Sequence[int]],
    widest: Sequence[int | None],
) -> Iterator[tuple[int, int]]:
    """Take pairs out of lines and entries, places of one amount, and leave the rest in order of their days.

    days: of all lines, and of all entries; widest: how many days a pair may lie apart at first, and then; None: any.
    """
    line_days, entry_days = days
    lines.sort(key=line_days.__getitem__)
    entries.sort(key=entry_days.__getitem__)
    for near in widest:
        if not (lines and entries):
            return
        left, passed, at = list[int](), list[int](), 0
        for line in lines:
            while near is not None and at < len(entries) and entry_days[entries[at]] < line_days[line] - near:
                passed.append(entries[at])
                at += 1
            if at < len(entries) and (near is None or entry_days[entries[at]] <= line_days[line] + near):
                yield line, entries[at]
                at += 1
            else:
                left.append(line)
        lines[:], entries[:] = left, [*passed, *entries[at:]]


# What has the same amount and no reference: a suggestion, and never more.

NEAR_DAYS: Final = 5
"""So far apart the same payment may be booked on both sides; what has its reference and amount later is another one."""
EARLY_DAYS: Final = 21
"""So long before a line an entry from before the first statement may be it, whatever the opening balance says."""
SHOWN_MAX: Final = 3
Dated = list[tuple[int, int]]
"""(day, place), in order."""


class Suggestions:
    """Lines and entries without a reference that decides, by their amounts.

    Of equal ones each is offered another one first, as long as there are enough: who takes what is offered first takes
    nothing twice.
    """

    def __init__(self, wanted: Mapping[int, int], days: Sequence[int], entries: Entries, free: Sequence[int]) -> None:
        """wanted: lines with the amounts that they lack; days: of all lines; free: entries that no line has."""
        self._wanted, self._days, self._of = wanted, days, entries
        self._lines: dict[int, Dated] = defaultdict(list)
        amounts = {entries.amounts[place] for place in free}
        for place, amount in wanted.items():
            if amount in amounts:
                self._lines[amount].append((days[place], place))
        self._entries: dict[int, Dated] = defaultdict(list)
        for place in free:
            if entries.amounts[place] in self._lines:
                self._entries[entries.amounts[place]].append((entries.days[place], place))
        for dated in (*self._lines.values(), *self._entries.values()):
            dated.sort()
        self._entry_of = dict(self._first())
        self._line_of = {entry: line for line, entry in self._entry_of.items()}

    def _first(self) -> Iterator[tuple[int, int]]:
        """Yield lines with the entries that are offered to them first."""
        for amount, dated in self._entries.items():
            lines, entries = [place for _, place in self._lines[amount]], [place for _, place in dated]
            yield from pairs(lines, entries, (self._days, self._of.days), (0, NEAR_DAYS, WITHIN_DAYS))

    def entries_for(self, line: int) -> Iterator[int]:
        """Yield a few entries that a line may be."""
        return _offered(self._entry_of.get(line), self._entries.get(self._wanted[line], []), self._days[line])

    def lines_for(self, entry: int) -> Iterator[int]:
        """Yield a few lines that an entry may be."""
        return _offered(self._line_of.get(entry), self._lines.get(self._of.amounts[entry], []), self._of.days[entry])

    def is_first(self, entry: int) -> bool:
        """Whether an entry is the first that is offered to some line."""
        return entry in self._line_of

    def has_first(self, line: int) -> bool:
        """Whether a line is offered an entry that no other one is offered first."""
        return line in self._entry_of

    def has_line(self, entry: int) -> bool:
        """Whether an entry may be one of the lines."""
        return self._of.amounts[entry] in self._lines and next(self.lines_for(entry), None) is not None


def _offered(first: int | None, dated: Dated, day: int) -> Iterator[int]:
    if first is not None:
        yield first
    others = (place for place in _near(dated, day) if place != first)
    yield from islice(others, SHOWN_MAX - (first is not None))


def _near(dated: Dated, day: int) -> Iterator[int]:
    start = bisect_left(dated, (day - WITHIN_DAYS, -1))
    for found, place in dated[start : start + SHOWN_MAX]:
        if found <= day + WITHIN_DAYS:
            yield place


# The states of lines and entries: each has exactly one.


class State(Enum):
    """What became of a bank's line, or of an entry of ours."""

    MATCHED = "matched"
    """One line, one entry, the same amount, linked by a reference."""
    GROUPED = "grouped"
    """Several that references link, and that add up to the same on both sides."""
    TIMING = "timing"
    """An entry of ours that the next statements may still have."""
    MISSING_HERE = "missing here"
    """A line without an entry of ours, and for certain no sum of open ones."""
    MISSING_THERE = "missing there"
    """An entry of ours that the bank should have told by now."""
    AMOUNT_DIFFERS = "amount differs"
    """References link them, and the sums are not the same."""
    DUPLICATE = "duplicate"
    """The same reference and amount once more, within days, on one side only."""
    AMBIGUOUS = "ambiguous"
    """No reference decides, but the other side may have it: by its amount, by several together, or by what its text
    names."""
    EARLIER = "earlier"
    """The opening balance of the first statement, and entries from before it."""


SETTLED: Final = frozenset({State.MATCHED, State.GROUPED, State.EARLIER})
EXPECTED: Final = SETTLED | {State.TIMING}
"""Nobody has to do anything about these."""


GRACE_DAYS: Final = 3


class Item(NamedTuple):
    """What somebody has to look at: lines and entries that share a state, by their places."""

    state: State
    lines: tuple[int, ...]
    entries: tuple[int, ...]
    difference: int
    """What the bank has more than our account, minor units: a repair posts it."""
    suggested: tuple[int, ...] = ()
    """Entries (of an entry: lines) that no other has, and that have the amount of the difference."""
    together: tuple[int, ...] = ()
    """Where none has: entries (of an entry: lines) that make it up with each other, or that its text names."""
    among: int = 0
    """Where nothing is known to be it, and that nothing is is not certain: among how many open entries."""


class Decision(NamedTuple):
    """A state for each line and each entry, by their places."""

    lines: list[State]
    entries: list[State]
    linked: list[Item]
    """What is open among those that references link, and all open lines."""
    suggested: Suggestions
    amounts: Sequence[int]
    """Of the entries."""
    held: Mapping[int, Sequence[int]]
    """The entries that are settled with lines, and these."""
    sums: Mapping[str, int]
    """Batches whose payout may be booked as one sum, for there is such an entry, and the bank's lines of them."""
    parts: Mapping[int, Sequence[int]]
    """Entries that may be a part of what a line sums up, and the lines."""
    among: int
    """As of an `Item`, for entries: each may be a part of a line that has it."""

    def items(self) -> Iterator[Item]:
        """Yield all that is open."""
        yield from self.linked
        linked = {place for one in self.linked for place in one.entries}
        for place, state in enumerate(self.entries):
            if state not in EXPECTED and place not in linked:
                found = tuple(self.suggested.lines_for(place)) if state is State.AMBIGUOUS else ()
                together = () if found else tuple(self.parts.get(place, ()))
                yield Item(
                    state, (), (place,), -self.amounts[place], found, together, 0 if found or together else self.among
                )


def decide(
    lines: Sequence[Stored],
    entries: Entries,
    grace_days: int = GRACE_DAYS,
    accepted: Accepted = (),
    told_until: date | None = None,
    *,
    gone: Iterable[Stored] = (),
    since: date | None = None,
) -> Decision:
    """Give each line and each entry its state.

    grace_days: how long after an entry's date the bank may still tell it. told_until: the last day of all statements,
    where that is known: they may have no lines. gone: lines that were taken back. since: the first day of all
    statements, where they open with nothing.
    """
    return _Deciding(lines, entries, accepted, gone, since).decided(grace_days, told_until)


class _Dated:
    """Amounts with the days on which they were booked, but for those that came back: they may be sent again."""

    def __init__(self, booked: Iterable[tuple[int, int]]) -> None:
        self._days: dict[int, list[int]] = defaultdict(list)
        for amount, day in sorted(booked):
            self._days[amount].append(day)
        returned = {amount: len(self._days.get(-amount, ())) for amount in self._days}
        self._days = {amount: left for amount, days in self._days.items() if (left := days[returned[amount] :])}

    def has(self, amount: int) -> bool:
        """Whether the amount was booked on any day."""
        return amount in self._days

    def has_near(self, amount: int, day: int) -> bool:
        """Whether the amount was booked within `NEAR_DAYS`."""
        days = self._days.get(amount, [])
        place = bisect_left(days, day - NEAR_DAYS)
        return place < len(days) and days[place] <= day + NEAR_DAYS


def _places(parts: Iterable[Part]) -> tuple[int, ...]:
    return tuple(place for one in parts for place in one.places)


def _short(sums: Iterable[Sums], amount: int, day: int) -> tuple[int, ...] | None:
    """Return entries of which a little was kept on the way; None where so many are about the amount that one is."""
    near = [(one, short) for one in sums if (short := one.nearly(amount, day))]
    return next((_places(short) for one, short in near if not one.is_crowded(amount, day)), None) if near else ()


class _Deciding:
    def __init__(
        self, lines: Sequence[Stored], entries: Entries, accepted: Accepted, gone: Iterable[Stored], since: date | None
    ) -> None:
        self._lines, self._entries = lines, entries
        self._accepted = places_of_accepted(lines, entries, accepted)
        said = {entry for _, entry in self._accepted}
        heirs = {entry: line for line, entry in inherited(lines, entries, gone) if entry not in said}
        self._days = array("i", (one.day.toordinal() for one in lines))
        self._line_states = [State.EARLIER if one.kind == Kind.OPENING else State.MISSING_HERE for one in lines]
        self._entry_states = [State.TIMING] * len(entries)
        self._open: list[Item] = []
        self._named = dict(entries.followers())
        """An entry -> the one that it reverses or repairs."""
        self._repairs = heirs | {
            entry: place
            for place, one in enumerate(lines)
            for id in (one.id, *one.earlier)
            for entry in entries.places(id)
        }
        """An entry -> the line that it repairs."""
        self._said = {entry: line for line, entry in reversed(self._accepted)}
        """An entry -> the line that somebody said it is, the first of several."""
        self._accepted += [(line, entry) for entry, line in heirs.items()]
        self._held: dict[int, Sequence[int]] = {}
        self._told_twice: dict[int, str] = {}
        """The bank's lines of payouts without an entry -> their batches."""
        self._parts: dict[int, list[int]] = defaultdict(list)
        self._among = 0
        self._told = {day for day, one in zip(self._days, lines, strict=True) if is_of_bank(one)}
        self._told = self._told or {one.day.toordinal() for one in lines if not is_closing(one)} or set(self._days)
        """Where the bank tells anything, a provider's days do not count: they may be of before, or after."""
        if since and not any(one.kind == Kind.OPENING for one in lines):
            self._told = {since.toordinal(), *(self._told if any(map(is_of_bank, lines)) else ())}

    def decided(self, grace_days: int, told_until: date | None) -> Decision:
        """Settle what references link, then what a payout sums up; say why the rest is open."""
        components, alone = linked(self._lines, self._entries, self._accepted)
        rests = [(one, rest) for one in components if any(rest := self._without_pairs(one))]
        del components
        self._close_batches(rests)
        for whole, rest in rests:
            if not whole.entries and len(whole.lines) == 1:
                alone += rest.lines
            elif rest.lines or rest.entries:
                self._explain(whole, rest)
        self._tell(Component(sorted(alone), []))
        loose = [place for place, state in enumerate(self._entry_states) if state is State.TIMING]
        again = [place for one in self._open if not one.lines for place in one.entries]
        lacking = self._lacking()
        found = Suggestions(lacking, self._days, self._entries, [*loose, *again])
        items = self._with_sums([self._with_suggestions(one, found) for one in self._open], [*loose, *again], found)
        self._judge_by_date(loose, found, grace_days, told_until)
        payouts = ((batch, line) for line, batch in self._told_twice.items() if line in lacking)
        sums = {batch: line for batch, line in payouts if next(found.entries_for(line), None) is not None}
        states, amounts = (self._line_states, self._entry_states), self._entries.amounts
        return Decision(*states, items, found, amounts, self._held, sums, self._parts, self._among)

    def _lacking(self) -> dict[int, int]:
        """Return lines with the amounts for which an entry is looked for: what is open, and payouts of which no part is
        booked, for they may be as one sum."""
        found = {one.lines[0]: one.difference for one in self._open if one.lines}
        open_of = Counter[str]()
        for place, amount in found.items() if self._told_twice else ():
            open_of[self._lines[place].batch] += amount
        amounts = {place: self._lines[place].amount for place in self._told_twice}
        return found | {place: one for place, one in amounts.items() if open_of[self._told_twice[place]] == one}

    def _with_suggestions(self, item: Item, found: Suggestions) -> Item:
        if not item.lines:
            return item._replace(suggested=tuple(found.lines_for(item.entries[0])))
        entries = tuple(found.entries_for(item.lines[0]))
        if not entries:
            return item
        if item.state is not State.MISSING_HERE:
            return item._replace(suggested=entries)
        self._line_states[item.lines[0]] = State.AMBIGUOUS
        return item._replace(state=State.AMBIGUOUS, suggested=entries)

    def _with_sums(self, items: Sequence[Item], free: Sequence[int], offered: Suggestions) -> list[Item]:
        """Return what is open with what explains it together, where no entry does alone: a repair would book it again.

        free: entries that no line has. Those that are linked with too little count for the rest of them.
        """
        amounts, days = self._entries.amounts, self._entries.days
        rests = [one for one in items if one.lines and one.entries]
        lacking = {one.lines[0]: one for one in items if one.lines and not one.suggested} if free or rests else {}
        if not lacking:
            return list(items)
        ours = [Part(days[place], amounts[place], (place,)) for place in free]
        first = min(self._days)
        # Among all of them, a further search would find too much by chance.
        spare = [one for one in ours if one.day >= first - EARLY_DAYS and not offered.is_first(one.places[0])]
        since = Sums(one for one in spare if one.day >= first)
        ours += [Part(self._days[one.lines[0]], -one.difference, one.entries) for one in rests]
        names, sums, far = Names(self._entries, free, _places(spare)), Sums(ours), Sums(spare)
        parts = Sums(Part(self._days[place], one.difference, (place,)) for place, one in lacking.items())
        part_of = dict[int, tuple[int, ...]]()
        for one in ours if len(lacking) > 1 else ():
            for part in parts.of_whole(one.amount, one.day, len(ours)):
                part_of.setdefault(part.places[0], one.places)
        found, unsure, totals = dict[int, tuple[int, ...]](), set[int](), far.totals()
        for place, item in lacking.items():
            line, own, day = self._lines[place], set(item.entries), self._days[place]
            named = self._named_by(item, names)
            together = _places(sums.of(item.difference, day, several=False))
            if own & set(together):
                together = ()
            if named and (not together or sum(amounts[one] for one in named) == item.difference):
                together = named
            late = far.of_any_day(item.difference) if day <= first + EARLY_DAYS else ()
            if not late or late[0].day < day - EARLY_DAYS:
                late = since.of_any_day(item.difference)
            found[place] = together or part_of.get(place) or _places(late or far.of_many(item.difference, day))
            if not (found[place] or own):
                told = _places(far.told_in(line.text, item.difference, day))
                short = told or _short((far, totals, far.few_of(item.difference, day)), item.difference, day)
                found[place] = short or ()
                unsure.update([place] if short is None else [])
        in_parts = {place for place, whole in part_of.items() if found[place] is whole}
        summed = {entry for place, together in found.items() if place not in in_parts for entry in together}
        found |= {place: () for place in in_parts if not summed.isdisjoint(found[place])}  # another line's, as it is
        left = [place for place, together in found.items() if not together]
        if len(left) > 1 and (total := sum(lacking[place].difference for place in left)):  # several for several
            found |= dict.fromkeys(left, _places(far.of(total, self._days[left[-1]])))
        left = [place for place in left if not found[place]]
        ours = self._outstanding(ours)
        for place, certain in self._tried([lacking[one] for one in left], items, ours, offered) if ours else ():
            found[place] = certain or ()
            unsure.update([] if certain else [place])
        self._among = max(len(ours), 1) if any(not found[place] for place in unsure) else 0
        return [self._explained(one, found, unsure) if one.lines else one for one in items]

    def _named_by(self, item: Item, names: Names) -> tuple[int, ...]:
        """Return the further entries that an item's line names, unless they would make a difference greater."""
        line, linked = self._lines[item.lines[0]], (self._entries.keys[one] for one in item.entries)
        named = tuple(one for one in names.within(f"{line.reference} {line.text}", linked) if one not in item.entries)
        rest = item.difference - sum(self._entries.amounts[one] for one in named)
        return () if item.entries and abs(rest) >= abs(item.difference) else named

    def _outstanding(self, ours: list[Part]) -> list[Part]:
        """Return what is open without what came before the first statement, if its opening balance is just that: last
        month's fee is not this month's. Else any of it may still be under way."""
        first = min(self._told)
        opening = sum(one.amount for one in self._lines if one.kind == Kind.OPENING)
        is_told = opening == sum(one.amount for one in ours if one.day < first)
        return [one for one in ours if one.day >= first] if is_told else ours

    def _tried(
        self, left: Sequence[Item], items: Sequence[Item], ours: Sequence[Part], offered: Suggestions
    ) -> Iterator[tuple[int, tuple[int, ...] | None]]:
        """Yield those lines of `left` of which it is not certain that they are no sum of open entries, and no part of
        one: with the entries, or None where these are not known."""
        if not left:
            return
        entries = EverySum(ours)
        lines = EverySum(Part(0, one.difference, one.lines[:1]) for one in items if one.lines)
        amounts = sorted({one.amount for one in ours if not offered.is_first(one.places[0])})
        wholes = [one for one in amounts if lines.of(one) != ()]
        """The amounts of entries that lines may add up to."""
        is_few = len(lines.parts) <= SEARCHED_MAX and len(wholes) <= SEARCHED_MAX
        for item in left:
            amount, found = item.difference, entries.of(item.difference)
            if found and item.entries in [one.places for one in found]:  # what it lacks itself
                is_tried = len(ours) <= SEARCHED_MAX
                found = EverySum(one for one in ours if one.places != item.entries).of(amount) if is_tried else None
            if found != ():
                yield item.lines[0], None if found is None else _places(found)
            elif is_few:
                if any(lines.of(one - amount) != () for one in wholes):
                    yield item.lines[0], None
            elif any(lines.may_have(one, amount) for one in (*wholes[:1], *wholes[-1:])):
                yield item.lines[0], None

    def _explained(self, item: Item, found: Mapping[int, tuple[int, ...]], unsure: Collection[int]) -> Item:
        line = item.lines[0]
        together = found.get(line, ())
        if not together and line not in unsure:
            return item
        for entry in together:
            self._parts[entry].append(line)
        item = item._replace(together=together, among=0 if together else self._among)
        if item.state is not State.MISSING_HERE:
            return item
        self._line_states[line] = State.AMBIGUOUS
        return item._replace(state=State.AMBIGUOUS)

    def _match(self, line: int, entry: int) -> None:
        self._line_states[line] = self._entry_states[entry] = State.MATCHED
        self._held[entry] = (line,)

    def _without_pairs(self, whole: Component) -> Component:
        """Match equal amounts one to one, then what is left if it adds up to the same; return what still is."""
        if len(whole.lines) == 1 and len(whole.entries) == 1 and not self._difference(whole):  # most are
            self._match(whole.lines[0], whole.entries[0])
            return Component([], [])
        if len(whole.lines) == 1 and not whole.entries:
            return whole
        by_amount: dict[int, Component] = defaultdict(lambda: Component([], []))
        rest = Component([], [])
        for place in self._without_undone(whole.entries):
            amount, repaired = self._entries.amounts[place], self._repairs.get(place)
            if repaired is None:
                by_amount[amount].entries.append(place)
            elif self._lines[repaired].amount == amount and not self._is_matched(repaired):
                self._match(repaired, place)
            else:
                rest.entries.append(place)  # makes several add up, and is no other line's
        for place in whole.lines:
            if self._line_states[place] is not State.MATCHED:
                by_amount[self._lines[place].amount].lines.append(place)
        for same in by_amount.values():
            self._match_accepted(same)
            for line, entry in pairs(*same, (self._days, self._entries.days), (NEAR_DAYS, None)):
                self._match(line, entry)
            rest.lines.extend(same.lines)
            rest.entries.extend(same.entries)
        self._cancel(rest.entries)
        return self._grouped(rest)

    def _without_undone(self, entries: Sequence[int]) -> list[int]:
        """Return entries without the repairs that somebody reversed: their lines are open again."""
        gone = set[int]()
        for place in entries:
            named = self._named.get(place)
            if named in self._repairs and self._entries.amounts[place] == -self._entries.amounts[named]:
                self._entry_states[place] = self._entry_states[named] = State.GROUPED
                gone |= {place, named}
        return [place for place in entries if place not in gone]

    def _cancel(self, rest: list[int]) -> None:
        """Take out entries that another one took back before the bank knew of them."""
        left = set(rest)
        for place in rest:
            named = self._named.get(place)
            if place in left and named in left and self._entries.amounts[place] == -self._entries.amounts[named]:
                self._entry_states[place] = self._entry_states[named] = State.GROUPED
                left -= {place, named}
        rest[:] = [place for place in rest if place in left]

    def _match_accepted(self, same: Component) -> None:
        """Match what somebody said, before days decide among lines and entries of one amount."""
        if not self._said:
            return
        lines = set(same.lines)
        for entry in same.entries:
            if (line := self._said.get(entry)) in lines:
                self._match(line, entry)
                lines.remove(line)
        same.lines[:] = [place for place in same.lines if not self._is_matched(place)]
        same.entries[:] = [place for place in same.entries if not self._is_matched(~place)]

    def _grouped(self, rest: Component, *, is_booked: bool = False) -> Component:
        """Group what adds up to the same on both sides; return nothing then, else what was given.

        Lines that add up to nothing are no group by that alone: without entries they are missing here, unless what they
        explain `is_booked`, or a bank's line is a provider's payout: the same money, told twice.
        """
        if self._difference(rest) or not (rest.lines or rest.entries):
            return rest
        kinds = {self._lines[place].kind for place in rest.lines}
        if rest.lines and not (rest.entries or is_booked or kinds == {Kind.BANK, Kind.PAYOUT}):
            return rest
        state = State.MATCHED if self._is_row(rest) else State.GROUPED
        for place in rest.lines:
            self._line_states[place] = state
        for place in rest.entries:
            self._entry_states[place] = state
        if rest.lines and rest.entries:
            self._held |= dict.fromkeys(rest.entries, tuple(rest.lines))
        elif kinds == {Kind.BANK, Kind.PAYOUT}:
            batch = next(self._lines[place].batch for place in rest.lines if not is_of_bank(self._lines[place]))
            self._told_twice |= {place: batch for place in rest.lines if is_of_bank(self._lines[place])}
        return Component([], [])

    def _is_row(self, rest: Component) -> bool:
        """Whether it is one row of a provider, a payment with its fee, and the entry of what it brought."""
        lines = [self._lines[place] for place in sorted(rest.lines)]
        return len(rest.entries) == 1 and len(lines) == 2 and is_fee_of(lines[1], lines[0])

    def _difference(self, rest: Component) -> int:
        ours = sum(self._entries.amounts[place] for place in rest.entries)
        return sum(self._lines[place].amount for place in rest.lines) - ours

    def _close_batches(self, rests: Iterable[tuple[Component, Component]]) -> None:
        """Group what is left of a provider's batch, if it adds up: a payout that is booked here as one sum.

        rests: all that is linked, and what is left of it.
        """
        batches: dict[str, list[Component]] = defaultdict(list)
        booked = set[str]()
        for whole, rest in rests:
            for place in rest.lines:
                line = self._lines[place]
                if is_of_bank(line) or not line.batch:
                    continue
                if not batches[line.batch] or batches[line.batch][-1] is not rest:
                    batches[line.batch].append(rest)
                if line.kind == Kind.PAYOUT and self._is_received(whole):
                    booked.add(line.batch)
        for batch, members in batches.items():
            # Payments that are booked less their fees add up without the payout, which may come later.
            paid = [one for one in members if all(self._lines[place].kind != Kind.PAYOUT for place in one.lines)]
            for some, is_booked in ((members, batch in booked), (paid, False)):
                lines = [place for one in some for place in one.lines]
                entries = [place for one in some for place in one.entries]
                if not self._grouped(Component(lines, entries), is_booked=is_booked).lines:
                    for one in some:
                        one.lines.clear()
                        one.entries.clear()

    def _is_received(self, payout: Component) -> bool:
        """Whether the bank's line of a payout has its entry."""
        return any(self._lines[one].kind == Kind.BANK and self._is_matched(one) for one in payout.lines)

    def _explain(self, whole: Component, rest: Component) -> None:
        """Say of linked lines and entries that do not add up what is wrong."""
        amounts, days = self._entries.amounts, self._entries.days
        lines = _Dated((self._lines[one].amount, self._days[one]) for one in whole.lines if self._is_matched(one))
        matched = [one for one in whole.entries if self._is_matched(~one)]
        # A repair has the day on which somebody got to it, and stands for an entry of its line's day.
        repairs = [(amounts[one], self._days[self._repairs[one]]) for one in matched if one in self._repairs]
        entries = _Dated([*((amounts[one], days[one]) for one in matched), *repairs])
        left = Component([], [])
        for place in self._without_taken_back(rest.lines, lines):
            amount = self._lines[place].amount
            if lines.has_near(amount, self._days[place]):
                self._line_states[place] = State.DUPLICATE
                self._open.append(Item(State.DUPLICATE, (place,), (), amount))
            else:
                left.lines.append(place)
        for place in rest.entries:
            is_again = (
                entries.has(amounts[place]) if place in self._said else entries.has_near(amounts[place], days[place])
            )
            if is_again and place not in self._repairs:
                self._entry_states[place] = State.DUPLICATE
                self._open.append(Item(State.DUPLICATE, (), (place,), -amounts[place]))
            else:
                left.entries.append(place)
        left = self._grouped(left)
        if left.lines:  # under a reference that recurs, what is well behind, or only in the way, is the next one
            last = max(self._days[one] for one in left.lines)
            near, then = (self._until(left, day) for day in (last + (NEAR_DAYS if matched else EARLY_DAYS), last))
            is_nearer = then.entries and abs(self._difference(then)) < abs(self._difference(near))
            left = self._grouped(then if is_nearer else near)
        self._tell(left)

    def _until(self, some: Component, day: int) -> Component:
        """Return them without the entries of later days that a reference alone links."""
        days, tied = self._entries.days, (self._said, self._repairs, self._named)
        return Component(
            some.lines, [one for one in some.entries if days[one] <= day or any(one in its for its in tied)]
        )

    def _without_taken_back(self, places: Sequence[int], matched: _Dated) -> list[int]:
        """Return lines without those that the bank told once more, and what took these back."""
        by_amount: dict[int, list[int]] = defaultdict(list)
        for place in places:
            by_amount[self._lines[place].amount].append(place)
        gone = set[int]()
        for amount, same in by_amount.items():
            again = [one for one in same if one not in gone and matched.has_near(amount, self._days[one])]
            back = [one for one in by_amount.get(-amount, ()) if one not in gone]
            for pair in pairs(again, back, (self._days, self._days), (NEAR_DAYS, None)):
                gone.update(pair)
        for place in gone:
            self._line_states[place] = State.GROUPED
        return [one for one in places if one not in gone]

    def _is_matched(self, one: int) -> bool:
        """Whether a line, or an entry by its place's complement, has its counterpart."""
        return (self._line_states[one] if one >= 0 else self._entry_states[~one]) is State.MATCHED

    def _tell(self, left: Component) -> None:
        if left.lines and left.entries:
            for place in left.lines:
                self._line_states[place] = State.AMOUNT_DIFFERS
            for place in left.entries:
                self._entry_states[place] = State.AMOUNT_DIFFERS
            difference = self._difference(left)
            self._open.append(Item(State.AMOUNT_DIFFERS, tuple(left.lines), tuple(left.entries), difference))
            return
        for place in left.lines:
            self._open.append(Item(State.MISSING_HERE, (place,), (), self._lines[place].amount))

    def _judge_by_date(
        self, loose: Iterable[int], found: Suggestions, grace_days: int, told_until: date | None
    ) -> None:
        """Say of entries without a line whether the bank may still tell them, or should have."""
        told = self._told
        if not told:
            return
        first, days = min(told), self._entries.days
        last = max([*told, told_until.toordinal() if told_until else 0]) - grace_days
        for place in loose:
            if found.has_line(place):
                self._entry_states[place] = State.AMBIGUOUS
            elif days[place] < first or (place == 0 and self._is_opening()):
                self._entry_states[place] = State.EARLIER
            elif days[place] <= last or place in self._entries.repairs:
                self._entry_states[place] = State.AMBIGUOUS if place in self._parts else State.MISSING_THERE

    def _is_opening(self) -> bool:
        """Whether the account's first entry is the opening balance, posted without a date: no payment's number."""
        key = self._entries.keys[0]
        is_numbered = bool(key) if isinstance(key, bytes) else any(map(str.isdigit, key))
        if is_numbered or min(self._entries.days) < min(self._told):
            return False
        return any(one.kind == Kind.OPENING and one.amount == self._entries.amounts[0] for one in self._lines)


# What one line has is no other line's: an entry counts once.

FREE: Final = frozenset({State.TIMING, State.MISSING_THERE, State.DUPLICATE, State.AMBIGUOUS})
"""The states of entries that no line has."""


class Taken(NamedTuple):
    """An entry that another line has, by places."""

    entry: int
    line: int
    free: list[int]
    """Entries of the same amount that no line has, a few of the nearest days."""


def taken(found: Decision, entries: Entries, line: int, asked: Collection[int]) -> Taken | None:
    """Return the first of the entries that is settled with other lines; None if a line may be all of them."""
    for entry in asked:
        lines = found.held.get(entry, ())
        if lines and line not in lines:
            return Taken(entry, lines[0], _free_like(found, entries, entry, asked))
    return None


def _free_like(found: Decision, entries: Entries, entry: int, asked: Collection[int]) -> list[int]:
    amount, day = entries.amounts[entry], entries.days[entry]
    same = (place for place, one in enumerate(entries.amounts) if one == amount and place not in asked)
    free = [place for place in same if found.entries[place] in FREE]
    return sorted(free, key=lambda place: (abs(entries.days[place] - day), place))[:SHOWN_MAX]
