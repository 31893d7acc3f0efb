"""Velocity limits: the maximum amount per payment, per day and per month on each side of an account.

Each account side that has ever had such a limit gets a row in the ledger state, which holds its limits and its usage.
Other accounts cost nothing. The rules are:

- A POST or RESERVE counts on the debit side of one account and the credit side of the other, at the time of its first
  journal row in their group. Any part that is not posted in the end, or is reversed, is refunded to that day and month.
- A transfer is checked with its requested amount. On a side that it balances, that amount is capped at the available
  balance. No group's check therefore depends on an amount that another group determines.
- The limit per payment applies to the sum of a chain's legs on that side. Before version 23, it applied to each leg.
- A FORCE transfer is counted but not checked. COMMIT, RELEASE and REVERSE are neither checked nor counted.
- A LIMIT_EXEMPT transfer, such as the bank's own fee, is neither checked nor counted. Reversing it refunds nothing.
- Days and months follow the business calendar, or the calendar of the account's time zone
  (`engine.core.accounts.limit_zones`). A change of zone keeps the usage, and moves the end of the current day and
  month.

A velocity limit row has sixteen words:

    0-5    the limits per payment, per day and per month; all ones means no limit
    6,7    the day's usage
    8,9    the first and last nanosecond of the day
    10-13  the usage, first and last nanosecond of the month
    14,15  the part of the month's usage that awaits another group's decision

An account's `partner` field locates its two rows, debits first. A bucket needs the same field, so such an account
cannot be split.

CREATE_ACCOUNT and UPDATE_ACCOUNT carry limits in their five spare words, marked by `SETS_LIMITS_FLAG`. The limits
therefore apply atomically with the command, and are compared on a retry. Each limit takes 53 bits. The first five use
the low bits of one word each, and the sixth is spread over the top 11 bits of these words. The low 5 bits of a limit
are 0 for "unchanged", 31 for "no limit", or the number of trailing decimal zeros plus one. The next 47 bits hold the
significant digits. The top bits of the six limits together hold the number of the time zone, lowest bit first. Earlier
engines left them zero, because 14 digits fit in 47 bits.

A command that also sets controls gives them its fifth word (`engine.core.accounts.controls`). Each limit then takes 42
bits, of which 36 hold the digits. The first four limits use the low bits of one word each, and the other two are spread
over the next 21 bits of two words each.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.limit_zones import ZONE_NUMBERS
from engine.core.formats.record_objects import Event
from engine.core.formats.records import (
    AMOUNT_ALL,
    COUNTER_MODULUS,
    CREDIT,
    EFFECTIVE_AT,
    FOLLOWED,
    LAST_WORD,
    Flag,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
)
from engine.core.formats.words import LOW_64_BITS
from engine.core.scheme_options import is_forced_commit

NO_LIMIT: Final = AMOUNT_ALL
DIGITS_MAX: Final = 14
"""The most significant digits that a row holds of a limit. `engine.core.accounts.amounts` handles longer limits."""
SHORT_DIGITS_MAX: Final = 10
"""The value of `DIGITS_MAX` in a command that also sets controls."""
SETS_LIMITS_FLAG: Final = 128
"""The flag that marks an account command as carrying velocity limits or controls. It is not stored on the account."""
SETS_CONTROLS_BIT: Final = 1 << 63
"""The bit of `effective_at` that marks an account command as carrying controls."""
VELOCITY_FLAGS: Final = (256, 512)
"""The internal account flags that show that an account's debits, or its credits, are tracked for velocity limits."""
ZONE_SHIFT: Final = 10
ZONE_FLAGS: Final = (ZONE_NUMBERS - 1) << ZONE_SHIFT
"""The internal account flag bits that hold the number of the account's time zone."""

# Word offsets in a velocity limit row. `PERIOD_START` and `PERIOD_END` are relative to a period's usage word.
PAYMENT_LIMIT_WORD: Final = 0
DAY_LIMIT_WORD: Final = 2
MONTH_LIMIT_WORD: Final = 4
DAY_USAGE: Final = 6
MONTH_USAGE: Final = 10
PERIOD_START: Final = 2
PERIOD_END: Final = 3
UNDECIDED_USAGE: Final = 14

LIMIT_WORDS: Final = (CREDIT, CREDIT + 1, FOLLOWED, FOLLOWED + 1, EFFECTIVE_AT)
LIMIT_COUNT: Final = 6
LIMIT_BITS: Final = 53
ZONE_BIT: Final = LIMIT_BITS - 1
SPILL_BITS: Final = 11
ZEROS_BITS: Final = 5
NO_LIMIT_CODE: Final = 31
SHORT_LIMIT_BITS: Final = 42
SHORT_ZONE_BIT: Final = SHORT_LIMIT_BITS - 1
SHORT_SPILL_BITS: Final = SHORT_LIMIT_BITS // 2
SHORT_WORD_COUNT: Final = len(LIMIT_WORDS) - 1


class PeriodUsage(NamedTuple):
    """The amount counted against a velocity limit in one day or month, with the period's start and end."""

    spent: int = 0
    since_ns: int = 0
    until_ns: int = 0

    def spent_at(self, time_ns: int) -> int:
        """Return the amount counted at `time_ns`, which is 0 after the period has ended."""
        return self.spent if time_ns <= self.until_ns else 0


class VelocityLimit(NamedTuple):
    """The velocity limits of one side of an account, with the usage of the current day and month."""

    limits: tuple[int, ...]
    """The limits per payment, per day and per month, in that order."""
    day: PeriodUsage
    month: PeriodUsage
    undecided: int = 0

    def to_words(self) -> list[int]:
        """Encode the velocity limits and their usage as one row of the velocity limit table (sixteen 64-bit words)."""
        periods = [word for period in (self.day, self.month) for word in (*_split_amount(period.spent), *period[1:])]
        return [
            *(word for limit in self.limits for word in _split_amount(limit)),
            *periods,
            *_split_amount(self.undecided),
        ]


def decode_velocity_row(words: Sequence[int]) -> VelocityLimit:
    """Decode the limits and usage of one account side from its row in the velocity limit table (sixteen 64-bit
    words).
    """
    day, month = (
        PeriodUsage(
            _read_amount(words, word_offset), words[word_offset + PERIOD_START], words[word_offset + PERIOD_END]
        )
        for word_offset in (DAY_USAGE, MONTH_USAGE)
    )
    limits = tuple(
        _read_amount(words, word_offset) for word_offset in (PAYMENT_LIMIT_WORD, DAY_LIMIT_WORD, MONTH_LIMIT_WORD)
    )
    return VelocityLimit(limits, day, month, _read_amount(words, UNDECIDED_USAGE))


def _split_amount(amount: int) -> tuple[int, int]:
    return amount & LOW_64_BITS, amount >> 64


def _read_amount(words: Sequence[int], word_offset: int) -> int:
    return words[word_offset] | words[word_offset + 1] << 64


def is_payment(event: Event) -> bool:
    """Return whether velocity limits check and count a transfer."""
    return (event.kind in (Kind.POST, Kind.RESERVE) and not event.flags & Flag.LIMIT_EXEMPT) or is_forced_commit(event)


def is_encodable_limit(amount: int, digits_max: int = DIGITS_MAX) -> bool:
    """Return whether an amount can be encoded as a velocity limit or a maximum balance in an account command."""
    return amount == NO_LIMIT or (amount < COUNTER_MODULUS // 2 and len(str(amount).rstrip("0")) <= digits_max)


def sets_controls(command: Event) -> bool:
    """Return whether an account command carries controls (`engine.core.accounts.controls`)."""
    return bool(command.flags & SETS_LIMITS_FLAG and command.effective_at & SETS_CONTROLS_BIT)


def with_control_word(command: Event, word: int) -> Event:
    """Return a copy of an account command without velocity limits, whose fifth spare word holds controls."""
    return command._replace(effective_at=word | SETS_CONTROLS_BIT, flags=command.flags | SETS_LIMITS_FLAG)


class _Layout(NamedTuple):
    """The way in which an account command's spare words hold six limits."""

    word_count: int
    limit_bits: int
    spill_bits: int
    """The number of bits that each word holds of the limits that have no word of their own."""


def _choose_layout(command: Event) -> _Layout:
    if sets_controls(command):
        return _Layout(SHORT_WORD_COUNT, SHORT_LIMIT_BITS, SHORT_SPILL_BITS)
    return _Layout(len(LIMIT_WORDS), LIMIT_BITS, SPILL_BITS)


def with_limits(command: Event, limits: Sequence[int | None], zone: int = 0) -> Event:
    """Return a copy of an account command that also sets velocity limits and the number of their time zone.

    `limits` holds the limits per payment, day and month for debits, and then for credits. A limit of None and a zone of
    0 leave the current values unchanged.
    """
    word_count, limit_bits, spill_bits = _choose_layout(command)
    fields = [encode_limit(limit) | (zone >> bit & 1) << limit_bits - 1 for bit, limit in enumerate(limits)]
    if not any(fields):
        return command
    spilled = sum(field << limit_bits * index for index, field in enumerate(fields[word_count:]))
    words = [
        field | (spilled >> spill_bits * word_index & (1 << spill_bits) - 1) << limit_bits
        for word_index, field in enumerate(fields[:word_count])
    ]
    credit, original_id_field = (_read_amount(words, word_index).to_bytes(16, "little") for word_index in (0, 2))
    effective_at = command.effective_at if sets_controls(command) else words[-1]
    flags = command.flags | SETS_LIMITS_FLAG
    return command._replace(credit=credit, followed=original_id_field, effective_at=effective_at, flags=flags)


def encode_limit(limit: int | None) -> int:
    """Return the compact form of a limit in an account command, which is 0 for None."""
    if limit is None or limit == NO_LIMIT:
        return 0 if limit is None else NO_LIMIT_CODE
    zeros = min(len(str(limit)) - len(str(limit).rstrip("0")), NO_LIMIT_CODE - 2)
    return limit // 10**zeros << ZEROS_BITS | zeros + 1  # type: ignore[no-any-return]


def decode_limit(bits: int) -> int | None:
    """Return the limit that `encode_limit` encoded."""
    digits, zeros = divmod(bits, 1 << ZEROS_BITS)
    return None if not zeros else NO_LIMIT if zeros == NO_LIMIT_CODE else digits * 10 ** (zeros - 1) % COUNTER_MODULUS


def _extract_limit_fields(command: Event) -> list[tuple[int, int]]:
    """Return the bit of the time zone number and the compact form of each of an account command's six limits."""
    word_count, limit_bits, spill_bits = _choose_layout(command)
    packed_limits = int.from_bytes(command.credit + command.followed, "little") | command.effective_at << 256
    words = [
        packed_limits >> 64 * word_index & LOW_64_BITS if command.flags & SETS_LIMITS_FLAG else 0
        for word_index in range(word_count)
    ]
    spilled = sum(word >> limit_bits << spill_bits * word_index for word_index, word in enumerate(words))
    fields = [*words, *(spilled >> limit_bits * index for index in range(LIMIT_COUNT - word_count))]
    return [divmod(field & (1 << limit_bits) - 1, 1 << limit_bits - 1) for field in fields]


def decode_zone_number(command: Event) -> int:
    """Return the time zone number that `with_limits` encoded in an account command."""
    return sum(zone_bit << index for index, (zone_bit, _) in enumerate(_extract_limit_fields(command)))


def decode_limits(command: Event) -> list[int | None]:
    """Return the six velocity limits in an account command: per payment, day and month for debits, then for credits.

    None means unchanged.
    """
    return [decode_limit(bits) for _, bits in _extract_limit_fields(command)]


def find_limit_commands(rows: Words) -> npt.NDArray[np.int64]:
    """Return the indices of the rows, shape (n, 16), that are account commands with velocity limits or controls."""
    last_words = rows[:, LAST_WORD]
    flagged_indices = np.flatnonzero(extract_flags(last_words) >= SETS_LIMITS_FLAG)
    kinds = extract_kinds(last_words[flagged_indices])
    return flagged_indices[np.flatnonzero((kinds >= Kind.CREATE_ACCOUNT) & (kinds != Kind.BUCKET))]


def names_velocity_limits(rows: Words) -> bool:
    """Return whether any of the rows, shape (n, 16), is an account command that sets velocity limits or their zone."""
    words = rows[find_limit_commands(rows)][:, LIMIT_WORDS]
    return bool(words[:, :SHORT_WORD_COUNT].any() or (words[:, -1] < np.uint64(SETS_CONTROLS_BIT)).any())


def without_limits(rows: Words) -> Words:
    """Return journal rows, shape (n, 16), with the velocity limits and controls in account commands zeroed.

    The limits reuse id and date fields, so readers would otherwise mistake them for ids or a date.
    """
    command_rows = find_limit_commands(rows)
    if len(command_rows):
        rows = rows.copy()
        rows[command_rows[:, None], list(LIMIT_WORDS)] = 0
        rows[command_rows, LAST_WORD] ^= np.uint64(SETS_LIMITS_FLAG << 24)
    return rows
