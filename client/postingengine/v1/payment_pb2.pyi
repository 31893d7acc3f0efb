from google.rpc import status_pb2 as _status_pb2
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
PAYMENT_STATUS_UNSPECIFIED: PaymentStatus
PAYMENT_STATUS_PENDING: PaymentStatus
PAYMENT_STATUS_REFUSED: PaymentStatus
PAYMENT_STATUS_RESERVED: PaymentStatus
PAYMENT_STATUS_POSTED: PaymentStatus
PAYMENT_STATUS_REFUNDED: PaymentStatus
PAYMENT_STATUS_RELEASED: PaymentStatus
PAYMENT_STATUS_EXPIRED: PaymentStatus

class Payment(_message.Message):
    __slots__ = ("id", "ledger", "amount", "pay", "commit", "release", "adjust", "refund", "conditions", "flags", "code", "reference", "description", "metadata", "effective_at", "keyed_legs")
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
        __slots__ = ("account", "share", "percent", "cap", "debt")
        ACCOUNT_FIELD_NUMBER: _ClassVar[int]
        SHARE_FIELD_NUMBER: _ClassVar[int]
        PERCENT_FIELD_NUMBER: _ClassVar[int]
        CAP_FIELD_NUMBER: _ClassVar[int]
        DEBT_FIELD_NUMBER: _ClassVar[int]
        account: str
        share: str
        percent: str
        cap: str
        debt: bool
        def __init__(self, account: _Optional[str] = ..., share: _Optional[str] = ..., percent: _Optional[str] = ..., cap: _Optional[str] = ..., debt: _Optional[bool] = ...) -> None: ...
    class Commit(_message.Message):
        __slots__ = ("payment", "keep_rest")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        KEEP_REST_FIELD_NUMBER: _ClassVar[int]
        payment: str
        keep_rest: bool
        def __init__(self, payment: _Optional[str] = ..., keep_rest: _Optional[bool] = ...) -> None: ...
    class Release(_message.Message):
        __slots__ = ("payment", "or_prevent")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        OR_PREVENT_FIELD_NUMBER: _ClassVar[int]
        payment: str
        or_prevent: Payment.Prevention
        def __init__(self, payment: _Optional[str] = ..., or_prevent: _Optional[_Union[Payment.Prevention, _Mapping]] = ...) -> None: ...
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
        __slots__ = ("payment", "backwards", "others", "refunded_before", "up_to_available")
        PAYMENT_FIELD_NUMBER: _ClassVar[int]
        BACKWARDS_FIELD_NUMBER: _ClassVar[int]
        OTHERS_FIELD_NUMBER: _ClassVar[int]
        REFUNDED_BEFORE_FIELD_NUMBER: _ClassVar[int]
        UP_TO_AVAILABLE_FIELD_NUMBER: _ClassVar[int]
        payment: str
        backwards: bool
        others: _containers.RepeatedScalarFieldContainer[str]
        refunded_before: str
        up_to_available: bool
        def __init__(self, payment: _Optional[str] = ..., backwards: _Optional[bool] = ..., others: _Optional[_Iterable[str]] = ..., refunded_before: _Optional[str] = ..., up_to_available: _Optional[bool] = ...) -> None: ...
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
    conditions: _containers.RepeatedCompositeFieldContainer[Payment.Condition]
    flags: _containers.RepeatedScalarFieldContainer[_transfer_pb2.TransferFlag]
    code: int
    reference: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    effective_at: str
    keyed_legs: bool
    def __init__(self, id: _Optional[str] = ..., ledger: _Optional[str] = ..., amount: _Optional[str] = ..., pay: _Optional[_Union[Payment.Pay, _Mapping]] = ..., commit: _Optional[_Union[Payment.Commit, _Mapping]] = ..., release: _Optional[_Union[Payment.Release, _Mapping]] = ..., adjust: _Optional[_Union[Payment.Adjust, _Mapping]] = ..., refund: _Optional[_Union[Payment.Refund, _Mapping]] = ..., conditions: _Optional[_Iterable[_Union[Payment.Condition, _Mapping]]] = ..., flags: _Optional[_Iterable[_Union[_transfer_pb2.TransferFlag, str]]] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., effective_at: _Optional[str] = ..., keyed_legs: _Optional[bool] = ...) -> None: ...

class PaymentLeg(_message.Message):
    __slots__ = ("id", "kind", "debit", "credit", "amount", "ledger", "original", "debit_balance", "credit_balance", "outcome", "timestamp", "group", "position", "balances_fault")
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
    def __init__(self, id: _Optional[str] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., debit: _Optional[str] = ..., credit: _Optional[str] = ..., amount: _Optional[str] = ..., ledger: _Optional[str] = ..., original: _Optional[str] = ..., debit_balance: _Optional[str] = ..., credit_balance: _Optional[str] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., balances_fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ...) -> None: ...

class PaymentResult(_message.Message):
    __slots__ = ("outcome", "fault", "id", "replayed", "amount", "ledger", "legs", "failed_condition", "condition_legs")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    LEGS_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITION_FIELD_NUMBER: _ClassVar[int]
    CONDITION_LEGS_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    fault: _status_pb2.Status
    id: str
    replayed: bool
    amount: str
    ledger: str
    legs: _containers.RepeatedCompositeFieldContainer[PaymentLeg]
    failed_condition: int
    condition_legs: _containers.RepeatedCompositeFieldContainer[PaymentLeg]
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., id: _Optional[str] = ..., replayed: _Optional[bool] = ..., amount: _Optional[str] = ..., ledger: _Optional[str] = ..., legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ..., failed_condition: _Optional[int] = ..., condition_legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ...) -> None: ...

class PostPaymentsRequest(_message.Message):
    __slots__ = ("payments", "dry_run", "with_balances", "attempt")
    PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    WITH_BALANCES_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    payments: _containers.RepeatedCompositeFieldContainer[Payment]
    dry_run: bool
    with_balances: bool
    attempt: int
    def __init__(self, payments: _Optional[_Iterable[_Union[Payment, _Mapping]]] = ..., dry_run: _Optional[bool] = ..., with_balances: _Optional[bool] = ..., attempt: _Optional[int] = ...) -> None: ...

class PostPaymentsResponse(_message.Message):
    __slots__ = ("results", "log_indexes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PaymentResult]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    def __init__(self, results: _Optional[_Iterable[_Union[PaymentResult, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ...) -> None: ...

class PaymentChange(_message.Message):
    __slots__ = ("id", "kind", "amount", "timestamp")
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    id: str
    kind: _transfer_pb2.TransferKind
    amount: str
    timestamp: int
    def __init__(self, id: _Optional[str] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., amount: _Optional[str] = ..., timestamp: _Optional[int] = ...) -> None: ...

class GetPaymentRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class GetPaymentResponse(_message.Message):
    __slots__ = ("id", "status", "outcome", "ledger", "amount", "reserved", "posted", "released", "refunded", "refundable", "legs", "changes", "has_more_changes", "conditions", "failed_condition", "code", "reference", "description", "metadata", "requested_amount")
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
    def __init__(self, id: _Optional[str] = ..., status: _Optional[_Union[PaymentStatus, str]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., ledger: _Optional[str] = ..., amount: _Optional[str] = ..., reserved: _Optional[str] = ..., posted: _Optional[str] = ..., released: _Optional[str] = ..., refunded: _Optional[str] = ..., refundable: _Optional[str] = ..., legs: _Optional[_Iterable[_Union[PaymentLeg, _Mapping]]] = ..., changes: _Optional[_Iterable[_Union[PaymentChange, _Mapping]]] = ..., has_more_changes: _Optional[bool] = ..., conditions: _Optional[_Iterable[_Union[Payment.Condition, _Mapping]]] = ..., failed_condition: _Optional[int] = ..., code: _Optional[int] = ..., reference: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., requested_amount: _Optional[str] = ...) -> None: ...
