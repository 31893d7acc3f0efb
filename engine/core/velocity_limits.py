"""Limits over time: the most that one payment may be, and that may move in a business day and in a month.

A side of an account that ever had one of them has an *allowance*: a row of its own in the book, with its limits and
what has moved since. Other accounts cost nothing. The rules:

- A POST or RESERVE counts on the debit side of one account and the credit side of the other, at the time of its first
  journal row in their group. What is not posted of it in the end, or is reversed, counts no more in that day and month.
- They are judged by what they ask for; on a side that they balance, by no more than is available there. So no group's
  judgment depends on an amount that another one finds.
- FORCE is not judged, and counts. Whatever follows a transfer is neither.
- A LIMIT_EXEMPT transfer, such as the bank's own fee, is neither judged nor counted. Reversing it frees nothing.
- Days and months are those of the business calendar, or the calendar days and months of the account's time zone
  (`engine.core.limit_zones`). A change of zone keeps the sums, and moves the end of the current day and month.

An allowance, sixteen words: 0,1 the most of a payment, 2,3 of a day, 4,5 of a month (all ones: none); 6,7 what counts
in the day; 8 since when, and 9 until when, both included (ns); 10-13 the same of the month; 14,15 what of the month's
waits for another group's decision. An account names its two, debits first, in `partner`: so it cannot be split.

CREATE_ACCOUNT and UPDATE_ACCOUNT name limits in the five words that they had to spare, with the flag `NAMES_LIMITS`: so
these take effect with the rest of the command, or not at all, and belong to its body. Each limit has 53 bits, the first
five at the bottom of a word, the last in the 11 bits above each: 47 bits of digits, and below them 5 that are 0 (as it
was), 31 (none), or one more than the number of zeros behind the digits. The top bits of the six limits together hold
the number of the account's time zone, lowest bit first. Earlier engines left them zero, because 14 digits fit 47 bits.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.limit_zones import ZONE_NUMBERS
from engine.core.record_objects import Event
from engine.core.records import (
    AMOUNT_ALL,
    CREDIT,
    EFFECTIVE_AT,
    FOLLOWED,
    LAST,
    LIMIT_EXEMPT_BIT,
    TURN,
    Flag,
    Kind,
    Words,
    flags_of,
    kinds_of,
)

NO_LIMIT: Final = AMOUNT_ALL
DIGITS_MAX: Final = 14
"""Of a limit, without the zeros at its end."""
NAMES_LIMITS: Final = 128
"""Among the flags of an account command; never one of the account."""
COUNTED: Final = (256, 512)
"""Among the flags of an account in the book alone: its debits, its credits have an allowance."""
ZONE_SHIFT: Final = 10
ZONE_FLAGS: Final = (ZONE_NUMBERS - 1) << ZONE_SHIFT
"""The flag bits that hold the number of an account's time zone, in the book alone."""

# Words of an allowance; a period has its sum, then `SINCE` and `UNTIL` words further.
PAYMENT_MAX: Final = 0
DAY_MAX: Final = 2
MONTH_MAX: Final = 4
DAY: Final = 6
MONTH: Final = 10
SINCE: Final = 2
UNTIL: Final = 3
UNDECIDED: Final = 14

LIMIT_WORDS: Final = (CREDIT, CREDIT + 1, FOLLOWED, FOLLOWED + 1, EFFECTIVE_AT)
LIMIT_BITS: Final = 53
ZONE_BIT: Final = LIMIT_BITS - 1
REST_BITS: Final = 11
ZEROS_BITS: Final = 5
NONE: Final = 31
_LOW: Final = (1 << 64) - 1
_EXEMPT: Final = int(LIMIT_EXEMPT_BIT)


class Period(NamedTuple):
    """What counts in a day, or a month."""

    spent: int = 0
    since_ns: int = 0
    until_ns: int = 0

    def spent_at(self, time_ns: int) -> int:
        """Return what counts at a time: nothing once it is over."""
        return self.spent if time_ns <= self.until_ns else 0


class Allowance(NamedTuple):
    """Of one side of an account."""

    limits: tuple[int, ...]
    """Of a payment, a day, a month."""
    day: Period
    month: Period
    undecided: int = 0

    def words(self) -> list[int]:
        """Return its row."""
        periods = [word for one in (self.day, self.month) for word in (*_halves(one.spent), *one[1:])]
        return [*(word for limit in self.limits for word in _halves(limit)), *periods, *_halves(self.undecided)]


def allowance_in(words: Sequence[int]) -> Allowance:
    """Inverse of `Allowance.words`."""
    day, month = (Period(_whole(words, at), words[at + SINCE], words[at + UNTIL]) for at in (DAY, MONTH))
    limits = tuple(_whole(words, at) for at in (PAYMENT_MAX, DAY_MAX, MONTH_MAX))
    return Allowance(limits, day, month, _whole(words, UNDECIDED))


def _halves(amount: int) -> tuple[int, int]:
    return amount & _LOW, amount >> 64


def _whole(words: Sequence[int], at: int) -> int:
    return words[at] | words[at + 1] << 64


def is_payment(event: Event) -> bool:
    """Return whether limits over time check and count a transfer."""
    return event.kind in (Kind.POST, Kind.RESERVE) and not event.flags & Flag.LIMIT_EXEMPT


def exempt_rows(rows: Words) -> npt.NDArray[np.bool_]:
    """Return which rows, shape (n, 16), have the LIMIT_EXEMPT flag."""
    flagged: npt.NDArray[np.bool_] = (rows[:, LAST] & LIMIT_EXEMPT_BIT) != 0
    return flagged


def has_exempt_row(rows: Words) -> bool:
    """Return whether any row, shape (n, 16), has the LIMIT_EXEMPT flag. This is fast enough for every batch."""
    last_words = rows.item(0, LAST) if len(rows) == 1 else int(np.bitwise_or.reduce(rows[:, LAST]))
    return bool(last_words & _EXEMPT)


def is_limit(amount: int) -> bool:
    """Whether a command can name this."""
    return amount == NO_LIMIT or (amount < TURN // 2 and len(str(amount).rstrip("0")) <= DIGITS_MAX)


def with_limits(command: Event, limits: Sequence[int | None], zone: int = 0) -> Event:
    """Return a command that names six limits, those of debits first, and a zone's number. None and 0 change nothing."""
    *first, last = fields = [_field(limit) | (zone >> bit & 1) << ZONE_BIT for bit, limit in enumerate(limits)]
    if not any(fields):
        return command
    rest = (1 << REST_BITS) - 1
    words = [field | (last >> REST_BITS * at & rest) << LIMIT_BITS for at, field in enumerate(first)]
    credit, followed = (_whole(words, at).to_bytes(16, "little") for at in (0, 2))
    flags = command.flags | NAMES_LIMITS
    return command._replace(credit=credit, followed=followed, effective_at=words[-1], flags=flags)


def _field(limit: int | None) -> int:
    if limit is None or limit == NO_LIMIT:
        return 0 if limit is None else NONE
    zeros = min(len(str(limit)) - len(str(limit).rstrip("0")), NONE - 2)
    return limit // 10**zeros << ZEROS_BITS | zeros + 1  # type: ignore[no-any-return]


def _fields_in(command: Event) -> list[int]:
    packed = int.from_bytes(command.credit + command.followed, "little") | command.effective_at << 256
    words = [packed >> 64 * at & _LOW if command.flags & NAMES_LIMITS else 0 for at in range(len(LIMIT_WORDS))]
    last = sum(word >> LIMIT_BITS << REST_BITS * at for at, word in enumerate(words))
    return [word & (1 << LIMIT_BITS) - 1 for word in (*words, last)]


def zone_in(command: Event) -> int:
    """Return the zone's number that `with_limits` put into a command."""
    return sum(field >> ZONE_BIT << bit for bit, field in enumerate(_fields_in(command)))


def limits_in(command: Event) -> list[int | None]:
    """Return the limits that `with_limits` put into a command."""
    fields = [divmod(field & (1 << ZONE_BIT) - 1, 1 << ZEROS_BITS) for field in _fields_in(command)]
    return [
        None if not zeros else NO_LIMIT if zeros == NONE else digits * 10 ** (zeros - 1) % TURN
        for digits, zeros in fields
    ]


def naming_limits(rows: Words) -> npt.NDArray[np.int64]:
    """Return which rows, shape (n, 16), are commands that name limits."""
    last = rows[:, LAST]
    flagged = np.flatnonzero(flags_of(last) >= NAMES_LIMITS)
    return flagged[kinds_of(last[flagged]) >= Kind.CREATE_ACCOUNT]


def without_limits(rows: Words) -> Words:
    """Return rows, shape (n, 16), for those who would take limits for an account, a followed id and a date."""
    naming = naming_limits(rows)
    if len(naming):
        rows = rows.copy()
        rows[naming[:, None], list(LIMIT_WORDS)] = 0
        rows[naming, LAST] ^= np.uint64(NAMES_LIMITS << 24)
    return rows
