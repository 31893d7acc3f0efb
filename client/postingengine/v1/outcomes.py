"""The outcomes of requests. Generated from the contract by proto/contract.py: do not edit."""

from enum import IntEnum


class Outcome(IntEnum):
    """The permanent outcome of a request. A retry with the same id and fields returns the same outcome.

    The number gives the class: 1-9 success; 10-39 the id was already used with different fields; 40-59 refused because
    of the request; 60-99 because of an account; 100-129 because of the original reservation or transfer; 130-149
    because of the chain; 150-199 refusals of account commands.
    """

    UNSPECIFIED = 0
    """No outcome: in packed results, this item has a fault instead."""
    POSTED = 1
    """The transfer took effect: money was moved, reserved, committed, released or reversed."""
    ACCOUNT_CREATED = 2
    """The account was created with the requested fields."""
    ACCOUNT_UPDATED = 3
    """The account was updated with the requested settings."""
    BUCKET_MADE = 5
    """The split account's bucket was created in this group."""
    ID_REUSED_WITH_DIFFERENT_KIND = 10
    """The id was already used for a transfer of a different kind."""
    ID_REUSED_WITH_DIFFERENT_LEDGER = 11
    """The id was already used for a request with a different ledger."""
    ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT = 12
    """The id was already used with a different debit account, or for an update of a different account."""
    ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT = 13
    """The id was already used for a transfer with a different credit account."""
    ID_REUSED_WITH_DIFFERENT_AMOUNT = 14
    """The id was already used with a different amount, or for an account with a different limit."""
    ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID = 15
    """The id was already used to commit, release or reverse a different transfer."""
    ID_REUSED_WITH_DIFFERENT_FLAGS = 16
    """The id was already used for a request with different flags."""
    ID_REUSED_WITH_DIFFERENT_TIMEOUT = 17
    """The id was already used for a reservation with a different timeout."""
    ID_REUSED_WITH_DIFFERENT_CODE = 18
    """The id was already used for a request with a different code."""
    ID_REUSED_WITH_DIFFERENT_REFERENCE = 19
    """The id was already used for a request with a different reference or description, or different metadata."""
    ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT = 20
    """The id was already used for a transfer with a different effective_at."""
    ID_REUSED_WITH_DIFFERENT_CHAIN = 21
    """The id was already used for a different request: outside a chain, or in a chain with other legs or amounts."""
    ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION = 22
    """The id was already used for an update with a different expected version."""
    LEDGER_UNKNOWN = 40
    """The cluster has no ledger with this number."""
    ACCOUNT_IN_ANOTHER_GROUP = 41
    """A node of an earlier release refused a request for another group. Send the transfer to a router under a new id."""
    DAY_CLOSED = 42
    """effective_at lies in a closed business day, and the transfer does not have the LATE flag."""
    PERIOD_LOCKED = 43
    """effective_at lies in a locked period, which not even the LATE flag can change."""
    DEBIT_ACCOUNT_UNKNOWN = 60
    """The debit account does not exist."""
    CREDIT_ACCOUNT_UNKNOWN = 61
    """The credit account does not exist."""
    DEBIT_ACCOUNT_OF_ANOTHER_LEDGER = 62
    """The debit account is not in the transfer's ledger."""
    CREDIT_ACCOUNT_OF_ANOTHER_LEDGER = 63
    """The credit account is not in the transfer's ledger."""
    DEBIT_ACCOUNT_CLOSED = 64
    """The debit account is permanently closed."""
    CREDIT_ACCOUNT_CLOSED = 65
    """The credit account is permanently closed."""
    DEBIT_ACCOUNT_FROZEN = 66
    """The debit account is frozen. Its reservations cannot be raised, and can be committed only with FORCE."""
    CREDIT_ACCOUNT_FROZEN = 67
    """The credit account is frozen. Its reservations cannot be raised, and can be committed only with FORCE."""
    DEBIT_ACCOUNT_OVERFLOW = 68
    """The debit account's posted and reserved debits would reach 2^127."""
    CREDIT_ACCOUNT_OVERFLOW = 69
    """The credit account's posted and reserved credits would reach 2^127."""
    INSUFFICIENT_FUNDS = 70
    """The paying account's available balance, including its overdraft limit, is less than the amount."""
    CREDIT_LIMIT_EXCEEDED = 71
    """The receiving account would exceed its maximum balance, or its limit on credits including its overdraft limit."""
    DEBIT_PAYMENT_MAX_EXCEEDED = 72
    """The amount exceeds the debit account's limit for one outgoing payment."""
    DEBIT_DAY_MAX_EXCEEDED = 73
    """The amount exceeds what remains of the debit account's daily limit for outgoing payments."""
    DEBIT_MONTH_MAX_EXCEEDED = 74
    """The amount exceeds what remains of the debit account's monthly limit for outgoing payments."""
    CREDIT_PAYMENT_MAX_EXCEEDED = 75
    """The amount exceeds the credit account's limit for one incoming payment."""
    CREDIT_DAY_MAX_EXCEEDED = 76
    """The amount exceeds what remains of the credit account's daily limit for incoming payments."""
    CREDIT_MONTH_MAX_EXCEEDED = 77
    """The amount exceeds what remains of the credit account's monthly limit for incoming payments."""
    DEBITS_BLOCKED = 78
    """The account that would be debited has a block on debits, which only commits and transfers with FORCE pass."""
    CREDITS_BLOCKED = 79
    """The account that would be credited has a block on credits, which only commits and transfers with FORCE pass."""
    CONDITION_FAILED = 80
    """This leg is a condition, and the balance of its account does not meet it."""
    CONDITION_ON_SPLIT_ACCOUNT = 81
    """This leg is a condition on a split account, whose balance no single group knows. To bound that balance, use a balance limit or a balancing leg instead."""
    FOLLOWED_MISSING = 100
    """The original reservation or transfer, named by `followed`, does not exist or was refused."""
    FOLLOWED_OF_WRONG_KIND = 101
    """The original is of the wrong kind: COMMIT, RELEASE and ADJUST need a RESERVE, and REVERSE a POST or COMMIT."""
    FOLLOWED_OF_ANOTHER_LEDGER = 102
    """The original reservation or transfer is in a different ledger."""
    FOLLOWED_DEBIT_ACCOUNT_DIFFERS = 103
    """The original reservation or transfer has a different debit account."""
    FOLLOWED_CREDIT_ACCOUNT_DIFFERS = 104
    """The original reservation or transfer has a different credit account."""
    RESERVATION_ALREADY_COMMITTED = 105
    """The reservation was already committed, and nothing remains of it."""
    RESERVATION_ALREADY_RELEASED = 106
    """The reservation was already released. For a RESERVE, a RELEASE with OR_PREVENT arrived first."""
    RESERVATION_EXPIRED = 107
    """The reservation has expired, so only a COMMIT with FORCE can still use it."""
    AMOUNT_EXCEEDS_RESERVATION = 108
    """The amount exceeds what remains of the reservation."""
    AMOUNT_EXCEEDS_ORIGINAL = 109
    """The reversals would add up to more than the original transfer."""
    AMOUNT_ALREADY_COMMITTED = 110
    """The new amount of an adjustment must be greater than the part of the reservation that is already committed."""
    RESERVATION_PREVENTED = 111
    """A RELEASE with OR_PREVENT found no reservation. That reservation will be refused if it arrives, so nothing is reserved."""
    TOTAL_DIFFERS = 112
    """The reservation's total, or the total reversed so far, differs from `expected_total`: read it again, and use a new id."""
    CHAIN_FAILED = 130
    """Another leg of the chain was refused, and that leg's outcome gives the reason."""
    CHAIN_ABORTED = 131
    """The cross-group transaction was aborted, because two attempts blocked each other or a restore lost its outcome."""
    ACCOUNT_UNKNOWN = 150
    """The account does not exist."""
    ACCOUNT_VERSION_DIFFERS = 151
    """The account does not have the expected version: read it again and send a new update."""
    ACCOUNT_CLOSED = 152
    """The account is permanently closed."""
    ACCOUNT_NOT_EMPTY = 153
    """The account cannot be closed until its debits equal its credits and nothing is reserved."""
    LIMIT_BELOW_USE = 154
    """The new overdraft limit is less than the overdraft that the account already uses."""
    ACCOUNT_ID_RESERVED = 155
    """Account ids that start with eight 0xFF bytes are reserved for the engine."""
    ACCOUNT_IS_INTERNAL = 156
    """The engine's internal accounts cannot be split."""
    ACCOUNT_IS_SPLIT = 157
    """A split account cannot get velocity limits, a maximum balance or a new balance limit."""
    ACCOUNT_HAS_LIMITS = 158
    """An account with velocity limits, a block or a maximum balance cannot be split: remove them first."""
    ACCOUNT_LIMITS_CONFLICT = 159
    """An account with a limit on credits cannot also have a limit on debits or a maximum balance."""

    @classmethod
    def _missing_(cls, value: object) -> "Outcome | None":
        """Create a member `OUTCOME_<number>` for an outcome that a newer engine added."""
        if not isinstance(value, int) or not 0 <= value <= 0xFFFF:
            return None
        member = int.__new__(cls, value)
        member._name_, member._value_ = f"OUTCOME_{value}", value
        return cls._value2member_map_.setdefault(value, member)  # type: ignore[return-value]

    def __reduce_ex__(self, _: object) -> tuple[type, tuple[int]]:
        """Pickle the member by number, because another process may not know a newer engine's outcomes."""
        return type(self), (self.value,)
