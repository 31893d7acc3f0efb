from postingengine.v1 import outcome_pb2 as _outcome_pb2
from postingengine.v1 import transfer_pb2 as _transfer_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReportDayRequest(_message.Message):
    __slots__ = ("date", "known_at", "groups")
    DATE_FIELD_NUMBER: _ClassVar[int]
    KNOWN_AT_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    date: str
    known_at: str
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, date: _Optional[str] = ..., known_at: _Optional[str] = ..., groups: _Optional[_Iterable[int]] = ...) -> None: ...

class DayLine(_message.Message):
    __slots__ = ("ledger", "code", "in_transit", "opening", "debits", "credits", "closing", "later")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    IN_TRANSIT_FIELD_NUMBER: _ClassVar[int]
    OPENING_FIELD_NUMBER: _ClassVar[int]
    DEBITS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    CLOSING_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    code: int
    in_transit: bool
    opening: _types_pb2.Int128
    debits: _types_pb2.Uint128
    credits: _types_pb2.Uint128
    closing: _types_pb2.Int128
    later: _types_pb2.Int128
    def __init__(self, ledger: _Optional[int] = ..., code: _Optional[int] = ..., in_transit: _Optional[bool] = ..., opening: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., debits: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., closing: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., later: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ...) -> None: ...

class LedgerCount(_message.Message):
    __slots__ = ("ledger", "count")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    count: int
    def __init__(self, ledger: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class DayCount(_message.Message):
    __slots__ = ("kind", "outcome", "count", "ledgers")
    KIND_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    kind: _transfer_pb2.TransferKind
    outcome: _outcome_pb2.Outcome
    count: int
    ledgers: _containers.RepeatedCompositeFieldContainer[LedgerCount]
    def __init__(self, kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., count: _Optional[int] = ..., ledgers: _Optional[_Iterable[_Union[LedgerCount, _Mapping]]] = ...) -> None: ...

class LateTransfer(_message.Message):
    __slots__ = ("id", "kind", "debit_account", "credit_account", "ledger", "amount", "code", "effective_at", "timestamp")
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DEBIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_AT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    kind: _transfer_pb2.TransferKind
    debit_account: bytes
    credit_account: bytes
    ledger: int
    amount: _types_pb2.Uint128
    code: int
    effective_at: int
    timestamp: int
    def __init__(self, id: _Optional[bytes] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., debit_account: _Optional[bytes] = ..., credit_account: _Optional[bytes] = ..., ledger: _Optional[int] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., code: _Optional[int] = ..., effective_at: _Optional[int] = ..., timestamp: _Optional[int] = ...) -> None: ...

class ReservationAge(_message.Message):
    __slots__ = ("days", "count")
    DAYS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    days: int
    count: int
    def __init__(self, days: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class GroupDay(_message.Message):
    __slots__ = ("group", "begin", "cut", "log_index", "state_hash", "lines", "counts", "late", "late_count", "later", "later_count", "open_reservations", "ledgers", "duplicates", "duplicates_partial", "is_unordered", "closed_at")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    LATE_COUNT_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    LATER_COUNT_FIELD_NUMBER: _ClassVar[int]
    OPEN_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    DUPLICATES_FIELD_NUMBER: _ClassVar[int]
    DUPLICATES_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    IS_UNORDERED_FIELD_NUMBER: _ClassVar[int]
    CLOSED_AT_FIELD_NUMBER: _ClassVar[int]
    group: int
    begin: int
    cut: int
    log_index: int
    state_hash: bytes
    lines: _containers.RepeatedCompositeFieldContainer[DayLine]
    counts: _containers.RepeatedCompositeFieldContainer[DayCount]
    late: _containers.RepeatedCompositeFieldContainer[LateTransfer]
    late_count: int
    later: _containers.RepeatedCompositeFieldContainer[LateTransfer]
    later_count: int
    open_reservations: _containers.RepeatedCompositeFieldContainer[ReservationAge]
    ledgers: _containers.RepeatedCompositeFieldContainer[_types_pb2.Ledger]
    duplicates: int
    duplicates_partial: bool
    is_unordered: bool
    closed_at: int
    def __init__(self, group: _Optional[int] = ..., begin: _Optional[int] = ..., cut: _Optional[int] = ..., log_index: _Optional[int] = ..., state_hash: _Optional[bytes] = ..., lines: _Optional[_Iterable[_Union[DayLine, _Mapping]]] = ..., counts: _Optional[_Iterable[_Union[DayCount, _Mapping]]] = ..., late: _Optional[_Iterable[_Union[LateTransfer, _Mapping]]] = ..., late_count: _Optional[int] = ..., later: _Optional[_Iterable[_Union[LateTransfer, _Mapping]]] = ..., later_count: _Optional[int] = ..., open_reservations: _Optional[_Iterable[_Union[ReservationAge, _Mapping]]] = ..., ledgers: _Optional[_Iterable[_Union[_types_pb2.Ledger, _Mapping]]] = ..., duplicates: _Optional[int] = ..., duplicates_partial: _Optional[bool] = ..., is_unordered: _Optional[bool] = ..., closed_at: _Optional[int] = ...) -> None: ...

class ReportDayResponse(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupDay]
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupDay, _Mapping]]] = ...) -> None: ...
