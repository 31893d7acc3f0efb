from google.rpc import status_pb2 as _status_pb2
from postingengine.v1 import outcome_pb2 as _outcome_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TransferKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRANSFER_KIND_UNSPECIFIED: _ClassVar[TransferKind]
    TRANSFER_KIND_POST: _ClassVar[TransferKind]
    TRANSFER_KIND_RESERVE: _ClassVar[TransferKind]
    TRANSFER_KIND_COMMIT: _ClassVar[TransferKind]
    TRANSFER_KIND_RELEASE: _ClassVar[TransferKind]
    TRANSFER_KIND_REVERSE: _ClassVar[TransferKind]
    TRANSFER_KIND_ADJUST: _ClassVar[TransferKind]

class TransferFlag(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRANSFER_FLAG_UNSPECIFIED: _ClassVar[TransferFlag]
    TRANSFER_FLAG_LINKED: _ClassVar[TransferFlag]
    TRANSFER_FLAG_BALANCING_DEBIT: _ClassVar[TransferFlag]
    TRANSFER_FLAG_BALANCING_CREDIT: _ClassVar[TransferFlag]
    TRANSFER_FLAG_FORCE: _ClassVar[TransferFlag]
    TRANSFER_FLAG_KEEP_REST: _ClassVar[TransferFlag]
    TRANSFER_FLAG_LATE: _ClassVar[TransferFlag]
    TRANSFER_FLAG_LIMIT_EXEMPT: _ClassVar[TransferFlag]
    TRANSFER_FLAG_REMAINDER: _ClassVar[TransferFlag]
    TRANSFER_FLAG_UP_TO_AVAILABLE: _ClassVar[TransferFlag]
    TRANSFER_FLAG_OR_PREVENT: _ClassVar[TransferFlag]
    TRANSFER_FLAG_EXPECTS_TOTAL: _ClassVar[TransferFlag]

class ChainState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHAIN_STATE_UNSPECIFIED: _ClassVar[ChainState]
    CHAIN_STATE_OPEN: _ClassVar[ChainState]
    CHAIN_STATE_POSTED: _ClassVar[ChainState]
    CHAIN_STATE_REFUSED: _ClassVar[ChainState]

class ReservationState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESERVATION_STATE_UNSPECIFIED: _ClassVar[ReservationState]
    RESERVATION_STATE_OPEN: _ClassVar[ReservationState]
    RESERVATION_STATE_COMMITTED: _ClassVar[ReservationState]
    RESERVATION_STATE_RELEASED: _ClassVar[ReservationState]
    RESERVATION_STATE_EXPIRED: _ClassVar[ReservationState]
TRANSFER_KIND_UNSPECIFIED: TransferKind
TRANSFER_KIND_POST: TransferKind
TRANSFER_KIND_RESERVE: TransferKind
TRANSFER_KIND_COMMIT: TransferKind
TRANSFER_KIND_RELEASE: TransferKind
TRANSFER_KIND_REVERSE: TransferKind
TRANSFER_KIND_ADJUST: TransferKind
TRANSFER_FLAG_UNSPECIFIED: TransferFlag
TRANSFER_FLAG_LINKED: TransferFlag
TRANSFER_FLAG_BALANCING_DEBIT: TransferFlag
TRANSFER_FLAG_BALANCING_CREDIT: TransferFlag
TRANSFER_FLAG_FORCE: TransferFlag
TRANSFER_FLAG_KEEP_REST: TransferFlag
TRANSFER_FLAG_LATE: TransferFlag
TRANSFER_FLAG_LIMIT_EXEMPT: TransferFlag
TRANSFER_FLAG_REMAINDER: TransferFlag
TRANSFER_FLAG_UP_TO_AVAILABLE: TransferFlag
TRANSFER_FLAG_OR_PREVENT: TransferFlag
TRANSFER_FLAG_EXPECTS_TOTAL: TransferFlag
CHAIN_STATE_UNSPECIFIED: ChainState
CHAIN_STATE_OPEN: ChainState
CHAIN_STATE_POSTED: ChainState
CHAIN_STATE_REFUSED: ChainState
RESERVATION_STATE_UNSPECIFIED: ReservationState
RESERVATION_STATE_OPEN: ReservationState
RESERVATION_STATE_COMMITTED: ReservationState
RESERVATION_STATE_RELEASED: ReservationState
RESERVATION_STATE_EXPIRED: ReservationState

class Transfer(_message.Message):
    __slots__ = ("id", "debit_account", "credit_account", "amount", "ledger", "kind", "flags", "followed", "reference", "code", "timeout_s", "effective_at", "reference_text", "description", "metadata", "expected_total")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    DEBIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_AT_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_TOTAL_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    debit_account: bytes
    credit_account: bytes
    amount: _types_pb2.Uint128
    ledger: int
    kind: TransferKind
    flags: _containers.RepeatedScalarFieldContainer[TransferFlag]
    followed: bytes
    reference: bytes
    code: int
    timeout_s: int
    effective_at: int
    reference_text: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    expected_total: _types_pb2.Uint128
    def __init__(self, id: _Optional[bytes] = ..., debit_account: _Optional[bytes] = ..., credit_account: _Optional[bytes] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., ledger: _Optional[int] = ..., kind: _Optional[_Union[TransferKind, str]] = ..., flags: _Optional[_Iterable[_Union[TransferFlag, str]]] = ..., followed: _Optional[bytes] = ..., reference: _Optional[bytes] = ..., code: _Optional[int] = ..., timeout_s: _Optional[int] = ..., effective_at: _Optional[int] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., expected_total: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ...) -> None: ...

class PackedText(_message.Message):
    __slots__ = ("key", "reference", "reference_text", "description", "metadata", "metadata_key")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    KEY_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    METADATA_KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    reference: bytes
    reference_text: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    metadata_key: bytes
    def __init__(self, key: _Optional[bytes] = ..., reference: _Optional[bytes] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., metadata_key: _Optional[bytes] = ...) -> None: ...

class TransferResult(_message.Message):
    __slots__ = ("outcome", "fault", "replayed", "in_flight", "timestamp", "group", "position", "moved", "balances")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    BALANCES_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    fault: _status_pb2.Status
    replayed: bool
    in_flight: bool
    timestamp: int
    group: int
    position: int
    moved: _types_pb2.Uint128
    balances: TransferBalances
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., replayed: _Optional[bool] = ..., in_flight: _Optional[bool] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., moved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., balances: _Optional[_Union[TransferBalances, _Mapping]] = ...) -> None: ...

class TransferBalances(_message.Message):
    __slots__ = ("debit_balance", "credit_balance", "fault")
    DEBIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    debit_balance: _types_pb2.Int128
    credit_balance: _types_pb2.Int128
    fault: _status_pb2.Status
    def __init__(self, debit_balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., credit_balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ...) -> None: ...

class StoredTransfer(_message.Message):
    __slots__ = ("transfer", "moved", "outcome", "timestamp", "group", "position", "leg", "chain_state", "reservation_state", "reversed", "remaining", "committed", "coordinator", "given_back", "expired_everywhere", "adjusted_amount", "adjusted_deadline", "annotations", "annotations_version", "redacted", "asked_by", "request_id", "payment_id")
    class AnnotationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    LEG_FIELD_NUMBER: _ClassVar[int]
    CHAIN_STATE_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_STATE_FIELD_NUMBER: _ClassVar[int]
    REVERSED_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    GIVEN_BACK_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_EVERYWHERE_FIELD_NUMBER: _ClassVar[int]
    ADJUSTED_AMOUNT_FIELD_NUMBER: _ClassVar[int]
    ADJUSTED_DEADLINE_FIELD_NUMBER: _ClassVar[int]
    ANNOTATIONS_FIELD_NUMBER: _ClassVar[int]
    ANNOTATIONS_VERSION_FIELD_NUMBER: _ClassVar[int]
    REDACTED_FIELD_NUMBER: _ClassVar[int]
    ASKED_BY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PAYMENT_ID_FIELD_NUMBER: _ClassVar[int]
    transfer: Transfer
    moved: _types_pb2.Uint128
    outcome: _outcome_pb2.Outcome
    timestamp: int
    group: int
    position: int
    leg: int
    chain_state: ChainState
    reservation_state: ReservationState
    reversed: _types_pb2.Uint128
    remaining: _types_pb2.Uint128
    committed: _types_pb2.Uint128
    coordinator: int
    given_back: _types_pb2.Uint128
    expired_everywhere: bool
    adjusted_amount: _types_pb2.Uint128
    adjusted_deadline: int
    annotations: _containers.ScalarMap[str, str]
    annotations_version: int
    redacted: bool
    asked_by: str
    request_id: bytes
    payment_id: bytes
    def __init__(self, transfer: _Optional[_Union[Transfer, _Mapping]] = ..., moved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., leg: _Optional[int] = ..., chain_state: _Optional[_Union[ChainState, str]] = ..., reservation_state: _Optional[_Union[ReservationState, str]] = ..., reversed: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., remaining: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., committed: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., coordinator: _Optional[int] = ..., given_back: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., expired_everywhere: _Optional[bool] = ..., adjusted_amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., adjusted_deadline: _Optional[int] = ..., annotations: _Optional[_Mapping[str, str]] = ..., annotations_version: _Optional[int] = ..., redacted: _Optional[bool] = ..., asked_by: _Optional[str] = ..., request_id: _Optional[bytes] = ..., payment_id: _Optional[bytes] = ...) -> None: ...
