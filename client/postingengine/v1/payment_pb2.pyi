from google.rpc import status_pb2 as _status_pb2
from postingengine.v1 import event_pb2 as _event_pb2
from postingengine.v1 import outcome_pb2 as _outcome_pb2
from postingengine.v1 import transfer_pb2 as _transfer_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BalanceRule(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BALANCE_RULE_UNSPECIFIED: _ClassVar[BalanceRule]
    BALANCE_RULE_DEBITS_MUST_NOT_EXCEED_CREDITS: _ClassVar[BalanceRule]
    BALANCE_RULE_CREDITS_MUST_NOT_EXCEED_DEBITS: _ClassVar[BalanceRule]

class ResultStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESULT_STATUS_UNSPECIFIED: _ClassVar[ResultStatus]
    RESULT_STATUS_POSTED: _ClassVar[ResultStatus]
    RESULT_STATUS_RESERVED: _ClassVar[ResultStatus]
    RESULT_STATUS_RELEASED: _ClassVar[ResultStatus]
    RESULT_STATUS_REFUNDED: _ClassVar[ResultStatus]
    RESULT_STATUS_REFUSED: _ClassVar[ResultStatus]
    RESULT_STATUS_CONFLICT: _ClassVar[ResultStatus]
    RESULT_STATUS_DRY_RUN_PASSED: _ClassVar[ResultStatus]
    RESULT_STATUS_DRY_RUN_FAILED: _ClassVar[ResultStatus]

class PaymentStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PAYMENT_STATUS_UNSPECIFIED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_PENDING: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_REFUSED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_RESERVED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_POSTED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_REFUNDED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_RELEASED: _ClassVar[PaymentStatus]
    PAYMENT_STATUS_EXPIRED: _ClassVar[PaymentStatus]
BALANCE_RULE_UNSPECIFIED: BalanceRule
BALANCE_RULE_DEBITS_MUST_NOT_EXCEED_CREDITS: BalanceRule
BALANCE_RULE_CREDITS_MUST_NOT_EXCEED_DEBITS: BalanceRule
RESULT_STATUS_UNSPECIFIED: ResultStatus
RESULT_STATUS_POSTED: ResultStatus
RESULT_STATUS_RESERVED: ResultStatus
RESULT_STATUS_RELEASED: ResultStatus
RESULT_STATUS_REFUNDED: ResultStatus
RESULT_STATUS_REFUSED: ResultStatus
RESULT_STATUS_CONFLICT: ResultStatus
RESULT_STATUS_DRY_RUN_PASSED: ResultStatus
RESULT_STATUS_DRY_RUN_FAILED: ResultStatus
PAYMENT_STATUS_UNSPECIFIED: PaymentStatus
PAYMENT_STATUS_PENDING: PaymentStatus
PAYMENT_STATUS_REFUSED: PaymentStatus
PAYMENT_STATUS_RESERVED: PaymentStatus
PAYMENT_STATUS_POSTED: PaymentStatus
PAYMENT_STATUS_REFUNDED: PaymentStatus
PAYMENT_STATUS_RELEASED: PaymentStatus
PAYMENT_STATUS_EXPIRED: PaymentStatus

class AccountSettings(_message.Message):
    __slots__ = ("name", "description", "metadata", "balance_rule", "overdraft_limit", "balance_max", "frozen", "debit_block", "credit_block", "debit_limits", "credit_limits", "limits_time_zone", "owner")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class VelocityLimits(_message.Message):
        __slots__ = ("payment_max", "day_max", "month_max")
        PAYMENT_MAX_FIELD_NUMBER: _ClassVar[int]
        DAY_MAX_FIELD_NUMBER: _ClassVar[int]
        MONTH_MAX_FIELD_NUMBER: _ClassVar[int]
        payment_max: str
        day_max: str
        month_max: str
        def __init__(self, payment_max: _Optional[str] = ..., day_max: _Optional[str] = ..., month_max: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    BALANCE_RULE_FIELD_NUMBER: _ClassVar[int]
    OVERDRAFT_LIMIT_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MAX_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    DEBIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    balance_rule: BalanceRule
    overdraft_limit: str
    balance_max: str
    frozen: bool
    debit_block: str
    credit_block: str
    debit_limits: AccountSettings.VelocityLimits
    credit_limits: AccountSettings.VelocityLimits
    limits_time_zone: str
    owner: str
    def __init__(self, name: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., balance_rule: _Optional[_Union[BalanceRule, str]] = ..., overdraft_limit: _Optional[str] = ..., balance_max: _Optional[str] = ..., frozen: _Optional[bool] = ..., debit_block: _Optional[str] = ..., credit_block: _Optional[str] = ..., debit_limits: _Optional[_Union[AccountSettings.VelocityLimits, _Mapping]] = ..., credit_limits: _Optional[_Union[AccountSettings.VelocityLimits, _Mapping]] = ..., limits_time_zone: _Optional[str] = ..., owner: _Optional[str] = ...) -> None: ...

class CreateAccountRequest(_message.Message):
    __slots__ = ("id", "ledger", "settings", "code", "reference")
    ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    id: str
    ledger: str
    settings: AccountSettings
    code: int
    reference: str
    def __init__(self, id: _Optional[str] = ..., ledger: _Optional[str] = ..., settings: _Optional[_Union[AccountSettings, _Mapping]] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ...) -> None: ...

class CreateAccountResponse(_message.Message):
    __slots__ = ("outcome", "id", "replayed")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    id: str
    replayed: bool
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., id: _Optional[str] = ..., replayed: _Optional[bool] = ...) -> None: ...

class UpdateAccountRequest(_message.Message):
    __slots__ = ("id", "account", "expected_version", "settings", "clear_metadata", "closed", "ledger")
    ID_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    CLEAR_METADATA_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    id: str
    account: str
    expected_version: int
    settings: AccountSettings
    clear_metadata: bool
    closed: bool
    ledger: str
    def __init__(self, id: _Optional[str] = ..., account: _Optional[str] = ..., expected_version: _Optional[int] = ..., settings: _Optional[_Union[AccountSettings, _Mapping]] = ..., clear_metadata: _Optional[bool] = ..., closed: _Optional[bool] = ..., ledger: _Optional[str] = ...) -> None: ...

class UpdateAccountResponse(_message.Message):
    __slots__ = ("outcome", "id", "replayed")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    id: str
    replayed: bool
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., id: _Optional[str] = ..., replayed: _Optional[bool] = ...) -> None: ...

class GetAccountRequest(_message.Message):
    __slots__ = ("id", "only_balances")
    ID_FIELD_NUMBER: _ClassVar[int]
    ONLY_BALANCES_FIELD_NUMBER: _ClassVar[int]
    id: str
    only_balances: bool
    def __init__(self, id: _Optional[str] = ..., only_balances: _Optional[bool] = ...) -> None: ...

class GetAccountResponse(_message.Message):
    __slots__ = ("id", "ledger", "balance", "available", "debits_reserved", "credits_reserved", "settings", "version", "closed", "code", "reference", "created_at")
    ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    AVAILABLE_FIELD_NUMBER: _ClassVar[int]
    DEBITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    id: str
    ledger: str
    balance: str
    available: str
    debits_reserved: str
    credits_reserved: str
    settings: AccountSettings
    version: int
    closed: bool
    code: int
    reference: str
    created_at: str
    def __init__(self, id: _Optional[str] = ..., ledger: _Optional[str] = ..., balance: _Optional[str] = ..., available: _Optional[str] = ..., debits_reserved: _Optional[str] = ..., credits_reserved: _Optional[str] = ..., settings: _Optional[_Union[AccountSettings, _Mapping]] = ..., version: _Optional[int] = ..., closed: _Optional[bool] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., created_at: _Optional[str] = ...) -> None: ...

class Payment(_message.Message):
    __slots__ = ("id", "ledger", "amount", "pay", "commit", "release", "adjust", "refund", "partial_release", "conditions", "flags", "code", "reference", "description", "metadata", "effective_at", "keyed_legs")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class Pay(_message.Message):
        __slots__ = ("sources", "destinations", "via", "reserve", "expires_after_s")
        SOURCES_FIELD_NUMBER: _ClassVar[int]
        DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
        VIA_FIELD_NUMBER: _ClassVar[int]
        RESERVE_FIELD_NUMBER: _ClassVar[int]
        EXPIRES_AFTER_S_FIELD_NUMBER: _ClassVar[int]
        sources: _containers.RepeatedScalarFieldContainer[str]
        destinations: _containers.RepeatedCompositeFieldContainer[Payment.Destination]
        via: str
        reserve: bool
        expires_after_s: int
        def __init__(self, sources: _Optional[_Iterable[str]] = ..., destinations: _Optional[_Iterable[_Union[Payment.Destination, _Mapping]]] = ..., via: _Optional[str] = ..., reserve: _Optional[bool] = ..., expires_after_s: _Optional[int] = ...) -> None: ...
    class Destination(_message.Message):
        __slots__ = ("account", "share", "percent", "cap", "debt", "amount", "fees")
        ACCOUNT_FIELD_NUMBER: _ClassVar[int]
        SHARE_FIELD_NUMBER: _ClassVar[int]
        PERCENT_FIELD_NUMBER: _ClassVar[int]
        CAP_FIELD_NUMBER: _ClassVar[int]
        DEBT_FIELD_NUMBER: _ClassVar[int]
        AMOUNT_FIELD_NUMBER: _ClassVar[int]
        FEES_FIELD_NUMBER: _ClassVar[int]
        account: str
        share: str
        percent: str
        cap: str
        debt: bool
        amount: str
        fees: _containers.RepeatedCompositeFieldContainer[Payment.Fee]
        def __init__(self, account: _Optional[str] = ..., share: _Optional[str] = ..., percent: _Optional[str] = ..., cap: _Optional[str] = ..., debt: _Optional[bool] = ..., amount: _Optional[str] = ..., fees: _Optional[_Iterable[_Union[Payment.Fee, _Mapping]]] = ...) -> None: ...
    class Fee(_message.Message):
        __slots__ = ("account", "percent", "fixed")
        ACCOUNT_FIELD_NUMBER: _ClassVar[int]
        PERCENT_FIELD_NUMBER: _ClassVar[int]
        FIXED_FIELD_NUMBER: _ClassVar[int]
        account: str
        percent: str
        fixed: str
        def __init__(self, account: _Optional[str] = ..., percent: _Optional[str] = ..., fixed: _Optional[str] = ...) -> None: ...
    class DestinationAmount(_message.Message):
        __slots__ = ("account", "amount", "keep_fees")
        ACCOUNT_FIELD_NUMBER: _ClassVar[int]
        AMOUNT_FIELD_NUMBER: _ClassVar[int]
        KEEP_FEES_FIELD_NUMBER: _ClassVar[int]
        account: str
        amount: str
        keep_fees: bool
        def __init__(self, account: _Optional[str] = ..., amount: _Optional[str] = ..., keep_fees: _Optional[bool] = ...) -> None: ...
    class Commit(_message.Message):
        __slots__ = ("payment", "keep_rest", "destinations")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        KEEP_REST_FIELD_NUMBER: _ClassVar[int]
        DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
        payment: str
        keep_rest: bool
        destinations: _containers.RepeatedCompositeFieldContainer[Payment.DestinationAmount]
        def __init__(self, payment: _Optional[str] = ..., keep_rest: _Optional[bool] = ..., destinations: _Optional[_Iterable[_Union[Payment.DestinationAmount, _Mapping]]] = ...) -> None: ...
    class Release(_message.Message):
        __slots__ = ("payment", "or_prevent")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        OR_PREVENT_FIELD_NUMBER: _ClassVar[int]
        payment: str
        or_prevent: Payment.Prevention
        def __init__(self, payment: _Optional[str] = ..., or_prevent: _Optional[_Union[Payment.Prevention, _Mapping]] = ...) -> None: ...
    class PartialRelease(_message.Message):
        __slots__ = ("payment", "destinations")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
        payment: str
        destinations: _containers.RepeatedCompositeFieldContainer[Payment.DestinationAmount]
        def __init__(self, payment: _Optional[str] = ..., destinations: _Optional[_Iterable[_Union[Payment.DestinationAmount, _Mapping]]] = ...) -> None: ...
    class Prevention(_message.Message):
        __slots__ = ("source", "destination")
        SOURCE_FIELD_NUMBER: _ClassVar[int]
        DESTINATION_FIELD_NUMBER: _ClassVar[int]
        source: str
        destination: str
        def __init__(self, source: _Optional[str] = ..., destination: _Optional[str] = ...) -> None: ...
    class Adjust(_message.Message):
        __slots__ = ("payment", "expires_after_s", "expected_total")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        EXPIRES_AFTER_S_FIELD_NUMBER: _ClassVar[int]
        EXPECTED_TOTAL_FIELD_NUMBER: _ClassVar[int]
        payment: str
        expires_after_s: int
        expected_total: str
        def __init__(self, payment: _Optional[str] = ..., expires_after_s: _Optional[int] = ..., expected_total: _Optional[str] = ...) -> None: ...
    class Refund(_message.Message):
        __slots__ = ("payment", "backwards", "others", "refunded_before", "up_to_available", "destinations")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        BACKWARDS_FIELD_NUMBER: _ClassVar[int]
        OTHERS_FIELD_NUMBER: _ClassVar[int]
        REFUNDED_BEFORE_FIELD_NUMBER: _ClassVar[int]
        UP_TO_AVAILABLE_FIELD_NUMBER: _ClassVar[int]
        DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
        payment: str
        backwards: bool
        others: _containers.RepeatedScalarFieldContainer[str]
        refunded_before: str
        up_to_available: bool
        destinations: _containers.RepeatedCompositeFieldContainer[Payment.DestinationAmount]
        def __init__(self, payment: _Optional[str] = ..., backwards: _Optional[bool] = ..., others: _Optional[_Iterable[str]] = ..., refunded_before: _Optional[str] = ..., up_to_available: _Optional[bool] = ..., destinations: _Optional[_Iterable[_Union[Payment.DestinationAmount, _Mapping]]] = ...) -> None: ...
    class Condition(_message.Message):
        __slots__ = ("account", "at_least", "at_most", "available")
        ACCOUNT_FIELD_NUMBER: _ClassVar[int]
        AT_LEAST_FIELD_NUMBER: _ClassVar[int]
        AT_MOST_FIELD_NUMBER: _ClassVar[int]
        AVAILABLE_FIELD_NUMBER: _ClassVar[int]
        account: str
        at_least: str
        at_most: str
        available: bool
        def __init__(self, account: _Optional[str] = ..., at_least: _Optional[str] = ..., at_most: _Optional[str] = ..., available: _Optional[bool] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    PAY_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    ADJUST_FIELD_NUMBER: _ClassVar[int]
    REFUND_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_RELEASE_FIELD_NUMBER: _ClassVar[int]
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_AT_FIELD_NUMBER: _ClassVar[int]
    KEYED_LEGS_FIELD_NUMBER: _ClassVar[int]
    id: str
    ledger: str
    amount: str
    pay: Payment.Pay
    commit: Payment.Commit
    release: Payment.Release
    adjust: Payment.Adjust
    refund: Payment.Refund
    partial_release: Payment.PartialRelease
    conditions: _containers.RepeatedCompositeFieldContainer[Payment.Condition]
    flags: _containers.RepeatedScalarFieldContainer[_transfer_pb2.TransferFlag]
    code: int
    reference: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    effective_at: str
    keyed_legs: bool
    def __init__(self, id: _Optional[str] = ..., ledger: _Optional[str] = ..., amount: _Optional[str] = ..., pay: _Optional[_Union[Payment.Pay, _Mapping]] = ..., commit: _Optional[_Union[Payment.Commit, _Mapping]] = ..., release: _Optional[_Union[Payment.Release, _Mapping]] = ..., adjust: _Optional[_Union[Payment.Adjust, _Mapping]] = ..., refund: _Optional[_Union[Payment.Refund, _Mapping]] = ..., partial_release: _Optional[_Union[Payment.PartialRelease, _Mapping]] = ..., conditions: _Optional[_Iterable[_Union[Payment.Condition, _Mapping]]] = ..., flags: _Optional[_Iterable[_Union[_transfer_pb2.TransferFlag, str]]] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., effective_at: _Optional[str] = ..., keyed_legs: _Optional[bool] = ...) -> None: ...

class PaymentLeg(_message.Message):
    __slots__ = ("id", "kind", "debit", "credit", "amount", "ledger", "original", "debit_balance", "credit_balance", "outcome", "timestamp", "group", "position", "balances_fault", "booked_at", "debit_name", "credit_name")
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DEBIT_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    BALANCES_FAULT_FIELD_NUMBER: _ClassVar[int]
    BOOKED_AT_FIELD_NUMBER: _ClassVar[int]
    DEBIT_NAME_FIELD_NUMBER: _ClassVar[int]
    CREDIT_NAME_FIELD_NUMBER: _ClassVar[int]
    id: str
    kind: _transfer_pb2.TransferKind
    debit: str
    credit: str
    amount: str
    ledger: str
    original: str
    debit_balance: str
    credit_balance: str
    outcome: _outcome_pb2.Outcome
    timestamp: int
    group: int
    position: int
    balances_fault: _status_pb2.Status
    booked_at: str
    debit_name: str
    credit_name: str
    def __init__(self, id: _Optional[str] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., debit: _Optional[str] = ..., credit: _Optional[str] = ..., amount: _Optional[str] = ..., ledger: _Optional[str] = ..., original: _Optional[str] = ..., debit_balance: _Optional[str] = ..., credit_balance: _Optional[str] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., balances_fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., booked_at: _Optional[str] = ..., debit_name: _Optional[str] = ..., credit_name: _Optional[str] = ...) -> None: ...

class PaymentResult(_message.Message):
    __slots__ = ("outcome", "fault", "id", "replayed", "amount", "ledger", "legs", "failed_condition", "condition_legs", "status", "name")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    LEGS_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITION_FIELD_NUMBER: _ClassVar[int]
    CONDITION_LEGS_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    fault: _status_pb2.Status
    id: str
    replayed: bool
    amount: str
    ledger: str
    legs: _containers.RepeatedCompositeFieldContainer[PaymentLeg]
    failed_condition: int
    condition_legs: _containers.RepeatedCompositeFieldContainer[PaymentLeg]
    status: ResultStatus
    name: str
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., id: _Optional[str] = ..., replayed: _Optional[bool] = ..., amount: _Optional[str] = ..., ledger: _Optional[str] = ..., legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ..., failed_condition: _Optional[int] = ..., condition_legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ..., status: _Optional[_Union[ResultStatus, str]] = ..., name: _Optional[str] = ...) -> None: ...

class PostPaymentsRequest(_message.Message):
    __slots__ = ("payments", "dry_run", "with_balances", "attempt", "shared")
    PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    WITH_BALANCES_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    payments: _containers.RepeatedCompositeFieldContainer[Payment]
    dry_run: bool
    with_balances: bool
    attempt: int
    shared: bool
    def __init__(self, payments: _Optional[_Iterable[_Union[Payment, _Mapping]]] = ..., dry_run: _Optional[bool] = ..., with_balances: _Optional[bool] = ..., attempt: _Optional[int] = ..., shared: _Optional[bool] = ...) -> None: ...

class PostPaymentsResponse(_message.Message):
    __slots__ = ("results", "log_indexes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PaymentResult]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    def __init__(self, results: _Optional[_Iterable[_Union[PaymentResult, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ...) -> None: ...

class PaymentChange(_message.Message):
    __slots__ = ("id", "kind", "amount", "timestamp", "booked_at")
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    BOOKED_AT_FIELD_NUMBER: _ClassVar[int]
    id: str
    kind: _transfer_pb2.TransferKind
    amount: str
    timestamp: int
    booked_at: str
    def __init__(self, id: _Optional[str] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., amount: _Optional[str] = ..., timestamp: _Optional[int] = ..., booked_at: _Optional[str] = ...) -> None: ...

class DestinationState(_message.Message):
    __slots__ = ("account", "name", "amount", "reserved", "posted", "released", "refunded", "refundable")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    RESERVED_FIELD_NUMBER: _ClassVar[int]
    POSTED_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    REFUNDED_FIELD_NUMBER: _ClassVar[int]
    REFUNDABLE_FIELD_NUMBER: _ClassVar[int]
    account: str
    name: str
    amount: str
    reserved: str
    posted: str
    released: str
    refunded: str
    refundable: str
    def __init__(self, account: _Optional[str] = ..., name: _Optional[str] = ..., amount: _Optional[str] = ..., reserved: _Optional[str] = ..., posted: _Optional[str] = ..., released: _Optional[str] = ..., refunded: _Optional[str] = ..., refundable: _Optional[str] = ...) -> None: ...

class GetPaymentRequest(_message.Message):
    __slots__ = ("id", "omit_names")
    ID_FIELD_NUMBER: _ClassVar[int]
    OMIT_NAMES_FIELD_NUMBER: _ClassVar[int]
    id: str
    omit_names: bool
    def __init__(self, id: _Optional[str] = ..., omit_names: _Optional[bool] = ...) -> None: ...

class GetPaymentResponse(_message.Message):
    __slots__ = ("id", "status", "outcome", "ledger", "amount", "reserved", "posted", "released", "refunded", "refundable", "legs", "changes", "has_more_changes", "conditions", "failed_condition", "code", "reference", "description", "metadata", "requested_amount", "name", "destinations")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    RESERVED_FIELD_NUMBER: _ClassVar[int]
    POSTED_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    REFUNDED_FIELD_NUMBER: _ClassVar[int]
    REFUNDABLE_FIELD_NUMBER: _ClassVar[int]
    LEGS_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_CHANGES_FIELD_NUMBER: _ClassVar[int]
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITION_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_AMOUNT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
    id: str
    status: PaymentStatus
    outcome: _outcome_pb2.Outcome
    ledger: str
    amount: str
    reserved: str
    posted: str
    released: str
    refunded: str
    refundable: str
    legs: _containers.RepeatedCompositeFieldContainer[PaymentLeg]
    changes: _containers.RepeatedCompositeFieldContainer[PaymentChange]
    has_more_changes: bool
    conditions: _containers.RepeatedCompositeFieldContainer[Payment.Condition]
    failed_condition: int
    code: int
    reference: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    requested_amount: str
    name: str
    destinations: _containers.RepeatedCompositeFieldContainer[DestinationState]
    def __init__(self, id: _Optional[str] = ..., status: _Optional[_Union[PaymentStatus, str]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., ledger: _Optional[str] = ..., amount: _Optional[str] = ..., reserved: _Optional[str] = ..., posted: _Optional[str] = ..., released: _Optional[str] = ..., refunded: _Optional[str] = ..., refundable: _Optional[str] = ..., legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ..., changes: _Optional[_Iterable[_Union[PaymentChange, _Mapping]]] = ..., has_more_changes: _Optional[bool] = ..., conditions: _Optional[_Iterable[_Union[Payment.Condition, _Mapping]]] = ..., failed_condition: _Optional[int] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., requested_amount: _Optional[str] = ..., name: _Optional[str] = ..., destinations: _Optional[_Iterable[_Union[DestinationState, _Mapping]]] = ...) -> None: ...

class ListPaymentsRequest(_message.Message):
    __slots__ = ("account", "status", "reference", "metadata", "start_time", "end_time", "page_size", "page_token", "omit_names")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    START_TIME_FIELD_NUMBER: _ClassVar[int]
    END_TIME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    OMIT_NAMES_FIELD_NUMBER: _ClassVar[int]
    account: str
    status: PaymentStatus
    reference: str
    metadata: _containers.ScalarMap[str, str]
    start_time: str
    end_time: str
    page_size: int
    page_token: str
    omit_names: bool
    def __init__(self, account: _Optional[str] = ..., status: _Optional[_Union[PaymentStatus, str]] = ..., reference: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., start_time: _Optional[str] = ..., end_time: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., omit_names: _Optional[bool] = ...) -> None: ...

class ListPaymentsResponse(_message.Message):
    __slots__ = ("payments", "next_page_token")
    PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    payments: _containers.RepeatedCompositeFieldContainer[GetPaymentResponse]
    next_page_token: str
    def __init__(self, payments: _Optional[_Iterable[_Union[GetPaymentResponse, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ListStatementLinesRequest(_message.Message):
    __slots__ = ("account", "one_line_per_payment", "newest_first", "start_time", "end_time", "page_size", "page_token", "omit_names")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    ONE_LINE_PER_PAYMENT_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    START_TIME_FIELD_NUMBER: _ClassVar[int]
    END_TIME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    OMIT_NAMES_FIELD_NUMBER: _ClassVar[int]
    account: str
    one_line_per_payment: bool
    newest_first: bool
    start_time: str
    end_time: str
    page_size: int
    page_token: str
    omit_names: bool
    def __init__(self, account: _Optional[str] = ..., one_line_per_payment: _Optional[bool] = ..., newest_first: _Optional[bool] = ..., start_time: _Optional[str] = ..., end_time: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., omit_names: _Optional[bool] = ...) -> None: ...

class ListStatementLinesResponse(_message.Message):
    __slots__ = ("lines", "next_page_token", "ledger")
    LINES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    lines: _containers.RepeatedCompositeFieldContainer[StatementLine]
    next_page_token: str
    ledger: str
    def __init__(self, lines: _Optional[_Iterable[_Union[StatementLine, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., ledger: _Optional[str] = ...) -> None: ...

class StatementLine(_message.Message):
    __slots__ = ("payment_id", "request_id", "leg_id", "kind", "amount", "balance", "counter_account", "counter_account_name", "booked_at", "effective_at", "code", "reference", "description", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PAYMENT_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEG_ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    COUNTER_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    COUNTER_ACCOUNT_NAME_FIELD_NUMBER: _ClassVar[int]
    BOOKED_AT_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_AT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    payment_id: str
    request_id: str
    leg_id: str
    kind: _transfer_pb2.TransferKind
    amount: str
    balance: str
    counter_account: str
    counter_account_name: str
    booked_at: str
    effective_at: str
    code: int
    reference: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, payment_id: _Optional[str] = ..., request_id: _Optional[str] = ..., leg_id: _Optional[str] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., amount: _Optional[str] = ..., balance: _Optional[str] = ..., counter_account: _Optional[str] = ..., counter_account_name: _Optional[str] = ..., booked_at: _Optional[str] = ..., effective_at: _Optional[str] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...

class FollowEventsRequest(_message.Message):
    __slots__ = ("cursor", "start_time", "accounts", "ledgers", "with_refusals", "omit_names")
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    START_TIME_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    WITH_REFUSALS_FIELD_NUMBER: _ClassVar[int]
    OMIT_NAMES_FIELD_NUMBER: _ClassVar[int]
    cursor: str
    start_time: str
    accounts: _containers.RepeatedScalarFieldContainer[str]
    ledgers: _containers.RepeatedScalarFieldContainer[str]
    with_refusals: bool
    omit_names: bool
    def __init__(self, cursor: _Optional[str] = ..., start_time: _Optional[str] = ..., accounts: _Optional[_Iterable[str]] = ..., ledgers: _Optional[_Iterable[str]] = ..., with_refusals: _Optional[bool] = ..., omit_names: _Optional[bool] = ...) -> None: ...

class FollowEventsResponse(_message.Message):
    __slots__ = ("events", "cursor")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[LedgerEvent]
    cursor: str
    def __init__(self, events: _Optional[_Iterable[_Union[LedgerEvent, _Mapping]]] = ..., cursor: _Optional[str] = ...) -> None: ...

class LedgerEvent(_message.Message):
    __slots__ = ("id", "cursor", "kind", "outcome", "booked_at", "account", "payment")
    class AccountEvent(_message.Message):
        __slots__ = ("id", "name", "ledger")
        ID_FIELD_NUMBER: _ClassVar[int]
        NAME_FIELD_NUMBER: _ClassVar[int]
        LEDGER_FIELD_NUMBER: _ClassVar[int]
        id: str
        name: str
        ledger: str
        def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., ledger: _Optional[str] = ...) -> None: ...
    class PaymentEvent(_message.Message):
        __slots__ = ("payment_id", "request_id", "leg", "effective_at", "code", "reference", "description", "metadata")
        class MetadataEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: str
            def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
        PAYMENT_ID_FIELD_NUMBER: _ClassVar[int]
        REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
        LEG_FIELD_NUMBER: _ClassVar[int]
        EFFECTIVE_AT_FIELD_NUMBER: _ClassVar[int]
        CODE_FIELD_NUMBER: _ClassVar[int]
        REFERENCE_FIELD_NUMBER: _ClassVar[int]
        DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
        METADATA_FIELD_NUMBER: _ClassVar[int]
        payment_id: str
        request_id: str
        leg: PaymentLeg
        effective_at: str
        code: int
        reference: str
        description: str
        metadata: _containers.ScalarMap[str, str]
        def __init__(self, payment_id: _Optional[str] = ..., request_id: _Optional[str] = ..., leg: _Optional[_Union[PaymentLeg, _Mapping]] = ..., effective_at: _Optional[str] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    BOOKED_AT_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    PAYMENT_FIELD_NUMBER: _ClassVar[int]
    id: str
    cursor: str
    kind: _event_pb2.EventKind
    outcome: _outcome_pb2.Outcome
    booked_at: str
    account: LedgerEvent.AccountEvent
    payment: LedgerEvent.PaymentEvent
    def __init__(self, id: _Optional[str] = ..., cursor: _Optional[str] = ..., kind: _Optional[_Union[_event_pb2.EventKind, str]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., booked_at: _Optional[str] = ..., account: _Optional[_Union[LedgerEvent.AccountEvent, _Mapping]] = ..., payment: _Optional[_Union[LedgerEvent.PaymentEvent, _Mapping]] = ...) -> None: ...
