"""Generates random histories during which new groups take over half of another group's accounts."""

import re
from collections.abc import Sequence

from engine.core.bounds import SLOTS
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION
from tests.equality.acts import Grow, Line, Opening
from tests.equality.cluster import HASH_SEED, Layout
from tests.equality.comparing import WORDS, Difference, is_alike, linked_ids
from tests.equality.histories import Writer
from tests.equality.play import play


class GrownWriter(Writer):
    """Generates a random history that includes the addition of groups."""

    def __init__(self, seed: int, sources: Sequence[int]) -> None:
        """Create a generator that reshards each group in `sources` in turn."""
        super().__init__(seed)
        self._sources = sources

    def history(self, acts: int) -> list[Line]:
        """Generate a history and insert each group addition at a random position."""
        lines = super().history(acts)
        posts = next(at for at, line in enumerate(lines) if not isinstance(line.act, Opening))
        for source in self._sources:
            at = self.rng.randint(posts, len(lines))
            while at < len(lines) and lines[at].beside:
                at += 1
            lines, posts = [*lines[:at], Line(Grow(str(source))), *lines[at:]], at + 1
        return lines


def grown_difference(seed: int, acts: int, groups: int, sources: tuple[int, ...] = (0,)) -> Difference | None:
    """Return the first response in a resharded history that matches neither of two fixed layouts.

    One fixed layout never gains the new groups, and the other has them from the start if the cluster began with one
    group. `sources` lists the groups to reshard, in order.
    """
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
            return None  # other tests cover placement differences, and later differences may follow from this one
        if not is_alike(act, first, found, linked) and not is_alike(act, then, found, linked):
            return Difference(tuple(lines), at, first, found, grown)
    return None


def _homes(names: Sequence[str], sources: Sequence[int]) -> tuple[tuple[str, int], ...]:
    """Return each account's group after a one-group cluster has resharded each of `sources` in turn."""
    owners = [0] * SLOTS
    for group, source in enumerate(sources, 1):
        owned = [slot for slot in range(SLOTS) if owners[slot] == source]
        for slot in owned[(len(owned) + 1) // 2 :]:
            owners[slot] = group
    return tuple(
        (name, owners[compute_account_slot(name.encode().ljust(16, b"\0"), HASH_SEED, NEWEST_HASH_VERSION)])
        for name in names
    )
