"""Faults: the errors in a transfer or account command that can be detected from the request alone.

A faulty transfer or command is not logged, so its id stays unused.
"""

from enum import IntEnum
from typing import Final


class Fault(IntEnum):
    """The reason why a request item is invalid. This enum is public: append members, and never renumber them.

    If an item has several faults, the lowest is reported, except that `LEDGER_ZERO` precedes the faults of chains.
    """

    NONE = 0
    KIND_UNKNOWN = 1
    TIMESTAMP_NOT_ZERO = 2
    OUTCOME_NOT_ZERO = 3
    LEG_NOT_ZERO = 4
    ID_ZERO = 5
    ID_ALL_ONES = 6
    DEBIT_ACCOUNT_ZERO = 7
    DEBIT_ACCOUNT_ALL_ONES = 8
    CREDIT_ACCOUNT_ZERO = 9
    CREDIT_ACCOUNT_ALL_ONES = 10
    ACCOUNTS_SAME = 11
    AMOUNT_ZERO = 12
    AMOUNT_UNEXPECTED = 13
    FOLLOWED_MISSING = 14
    FOLLOWED_UNEXPECTED = 15
    FOLLOWED_ITSELF = 16
    FLAG_UNKNOWN = 17
    BALANCING_BOTH = 18
    """Reported only by earlier engines. A transfer with both balancing flags now moves the smaller amount."""
    BALANCING_OF_WRONG_KIND = 19
    TIMEOUT_UNEXPECTED = 20
    ACCOUNT_LIMITED_BOTH_WAYS = 21
    ACCOUNT_FLAG_RESERVED = 22
    ACCOUNT_CLOSED_AT_CREATION = 23
    ACCOUNT_LIMIT_IN_UPDATE = 24
    OVERDRAFT_TOO_LARGE = 25
    DEBIT_ACCOUNT_UNEXPECTED = 26
    CREDIT_ACCOUNT_UNEXPECTED = 27
    EFFECTIVE_AT_UNEXPECTED = 28
    EXPECTED_VERSION_ZERO = 29
    CHAIN_OPEN = 30
    ID_TWICE_IN_CHAIN = 31
    BALANCING_IN_CHAIN = 32
    """Reported only by earlier engines. A leg of a chain can now be balancing."""
    CHAIN_INVALID = 33
    LEDGER_ZERO = 34
    REMAINDER_WITHOUT_PAYMENT = 35
    ADJUST_IN_CHAIN = 36
    CONDITION_INVALID = 37
    FORCED_COMMIT_WITHOUT_AMOUNT = 38
    OPTION_IN_CHAIN = 39


FAULT_TEXTS: Final[dict[Fault, tuple[str, str]]] = {
    Fault.KIND_UNKNOWN: (
        "kind",
        "The kind is unknown, or reserved for the engine: send POST, RESERVE, COMMIT, RELEASE, REVERSE or ADJUST.",
    ),
    Fault.TIMESTAMP_NOT_ZERO: ("timestamp", "The timestamp is assigned by the engine: leave it zero."),
    Fault.OUTCOME_NOT_ZERO: ("outcome", "The outcome is assigned by the engine: leave it zero."),
    Fault.LEG_NOT_ZERO: ("leg", "The leg number is assigned by the engine: leave it zero."),
    Fault.ID_ZERO: ("id", "The id is all zeros: choose a nonzero id."),
    Fault.ID_ALL_ONES: ("id", "The id is all ones, which is reserved for the engine: choose another id."),
    Fault.DEBIT_ACCOUNT_ZERO: (
        "debit_account",
        "The debit account is missing: name the account that the amount leaves.",
    ),
    Fault.DEBIT_ACCOUNT_ALL_ONES: (
        "debit_account",
        "The debit account's id is all ones, which is reserved for the engine: name another account.",
    ),
    Fault.CREDIT_ACCOUNT_ZERO: (
        "credit_account",
        "The credit account is missing: name the account that the amount goes to.",
    ),
    Fault.CREDIT_ACCOUNT_ALL_ONES: (
        "credit_account",
        "The credit account's id is all ones, which is reserved for the engine: name another account.",
    ),
    Fault.ACCOUNTS_SAME: ("credit_account", "Debit and credit account are the same: name two accounts."),
    Fault.AMOUNT_ZERO: ("amount", "The amount is zero: move at least one minor unit."),
    Fault.AMOUNT_UNEXPECTED: ("amount", "RELEASE returns the whole remaining amount: leave the amount zero."),
    Fault.FOLLOWED_MISSING: ("followed", "COMMIT, RELEASE, REVERSE and ADJUST need the id of the original transfer."),
    Fault.FOLLOWED_UNEXPECTED: (
        "followed",
        "Only COMMIT, RELEASE, REVERSE and ADJUST refer to an original transfer: leave the field empty.",
    ),
    Fault.FOLLOWED_ITSELF: ("followed", "A transfer cannot be its own original: give it a new id."),
    Fault.FLAG_UNKNOWN: ("flags", "A flag is unknown, or not valid for this kind of transfer."),
    Fault.BALANCING_BOTH: ("flags", "No longer reported: a transfer may have both balancing flags."),
    Fault.BALANCING_OF_WRONG_KIND: ("flags", "Only a POST or RESERVE can be balancing: leave the flag out."),
    Fault.TIMEOUT_UNEXPECTED: ("timeout_s", "Only RESERVE and ADJUST have a timeout: leave it zero."),
    Fault.ACCOUNT_LIMITED_BOTH_WAYS: ("flags", "An account can be limited on only one side."),
    Fault.ACCOUNT_FLAG_RESERVED: ("flags", "An account flag is unknown, or reserved for the engine."),
    Fault.ACCOUNT_CLOSED_AT_CREATION: ("closed", "An account cannot be created closed."),
    Fault.ACCOUNT_LIMIT_IN_UPDATE: (
        "flags",
        "An update cannot change an account's balance limit through its flags: use add_balance_limit to add a limit.",
    ),
    Fault.OVERDRAFT_TOO_LARGE: ("overdraft_limit", "The overdraft limit must be below 2^127."),
    Fault.DEBIT_ACCOUNT_UNEXPECTED: (
        "debit_account",
        "CREATE_ACCOUNT takes the new account's id in `id`: leave the debit account empty.",
    ),
    Fault.CREDIT_ACCOUNT_UNEXPECTED: (
        "credit_account",
        "Account commands have no credit account: leave the field empty.",
    ),
    Fault.EFFECTIVE_AT_UNEXPECTED: (
        "effective_at",
        "Account commands cannot have a value date: leave effective_at zero.",
    ),
    Fault.EXPECTED_VERSION_ZERO: (
        "expected_version",
        "The expected version is zero: read the account, and send its current version.",
    ),
    Fault.CHAIN_OPEN: (
        "flags",
        "The last leg of the chain is LINKED, and no transfer follows it in the batch: leave its flag out.",
    ),
    Fault.ID_TWICE_IN_CHAIN: ("id", "The id appears twice in one chain: give each leg its own id."),
    Fault.BALANCING_IN_CHAIN: (
        "flags",
        "A server still runs a release that does not support balancing legs in a chain: finish the upgrade.",
    ),
    Fault.CHAIN_INVALID: ("", "Another leg of the chain is invalid: see the error of that leg."),
    Fault.LEDGER_ZERO: ("ledger", "The ledger is zero: name the ledger of the accounts."),
    Fault.REMAINDER_WITHOUT_PAYMENT: (
        "flags",
        "A REMAINDER leg must follow a balancing or REMAINDER leg of the same chain, with the same kind and ledger.",
    ),
    Fault.ADJUST_IN_CHAIN: ("flags", "An adjustment cannot be a leg of a chain: send it by itself."),
    Fault.CONDITION_INVALID: (
        "flags",
        "A condition must precede the other legs of a chain, and have a code from 65528, an amount below 2^127 and no "
        "further flags except LATE: build it with a client.",
    ),
    Fault.FORCED_COMMIT_WITHOUT_AMOUNT: (
        "amount",
        "A forced COMMIT cannot take all that remains, because the reservation may have expired: state the amount.",
    ),
    Fault.OPTION_IN_CHAIN: (
        "flags",
        "A transfer with OR_PREVENT or UP_TO_AVAILABLE cannot be a leg of a chain: send it by itself.",
    ),
}
"""Maps each fault to the API field that it concerns and a one-sentence message.

The field name is empty if the fault concerns the whole transfer or account command.
"""
