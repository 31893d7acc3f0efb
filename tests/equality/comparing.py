"""Plays a history under several layouts, finds the first differing response and shrinks the history."""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import fields, replace
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any, NamedTuple

from tests.equality.acts import Act, Batch, History, Legs, Line, List, Opening, Split, Transfer, text_of
from tests.equality.cluster import Layout
from tests.equality.histories import generate_lines, list_layouts
from tests.equality.open_differences import OPEN
from tests.equality.orders import first_unexplained, one_fault_of_many
from tests.equality.play import SILENT, play

WORDS = "|".join(one.words for one in OPEN if one.words)


class Difference(NamedTuple):
    """The first line of a history whose response differs when the accounts are in separate groups."""

    lines: tuple[Line, ...]
    at: int
    together: str
    apart: str
    layout: Layout

    @property
    def kind(self) -> str:
        """A signature that differences with the same cause usually share."""
        act = self.lines[self.at].act
        word = "post" if isinstance(act, Batch) else text_of(act).split()[0]
        one, other = plain(self.together), plain(re.sub(WORDS, "", self.apart))
        pairs = zip(one.split(", "), other.split(", "), strict=False)
        first = next((pair for pair in pairs if pair[0] != pair[1]), (one, other))
        return f"{word}: {first[0]} | {first[1]}"

    @property
    def is_known(self) -> bool:
        """Whether this difference is listed in `open_differences`."""
        act, astray = self.lines[self.at].act, astray_ids(self.lines)
        legs = [leg for chain in act.chains for leg in chain] if isinstance(act, Batch) else []
        before = [line.act for line in self.lines[: self.at]]
        split = {one.name if isinstance(one, Split) else getattr(one, "then", "") for one in before}
        is_astray = any(leg.id in astray for leg in legs)
        is_split = any(split & {leg.debit, leg.credit} for leg in legs)
        fitting = (one for one in OPEN if is_astray >= one.is_astray and is_split >= one.is_split)
        return any(re.fullmatch(kind, self.kind) for one in fitting for kind in one.kinds)

    def __str__(self) -> str:
        played = "\n".join(map(str, self.lines[: self.at + 1]))
        return f"{played}\n  together: {self.together}\n  apart:    {self.apart}\n  where     {self.layout}"


def plain(told: str) -> str:
    """Replace the names and numbers in a response with placeholders."""
    return re.sub(r"\b[a-z]\d*\b", "_", re.sub(r"-?\b\d+\b", "N", told))


def differ(lines: Sequence[Line], together: Layout, apart: Layout, seed: int) -> Difference | None:
    """Return the first difference between two layouts, if any, ignoring response text that is known to differ."""
    one, other = _played(tuple(lines), together, seed), play(lines, apart, seed)
    linked, astray = linked_ids(lines), astray_ids(lines)
    for at, (expected, found) in enumerate(zip(one, other, strict=True)):
        if not is_alike(lines[at].act, expected, re.sub(WORDS, "", found), linked, astray):
            return Difference(tuple(lines), at, expected, found, apart)
    return None


@lru_cache(maxsize=1)
def _played(lines: tuple[Line, ...], together: Layout, seed: int) -> list[str]:
    """Play the reference layout, and cache its responses for the comparisons with the other layouts."""
    return play(lines, together, seed)


def linked_ids(lines: Sequence[Line]) -> set[str]:
    """Return the ids of all legs of multi-leg chains."""
    chains = [chain for line in lines if isinstance(line.act, Batch) for chain in line.act.chains]
    return {leg.id for chain in chains for leg in chain if len(chain) > 1}


def astray_ids(lines: Sequence[Line]) -> set[str]:
    """Return the ids of legs that name different accounts than their original transfer.

    The original transfer's groups record the refusals of these legs.
    """
    legs = [leg for line in lines if isinstance(line.act, Batch) for chain in line.act.chains for leg in chain]
    return {
        leg.id for leg in legs for it in legs if it.id == leg.of and (it.debit, it.credit) != (leg.debit, leg.credit)
    }


def is_alike(act: Act, one: str, other: str, linked: set[str], astray: Collection[str] = ()) -> bool:
    """Return whether two responses match, ignoring a refused chain's reason and faults from unresponsive groups.

    `linked` holds the ids of the legs of multi-leg chains. `astray` holds the ids of refusals that may be missing from
    an account's list (see `open_differences`).
    """
    if other == f"no answer: {SILENT}":
        return True
    if isinstance(act, Transfer | Legs) and act.id in linked and "POSTED" not in one + other:
        return True
    if isinstance(act, History) and act.id in linked and "POSTED" not in one + other:
        one, other = (re.sub(r"^[A-Z_]+,", "refused,", told) for told in (one, other))
    if isinstance(act, List | History):
        left_out = astray if isinstance(act, List) and act.name != "-" else ()
        return without_reasons(one, linked, left_out) == without_reasons(other, linked, left_out)
    if not isinstance(act, Batch) or one.count(", ") != other.count(", "):
        return one == other
    told = list(zip(one.split(", "), other.split(", "), strict=True))
    if len(told) != sum(map(len, act.chains)):  # a single fault covers the whole batch
        return one == other
    ends = accumulate(map(len, act.chains))
    chains = [told[end - len(chain) : end] for chain, end in zip(act.chains, ends, strict=True)]
    return all(len(set(map(one_fault_of_many, zip(*chain, strict=True)))) == 1 for chain in chains)


def without_reasons(told: str, linked: set[str], left_out: Collection[str]) -> tuple[list[str], list[str]]:
    """Split a listing into its posted transfers, in order, and its refusals, sorted.

    Refusals are sorted because each group records them independently. Refused chain legs are reduced to their ids.
    """
    found = [(one.partition(" ")[0], one) for one in told.split("; ")]
    posted = [one for _, one in found if "POSTED" in one]
    refused = [(name, one) for name, one in found if "POSTED" not in one and name not in (*left_out, "nothing")]
    return posted, sorted(name if name in linked else one for name, one in refused)


def unexplained(lines: Sequence[Line], where: Layout, seed: int) -> Difference | None:
    """Return the first responses to concurrent callers that no serial order explains, if any."""
    answers = [re.sub(WORDS, "", one) for one in play(lines, where, seed)]
    at = first_unexplained(lines, answers)
    if at is None:
        return None
    last = next((end for end in range(at + 1, len(lines)) if not lines[end].beside), len(lines))
    return Difference(tuple(lines), last - 1, "in no order", " and ".join(answers[at:last]), where)


def shrink(found: Difference, look: Callable[[Sequence[Line]], Difference | None]) -> Difference:
    """Shrink a history while keeping a difference of the same kind. `look` finds a history's first difference."""

    def again(lines: Sequence[Line]) -> Difference | None:
        other = look(lines)
        return other if other is not None and other.kind == found.kind else None

    smallest = again(found.lines[: found.at + 1]) or found
    size = len(smallest.lines) // 2
    while size:
        smallest, shorter = _without(smallest, size, again)
        size = size if shorter and size == 1 else size // 2
    for change in (_fewer_legs, _plainer):
        tried = True
        while tried:
            tried = False
            for lines in change(smallest.lines):
                if (less := again(lines)) is not None:
                    smallest, tried = less, True
                    break
    return smallest


def _without(
    found: Difference, size: int, again: Callable[[Sequence[Line]], Difference | None]
) -> tuple[Difference, bool]:
    at, shorter = len(found.lines) - 1 - size, False
    while at >= 0:
        less = again([*found.lines[:at], *found.lines[at + size :]])
        if less is not None:
            found, shorter = less, True
        at = min(at, len(found.lines) - 1) - size
    return found, shorter


def _fewer_legs(lines: Sequence[Line]) -> Iterator[list[Line]]:
    for at, line in enumerate(lines):
        if isinstance(line.act, Batch):
            chains = line.act.chains
            smaller = [(*chains[:one], *chains[one + 1 :]) for one in range(len(chains)) if len(chains) > 1]
            smaller += [
                (*chains[:one], (*chain[:leg], *chain[leg + 1 :]), *chains[one + 1 :])
                for one, chain in enumerate(chains)
                for leg in range(len(chain))
                if len(chain) > 1
            ]
            for less in smaller:
                yield [*lines[:at], line._replace(act=Batch(less)), *lines[at + 1 :]]


def _plainer(lines: Sequence[Line]) -> Iterator[list[Line]]:
    """Yield variants of the history, each with one optional field reset to its default."""
    for at, line in enumerate(lines):
        if isinstance(line.act, Batch):
            chains = line.act.chains
            for one, chain in enumerate(chains):
                for leg, asked in enumerate(chain):
                    for less in _defaults(asked, ("flags", "code", "ref", "day", "timeout")):
                        changed = (*chains[:one], (*chain[:leg], less, *chain[leg + 1 :]), *chains[one + 1 :])
                        yield [*lines[:at], line._replace(act=Batch(changed)), *lines[at + 1 :]]
        elif isinstance(line.act, Opening):
            for opened in _defaults(line.act, ("limit", "overdraft", "ledger", "frozen")):
                yield [*lines[:at], line._replace(act=opened), *lines[at + 1 :]]


def _defaults(act: Any, names: Sequence[str]) -> Iterator[Any]:
    for one in fields(act):
        if one.name in names and getattr(act, one.name) != one.default:
            yield replace(act, **{one.name: one.default})


def first_difference(seed: int, *, is_small: bool = True, known: list[Difference] | None = None) -> Difference | None:
    """Play a random history under each layout and return the first unknown difference, shrunk if `is_small` is set.

    Every third history has concurrent callers, whose responses only need to match some serial order. Known differences
    are appended to `known`.
    """
    at_once = seed % 3 == 0
    lines = generate_lines(seed, is_concurrent=at_once)
    together, *others = list_layouts(lines)
    looks = [partial(unexplained, where=where, seed=seed) for where in (together, *others)]
    if not at_once:
        looks = [partial(differ, together=together, apart=apart, seed=seed) for apart in others]
    for look in looks:
        found = look(lines)
        if found is not None and not found.is_known:
            return shrink(found, look) if is_small else found
        if found is not None and known is not None:
            known.append(found)
    return None
