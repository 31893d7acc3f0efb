"""Generates random histories that use every kind of read, including paged lists, sums and reports.

The reads run while groups are slow, unavailable or being added, and while accounts are being split.
"""

from tests.equality.acts import (
    Accounts,
    Act,
    Away,
    Back,
    Close,
    Day,
    History,
    Line,
    List,
    Open,
    Read,
    Slow,
    Statement,
    Sums,
    Transfer,
    Wait,
)
from tests.equality.histories import STEP_S, Writer

DELAYS = ("0.3", "0.6", "0.8", "1.4", "5.5")
HOLDS_STEPS = 8
"""The number of steps after which every reservation with a timeout has expired."""
READS = 4
"""The number of reads in each round of reads."""
READ_S = 30.0
"""The interval between reads while a group is slow or unavailable. No caller waits longer than this."""


class SeenWriter(Writer):
    """Generates a random history with many kinds of reads."""

    def history(self, acts: int) -> list[Line]:
        """Generate `acts` actions in two halves, each followed by reads."""
        for name in "abcde"[: self.rng.randint(3, 5)]:
            self._open(name)
        for part in range(2):
            for _ in range(acts // 2):
                self._say(self._act())
                if self.rng.random() < 0.25:
                    self._wait()
            self._steps += HOLDS_STEPS
            self._say(Wait(HOLDS_STEPS * STEP_S))
            if part:
                self._say(Close())
            for _ in range(READS):
                self._say(self._seen(part, paged=True))
            self._in_weather(part)
        return self._lines

    def _in_weather(self, part: int) -> None:
        group, by = self.rng.randrange(3), self.rng.choice(DELAYS)
        self._say(Away(group) if self.rng.random() < 0.3 else Slow(group, by))
        for _ in range(READS):
            self._say(self._seen(part, paged=False))
            self._steps += round(READ_S / STEP_S)
            self._say(Wait(READ_S))
        self._say(Back(group))
        self._say(Wait(READ_S))

    def _seen(self, part: int, *, paged: bool) -> Act:
        """Choose a random read. A paged read may change the cluster between its pages."""
        rng = self.rng
        name = rng.choice(list(self._accounts))
        then = rng.choice(("", "", "grow", name, rng.choice(list(self._accounts)))) if paged else ""
        page = rng.choice((0, 1, 1, 2)) if paged else 0
        identity = rng.choice(self._legs).id if self._legs else "never"
        newest, refusals = rng.random() < 0.3, rng.random() < 0.3
        looks: list[Act] = [
            Read(name),
            Statement(name, rng.choice(("booked", "booked", "value")), page, then),
            List(name, page=page, then=then, refusals=refusals, newest=newest),
            List(name, page=page, then=then, refusals=refusals, newest=newest),
            List("-", ref="r", page=page, then=then, refusals=refusals, newest=newest)
            if len(self._legs) % 2
            else List("-", since="never", page=page, then=then, newest=newest),
            History(identity),
            Transfer(identity),
            Open(page, then),
            Accounts(page, then),
            *([Sums(name), Day()] if part else []),
        ]
        return rng.choice(looks)
