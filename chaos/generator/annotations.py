"""Adds annotations and redactions of transfers to a history, with the reads that must show them.

They have their own random generator, so that a seed keeps its transfers if this module changes.
"""

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from chaos.generator.operations import (
    Act,
    Annotate,
    ClusterChange,
    History,
    Leg,
    Legs,
    List,
    Statement,
    Transfer,
    Update,
    Wait,
    legs_of,
)

PAIRS: Final = ("dispute:open", "dispute:won", "case:7", "dispute:open,case:7", "note:Café")
LARGE_PAIRS: Final = tuple(",".join(f"{letter}{index}:x" for index in range(10)) for letter in "ab")
"""Two changes that together reach the limit of 20 pairs."""
ERASURE_S: Final = 35.0
CHANGES_MAX: Final = 30
"""The most changes in one history, which keeps its run short."""


def add_annotations(history: Iterable[Act], rng: random.Random) -> Iterator[Act]:
    """Yield a history in which changes follow transfers and faults. Most changes go to a few transfers."""
    legs, changed, changes = list[Leg](), list[Leg](), list[Annotate]()
    legs_with_texts = dict[str, Leg]()
    for operation in history:
        yield operation
        new_legs = legs_of(operation)
        legs_with_texts |= {leg.id: leg for leg in new_legs if leg.description or leg.meta}
        if isinstance(operation, Update) and operation.redact:
            yield from _erase_transfers(operation.name, legs_with_texts.values())
        legs += rng.sample(new_legs, min(len(new_legs), 3))
        chance = 0.9 if isinstance(operation, ClusterChange) else 0.25 * bool(new_legs) * (len(changes) < CHANGES_MAX)
        while legs and rng.random() < chance:
            with_texts = [leg for leg in legs if leg.description or leg.meta]
            leg, chance = rng.choice(rng.choice((changed, changed, with_texts, legs[-3:])) or legs), chance / 2
            changes.append(_draw_change(rng, leg, changes))
            changed.append(leg)
            yield changes[-1]
            yield from rng.sample(_list_reads(rng, leg), rng.choice((0, 2)))
    for leg in list(dict.fromkeys(changed))[:6]:
        yield from _list_reads(rng, leg)


def _erase_transfers(account: str, legs: Iterable[Leg]) -> Iterator[Act]:
    """Redact the transfers of a redacted account as `erase` does, and wait until their keys are destroyed."""
    own_legs = [leg for leg in legs if account in (leg.debit, leg.credit)]
    for index, leg in enumerate(own_legs[:CHANGES_MAX]):
        yield Annotate(leg.id, f"erase-{account}-{index}", redact=True)
    yield Wait(ERASURE_S)


def _draw_change(rng: random.Random, leg: Leg, earlier: list[Annotate]) -> Annotate:
    change = Annotate(leg.id, f"note{len(earlier)}", rng.choice(PAIRS))
    if earlier and rng.random() < 0.15:  # A retry, or a conflict.
        first = rng.choice(earlier)
        return rng.choice((first, replace(first, of=leg.id), replace(change, id=first.id)))
    if rng.random() < 0.3:
        change = replace(change, version=rng.randint(0, sum(other.of == leg.id for other in earlier)))
    removal, redaction = replace(change, meta="", remove="dispute"), replace(change, meta="", redact=True)
    return rng.choices((change, removal, redaction, replace(change, meta=rng.choice(LARGE_PAIRS))), (5, 1, 2, 2))[0]


def _list_reads(rng: random.Random, leg: Leg) -> list[Act]:
    page, account = rng.choice((0, 1, 3)), rng.choice((leg.debit, leg.credit))
    search = List("-", annotations=rng.choice(PAIRS), page=page, refusals=rng.random() < 0.5, newest=rng.random() < 0.5)
    by_metadata = [List("-", meta=leg.meta, page=page)] if 0 < len(leg.meta) < 100 else []
    lists = [search, replace(search, name=account), List(leg.debit, refusals=True), List(leg.credit), *by_metadata]
    return [Transfer(leg.id), History(leg.id), Legs(leg.id), Statement(account), *lists]
