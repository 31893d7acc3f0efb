"""Random histories in the middle of which new groups take a half of others' accounts."""

import re
from collections.abc import Sequence

from engine.core.bounds import SLOTS
from engine.core.placement import slot_of
from engine.core.settings import NEWEST_HASH
from tests.equality.acts import Grow, Line, Opening
from tests.equality.cluster import HASH_SEED, Layout
from tests.equality.comparing import WORDS, Difference, is_alike, linked_ids
from tests.equality.histories import Writer
from tests.equality.play import play

APART = ("BALANCING_IN_CHAIN", "CHAIN_OF_SEVERAL_DECIDERS")
"""What separate groups refuse, as the manual says."""


class GrownWriter(Writer):
    """Writes one history."""

    def __init__(self, seed: int, sources: Sequence[int]) -> None:
        """Each of these groups is split in turn."""
        super().__init__(seed)
        self._sources = sources

    def history(self, acts: int) -> list[Line]:
        """Let each new group come between any two acts."""
        lines = super().history(acts)
        posts = next(at for at, line in enumerate(lines) if not isinstance(line.act, Opening))
        for source in self._sources:
            at = self.rng.randint(posts, len(lines))
            while at < len(lines) and lines[at].beside:
                at += 1
            lines, posts = [*lines[:at], Line(Grow(str(source))), *lines[at:]], at + 1
        return lines


def grown_difference(seed: int, acts: int, groups: int, sources: tuple[int, ...] = (0,)) -> Difference | None:
    """The first answer of one history that is neither what groups that stay as they are give, nor what they would have
    given had the new ones been there from the beginning. sources: the groups to be split, one after the other."""
    lines = GrownWriter(seed, sources).history(acts)
    names = sorted({line.act.name for line in lines if isinstance(line.act, Opening)})
    before = Layout(groups, () if groups == 1 else tuple((name, at % groups) for at, name in enumerate(names)))
    behind = Layout(1 + len(sources), _homes(names, sources)) if groups == 1 else before
    grown, linked = before._replace(grows=sources), linked_ids(lines)
    told = zip(*(play(lines, one, seed) for one in (before, behind, grown)), strict=True)
    for at, answers in enumerate(told):
        first, then, found = (re.sub(WORDS, "", one) for one in answers)
        act = lines[at].act
        if not is_alike(act, first, then, linked):
            return None  # a difference of places, which other tests are about: all behind it may follow from it
        if not is_alike(act, first, found, linked) and not is_alike(act, then, found, linked):
            if any(reason in found for reason in APART):
                return None  # as above: the old group still decides what follows its transfers
            return Difference(tuple(lines), at, first, found, grown)
    return None


def _homes(names: Sequence[str], sources: Sequence[int]) -> tuple[tuple[str, int], ...]:
    """The group that has each account once the only one was split, and then others."""
    owners = [0] * SLOTS
    for group, source in enumerate(sources, 1):
        owned = [slot for slot in range(SLOTS) if owners[slot] == source]
        for slot in owned[(len(owned) + 1) // 2 :]:
            owners[slot] = group
    return tuple((name, owners[slot_of(name.encode().ljust(16, b"\0"), HASH_SEED, NEWEST_HASH)]) for name in names)
