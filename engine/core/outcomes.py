"""The outcomes of transfers and account commands, and the order in which refusal reasons are checked.

An outcome's number gives its class:

    1-9      took effect
    10-39    conflict: the id is already used with different fields
    40-59    refused because of the request
    60-99    refused because of an account
    100-129  refused because of the original transfer or reservation
    130-149  refused because of the chain
    150-199  refusals of account commands

Outcomes are replicated and sent to clients, so append members and never renumber them. `REPLAYED` is not an outcome,
but a flag that marks a stored outcome returned for a retry.
"""

from enum import IntEnum, IntFlag
from typing import Final

import numpy as np
import numpy.typing as npt


class Outcome(IntEnum):
    """The permanent result of a transfer or account command, which is the same on every replica and every retry."""

    UNSPECIFIED = 0

    POSTED = 1
    ACCOUNT_CREATED = 2
    ACCOUNT_UPDATED = 3
    SECURED = 4
    """The leg is prepared and awaits its coordinator's decision. This outcome appears only in journals."""
    BUCKET_MADE = 5
    """This group's bucket of a split account was created or updated."""

    ID_REUSED_WITH_DIFFERENT_KIND = 10
    ID_REUSED_WITH_DIFFERENT_LEDGER = 11
    ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT = 12
    ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT = 13
    ID_REUSED_WITH_DIFFERENT_AMOUNT = 14
    ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID = 15
    ID_REUSED_WITH_DIFFERENT_FLAGS = 16
    ID_REUSED_WITH_DIFFERENT_TIMEOUT = 17
    ID_REUSED_WITH_DIFFERENT_CODE = 18
    ID_REUSED_WITH_DIFFERENT_REFERENCE = 19
    ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT = 20
    ID_REUSED_WITH_DIFFERENT_CHAIN = 21
    ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION = 22

    LEDGER_UNKNOWN = 40
    ACCOUNT_IN_ANOTHER_GROUP = 41
    """The account belongs to another group. From log record version 21 on, only a step can get this refusal."""
    DAY_CLOSED = 42
    PERIOD_LOCKED = 43

    DEBIT_ACCOUNT_UNKNOWN = 60
    CREDIT_ACCOUNT_UNKNOWN = 61
    DEBIT_ACCOUNT_OF_ANOTHER_LEDGER = 62
    CREDIT_ACCOUNT_OF_ANOTHER_LEDGER = 63
    DEBIT_ACCOUNT_CLOSED = 64
    CREDIT_ACCOUNT_CLOSED = 65
    DEBIT_ACCOUNT_FROZEN = 66
    CREDIT_ACCOUNT_FROZEN = 67
    DEBIT_ACCOUNT_OVERFLOW = 68
    CREDIT_ACCOUNT_OVERFLOW = 69
    INSUFFICIENT_FUNDS = 70
    """The amount exceeds the available balance of the paying account."""
    CREDIT_LIMIT_EXCEEDED = 71
    """The receiving account's credits would exceed its debits plus its overdraft limit or its maximum balance."""
    DEBIT_PAYMENT_MAX_EXCEEDED = 72
    """The amount exceeds the debit account's limit per payment. The next five outcomes are also velocity limits."""
    DEBIT_DAY_MAX_EXCEEDED = 73
    DEBIT_MONTH_MAX_EXCEEDED = 74
    CREDIT_PAYMENT_MAX_EXCEEDED = 75
    CREDIT_DAY_MAX_EXCEEDED = 76
    CREDIT_MONTH_MAX_EXCEEDED = 77
    DEBITS_BLOCKED = 78
    """The account that would be debited has a block on debits. For a REVERSE, that is the record's credit account."""
    CREDITS_BLOCKED = 79
    CONDITION_FAILED = 80
    """The leg is a condition (`engine.core.conditions`) that its account's balance does not meet."""
    CONDITION_ON_SPLIT_ACCOUNT = 81

    FOLLOWED_MISSING = 100
    """No reservation or transfer with the `followed` id took effect in this group."""
    FOLLOWED_OF_WRONG_KIND = 101
    FOLLOWED_OF_ANOTHER_LEDGER = 102
    FOLLOWED_DEBIT_ACCOUNT_DIFFERS = 103
    FOLLOWED_CREDIT_ACCOUNT_DIFFERS = 104
    RESERVATION_ALREADY_COMMITTED = 105
    RESERVATION_ALREADY_RELEASED = 106
    RESERVATION_EXPIRED = 107
    AMOUNT_EXCEEDS_RESERVATION = 108
    AMOUNT_EXCEEDS_ORIGINAL = 109
    AMOUNT_ALREADY_COMMITTED = 110
    """An adjustment's new amount does not exceed the part of the reservation that is already committed."""
    RESERVATION_PREVENTED = 111
    """A RELEASE found no reservation, and has prevented it (`engine.core.scheme_options`)."""
    TOTAL_DIFFERS = 112
    """The reservation's total, or the reversed total of the original, is not the one that the transfer expects."""

    CHAIN_FAILED = 130
    """Another leg of the chain was refused, and that leg's outcome gives the reason."""
    CHAIN_ABORTED = 131
    """Two attempts of the cross-group transaction blocked each other, or a restore lost its outcome."""
    WITHDRAWN = 132
    """An attempt was withdrawn, and its ids can run again. Only journals and the servers of payments see this value."""

    ACCOUNT_UNKNOWN = 150
    ACCOUNT_VERSION_DIFFERS = 151
    ACCOUNT_CLOSED = 152
    ACCOUNT_NOT_EMPTY = 153
    """The account cannot be closed, because it has a balance or a reserved amount."""
    LIMIT_BELOW_USE = 154
    """The new overdraft limit is below the overdraft that is already in use."""
    ACCOUNT_ID_RESERVED = 155
    """Account ids whose first eight bytes are 0xFF are reserved for the engine's internal accounts."""
    ACCOUNT_IS_INTERNAL = 156
    """Internal accounts, such as transit and share accounts, cannot be split."""
    ACCOUNT_IS_SPLIT = 157
    """A split account cannot get velocity limits or controls, because no single group sees all its payments."""
    ACCOUNT_HAS_LIMITS = 158
    """An account that has velocity limits, a block or a maximum balance cannot be split."""
    ACCOUNT_LIMITS_CONFLICT = 159
    """The account would have a limit on credits together with a limit on debits or a maximum balance."""


class ResultFlag(IntFlag):
    """Flags that accompany a result's outcome, or explain why the result has no outcome yet."""

    NONE = 0
    REPLAYED = 1
    """The id was already stored with the same fields, and the result repeats its stored outcome."""
    IN_FLIGHT = 2
    DECIDED_ELSEWHERE = 4
    """The id or its original transfer belongs to a cross-group transaction that the result's `group` coordinates.

    The outcome is 0 and nothing was stored. Send the request to that group.
    """
    SHORT = 8
    """This group's bucket of a split account is underfunded, but the other buckets may cover the amount.

    The outcome is 0 and nothing was stored. The result's `position` holds the failing leg's number. Its `timestamp`
    holds the reason to refuse with if all buckets together prove insufficient.
    """
    IN_DOUBT = 16
    """A limit fails only because of amounts that other groups have not decided yet.

    The result is encoded as for SHORT. The node retries after the decision, so callers never see this flag.
    """
    OFF_ROUTE = 32
    """The group cannot prove that it is on the request's route (`engine.core.kernel.routes`).

    The outcome is 0 and nothing was stored. The node reports a fault instead, so callers never see this flag.
    """


BLOCK_OUTCOMES: Final = (Outcome.DEBITS_BLOCKED, Outcome.CREDITS_BLOCKED)
"""The refusals that log records before version 18 do not rank, because earlier engines do not know them."""

FIRST_CONFLICT: Final = 10
LAST_CONFLICT: Final = 39


EFFECTIVE_OUTCOME_MAX: Final = 9
"""The highest outcome number that means that the request took effect."""


def took_effect(outcome: int) -> bool:
    """Return whether an outcome changed the ledger: it moved or reserved money, or created or updated an account."""
    return 1 <= outcome <= EFFECTIVE_OUTCOME_MAX


def is_conflict(outcome: int) -> bool:
    """Return whether an outcome means that the id was reused with different fields. Such outcomes are never stored."""
    return FIRST_CONFLICT <= outcome <= LAST_CONFLICT


PRECEDENCE: Final = (
    Outcome.PERIOD_LOCKED,
    Outcome.DAY_CLOSED,
    Outcome.LEDGER_UNKNOWN,
    Outcome.RESERVATION_PREVENTED,
    Outcome.FOLLOWED_MISSING,
    Outcome.ACCOUNT_ID_RESERVED,
    Outcome.ACCOUNT_IS_INTERNAL,
    Outcome.ACCOUNT_IN_ANOTHER_GROUP,
    Outcome.ACCOUNT_UNKNOWN,
    Outcome.DEBIT_ACCOUNT_UNKNOWN,
    Outcome.CREDIT_ACCOUNT_UNKNOWN,
    Outcome.DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    Outcome.CREDIT_ACCOUNT_OF_ANOTHER_LEDGER,
    Outcome.FOLLOWED_OF_WRONG_KIND,
    Outcome.FOLLOWED_OF_ANOTHER_LEDGER,
    Outcome.FOLLOWED_DEBIT_ACCOUNT_DIFFERS,
    Outcome.FOLLOWED_CREDIT_ACCOUNT_DIFFERS,
    Outcome.RESERVATION_ALREADY_COMMITTED,
    Outcome.RESERVATION_ALREADY_RELEASED,
    Outcome.RESERVATION_EXPIRED,
    Outcome.TOTAL_DIFFERS,
    Outcome.AMOUNT_EXCEEDS_RESERVATION,
    Outcome.AMOUNT_EXCEEDS_ORIGINAL,
    Outcome.AMOUNT_ALREADY_COMMITTED,
    Outcome.CONDITION_ON_SPLIT_ACCOUNT,
    Outcome.CONDITION_FAILED,
    Outcome.DEBIT_ACCOUNT_CLOSED,
    Outcome.CREDIT_ACCOUNT_CLOSED,
    Outcome.DEBIT_ACCOUNT_FROZEN,
    Outcome.CREDIT_ACCOUNT_FROZEN,
    Outcome.DEBITS_BLOCKED,
    Outcome.CREDITS_BLOCKED,
    Outcome.DEBIT_PAYMENT_MAX_EXCEEDED,
    Outcome.DEBIT_MONTH_MAX_EXCEEDED,
    Outcome.DEBIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_PAYMENT_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.DEBIT_ACCOUNT_OVERFLOW,
    Outcome.CREDIT_ACCOUNT_OVERFLOW,
    Outcome.INSUFFICIENT_FUNDS,
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.ACCOUNT_VERSION_DIFFERS,
    Outcome.ACCOUNT_CLOSED,
    Outcome.ACCOUNT_LIMITS_CONFLICT,
    Outcome.ACCOUNT_NOT_EMPTY,
    Outcome.LIMIT_BELOW_USE,
    Outcome.ACCOUNT_IS_SPLIT,
    Outcome.ACCOUNT_HAS_LIMITS,
)
"""The refusal reasons in the order in which they are checked. The first reason that applies is returned.

A known id is handled before any of these, by comparing fields in the order of `model.CONFLICT_FIELDS`. The other legs
of a refused chain get CHAIN_FAILED.
"""


def build_precedence_ranks() -> npt.NDArray[np.uint8]:
    """Return an array that maps each outcome to its rank in `PRECEDENCE`, from 1.

    Outcomes that are not listed get 0.
    """
    rank_by_outcome = np.zeros(256, np.uint8)
    rank_by_outcome[list(PRECEDENCE)] = range(1, len(PRECEDENCE) + 1)
    return rank_by_outcome
