"""The known ways in which several groups respond unlike one group. The checker fails on every other difference.

Each entry has a script of the same name, either in `known/` or, if it compares placements, in `tests/equality/scripts`.
After a difference is fixed, the test of that script fails until the entry is deleted.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from chaos.generator.operations import Split, Totals, Update, legs_of
from postingengine import Flag, Kind
from tests.checker.scenario import Command


class Mismatch(NamedTuple):
    """A response that differs from the response of one group."""

    command: Command | None
    """None if a violation has ended the run. `response` is then the text of that violation."""
    response: str
    expected: str
    commands: Sequence[Command] = ()
    """All commands of the scenario."""
    races: Sequence[tuple[Command, Command]] = ()
    """Pairs of concurrent commands. The first of each pair is `command`, or runs concurrently with it."""


class KnownDifference(NamedTuple):
    """A kind of mismatch that the checker accepts."""

    name: str
    response: str
    """A regular expression for the whole response."""
    expected: str
    """A regular expression for the whole response of one group."""
    condition: Callable[[Mismatch], bool]
    needs_race: bool = False
    """Whether one request must overtake another. A script with one caller then shows no difference."""
    moves_less: bool = False
    """Whether the transfer posts with the amount in its response. Otherwise the model records it as refused."""


def list_astray_ids(commands: Iterable[Command]) -> set[str]:
    """Return the ids of the transfers that name other accounts than their original transfer."""
    legs = [leg for command in commands for leg in legs_of(command)]
    pairs = ((leg, original) for leg in legs if leg.of for original in legs if original.id == leg.of)
    return {leg.id for leg, original in pairs if (original.debit, original.credit) != (leg.debit, leg.credit)}


def _is_astray(mismatch: Mismatch) -> bool:
    return not list_astray_ids(mismatch.commands).isdisjoint(leg.id for leg in legs_of(mismatch.command))


def _list_split_accounts(mismatch: Mismatch) -> set[str]:
    return {other.name if isinstance(other, Split) else getattr(other, "then", "") for other in mismatch.commands}


def _uses_split_account(mismatch: Mismatch) -> bool:
    return any(_list_split_accounts(mismatch) & {leg.debit, leg.credit} for leg in legs_of(mismatch.command))


def _sweep_races_with_sweep(mismatch: Mismatch) -> bool:
    """Return whether a single sweep of a split account has moved less, while another sweep paid into it."""
    sweep, *other_legs = legs_of(mismatch.command)
    if other_legs or not sweep.flags & Flag.BALANCING_DEBIT or sweep.debit not in _list_split_accounts(mismatch):
        return False
    concurrent_legs = (leg for own, other in mismatch.races if own == mismatch.command for leg in legs_of(other))
    expected_amount = int(mismatch.expected.partition(" ")[2] or sweep.amount)
    return int(mismatch.response.split()[1]) < expected_amount and any(
        leg.credit == sweep.debit and leg.flags & Flag.BALANCING_DEBIT for leg in concurrent_legs
    )


def _balances_inside_chain(mismatch: Mismatch) -> bool:
    """Return whether a chain has a balancing leg, and is not a payment with one leg per source or destination."""
    legs = [leg for leg in legs_of(mismatch.command) if not (leg.kind == Kind.POST and leg.flags & Flag.KEEP_REST)]
    debts = [leg.credit for leg in legs if leg.flags & Flag.BALANCING_CREDIT]
    is_balancing = any(leg.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) for leg in legs)
    return is_balancing and (len(set(debts)) < len(debts) or not legs[-1].flags & Flag.REMAINDER)


def _list_concurrent_updates(mismatch: Mismatch) -> list[Update]:
    return [other for own, other in mismatch.races if own == mismatch.command and isinstance(other, Update)]


def _totals_race_with_renaming(mismatch: Mismatch) -> bool:
    """Return whether totals differ only in that they already show a concurrent renaming or redaction."""
    if not isinstance(mismatch.command, Totals):
        return False
    shown, expected = (
        {line.split()[0]: line.split()[1:] for line in text.split("; ")}
        for text in (mismatch.response, mismatch.expected)
    )
    for update in _list_concurrent_updates(mismatch):
        if update.name not in expected:
            continue
        if update.redact and update.name not in shown:
            del expected[update.name]
        elif (update.redact or update.label) and shown.get(update.name, [])[1:] == update.label.split():
            expected[update.name][1:] = update.label.split()
    return shown == expected


def _has_split(mismatch: Mismatch) -> bool:
    return any(isinstance(command, Split) for command in mismatch.commands)


_ACCOUNT: Final = "(CREDIT|DEBIT)_ACCOUNT"

KNOWN_DIFFERENCES: Final = (
    KnownDifference("what-is-followed-is-far-away", "FOLLOWED_MISSING", rf"(FOLLOWED|{_ACCOUNT})_\w+", _is_astray),
    KnownDifference(
        "an-account-is-unknown-where-it-follows", r"FOLLOWED_\w+", f"{_ACCOUNT}_(UNKNOWN|OF_ANOTHER_LEDGER)", _is_astray
    ),
    KnownDifference(
        "what-was-refused-is-followed-with-other-accounts",
        f"FOLLOWED_{_ACCOUNT}_DIFFERS",
        "FOLLOWED_MISSING",
        _is_astray,
        needs_race=True,  # The reversal must reach the payer's group before the RELEASE of the refused original.
    ),
    # `placements.comparing` omits these refusals from lists, so that it can compare the other transfers.
    KnownDifference("a-refusal-is-listed-where-it-follows", "", "", lambda _: False),
    KnownDifference("each-bucket-overflows-by-itself", "POSTED", f"{_ACCOUNT}_OVERFLOW", _uses_split_account),
    KnownDifference("two-groups-need-a-balanced-amount", ".*BALANCING_IN_CHAIN", ".*", _balances_inside_chain),
    KnownDifference(
        "sweep-omits-money-in-another-bucket",
        r"POSTED \d+",
        r"POSTED( \d+)?",
        _sweep_races_with_sweep,
        needs_race=True,
        moves_less=True,
    ),
    KnownDifference("totals-show-current-names", ".*", ".*", _totals_race_with_renaming),
    KnownDifference(
        "one-call-at-a-time-starves-split-accounts",
        r"(request is late|\w+ fails): .*limit of 1 concurrent calls.*",
        "",
        _has_split,
    ),
)


def find_known_difference(mismatch: Mismatch) -> KnownDifference | None:
    """Return the known difference that explains a mismatch, if any."""
    for known in KNOWN_DIFFERENCES:
        has_texts = re.fullmatch(known.response, mismatch.response) and re.fullmatch(known.expected, mismatch.expected)
        if has_texts and known.condition(mismatch):
            return known
    return None
