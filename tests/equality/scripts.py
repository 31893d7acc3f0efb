"""Loads scripts, which are short histories with expected responses, and plays them under several layouts."""

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

from tests.equality.acts import Grow, Line, Opening, read_lines
from tests.equality.cluster import Layout
from tests.equality.play import play

FOLDER = Path(__file__).parent / "scripts"
GROUPS_MAX = 3
ANYWHERE_MAX = 4
"""Maximum number of accounts in a script without explicit homes, because every placement is tried."""


class Wrong(NamedTuple):
    """A response that differs from the script's expected response."""

    layout: Layout
    line: Line
    answer: str

    def __str__(self) -> str:
        return f"{self.line}\n    found {self.answer or 'nothing'}\n    where {self.layout}"


def wrong_answers(lines: Sequence[Line]) -> Iterator[Wrong]:
    """Play a script under each layout and yield the wrong responses."""
    for layout in places(lines):
        answers = play(lines, layout)
        found = (
            Wrong(layout, line, answer)
            for line, answer in zip(lines, answers, strict=True)
            if line.right not in (None, answer)
        )
        yield from found


def places(lines: Sequence[Line]) -> list[Layout]:
    """Return a script's layouts: one group first, then the script's own placement or else every other placement."""
    accounts = [line.act for line in lines if isinstance(line.act, Opening)]
    names = [one.name for one in accounts]
    together = Layout(1, tuple((name, 0) for name in names))
    if any(one.home is not None for one in accounts):
        homes = tuple((one.name, one.home or 0) for one in accounts)
        grows = tuple(int(line.act.of) for line in lines if isinstance(line.act, Grow))
        return [together, Layout(1 + max(home for _, home in homes), homes, grows)]
    if len(names) > ANYWHERE_MAX:
        raise ValueError(f"more than {ANYWHERE_MAX} accounts: say where they live, with home=")
    shared = (homes for homes in product(range(GROUPS_MAX), repeat=len(names)) if _is_first_of_its_kind(homes))
    return [Layout(1 + max(homes, default=0), tuple(zip(names, homes, strict=True))) for homes in shared]


def _is_first_of_its_kind(homes: tuple[int, ...]) -> bool:
    """Return whether groups first appear in numerical order, so that renumbered copies of a placement are skipped."""
    return all(home <= 1 + max(homes[:at], default=-1) for at, home in enumerate(homes))


def script(name: str) -> list[Line]:
    """Load a script from the scripts folder by name."""
    return read_lines((FOLDER / f"{name}.txt").read_text())
