from postingengine.v1 import account_pb2 as _account_pb2
from postingengine.v1 import annotation_pb2 as _annotation_pb2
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

class TransferStep(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRANSFER_STEP_UNSPECIFIED: _ClassVar[TransferStep]
    TRANSFER_STEP_JUDGED: _ClassVar[TransferStep]
    TRANSFER_STEP_RESERVED: _ClassVar[TransferStep]
    TRANSFER_STEP_DECIDED: _ClassVar[TransferStep]
    TRANSFER_STEP_COMMITTED: _ClassVar[TransferStep]
    TRANSFER_STEP_HELD: _ClassVar[TransferStep]
    TRANSFER_STEP_GIVEN_BACK: _ClassVar[TransferStep]
    TRANSFER_STEP_REFUSAL_NOTED: _ClassVar[TransferStep]
    TRANSFER_STEP_EXPIRED: _ClassVar[TransferStep]
    TRANSFER_STEP_REPEATED: _ClassVar[TransferStep]
TRANSFER_STEP_UNSPECIFIED: TransferStep
TRANSFER_STEP_JUDGED: TransferStep
TRANSFER_STEP_RESERVED: TransferStep
TRANSFER_STEP_DECIDED: TransferStep
TRANSFER_STEP_COMMITTED: TransferStep
TRANSFER_STEP_HELD: TransferStep
TRANSFER_STEP_GIVEN_BACK: TransferStep
TRANSFER_STEP_REFUSAL_NOTED: TransferStep
TRANSFER_STEP_EXPIRED: TransferStep
TRANSFER_STEP_REPEATED: TransferStep

class TransferEvent(_message.Message):
    __slots__ = ("transfer_id", "kind", "step", "outcome", "amount", "timestamp", "group", "position", "asked_by", "asked_at", "attempt", "debit_balance", "credit_balance", "log_index", "block_hash", "description", "ledger", "flags")
    TRANSFER_ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ASKED_BY_FIELD_NUMBER: _ClassVar[int]
    ASKED_AT_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASH_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    transfer_id: bytes
    kind: _event_pb2.EventKind
    step: TransferStep
    outcome: _outcome_pb2.Outcome
    amount: _types_pb2.Uint128
    timestamp: int
    group: int
    position: int
    asked_by: str
    asked_at: int
    attempt: int
    debit_balance: _types_pb2.Int128
    credit_balance: _types_pb2.Int128
    log_index: int
    block_hash: bytes
    description: str
    ledger: int
    flags: _containers.RepeatedScalarFieldContainer[_transfer_pb2.TransferFlag]
    def __init__(self, transfer_id: _Optional[bytes] = ..., kind: _Optional[_Union[_event_pb2.EventKind, str]] = ..., step: _Optional[_Union[TransferStep, str]] = ..., outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., asked_by: _Optional[str] = ..., asked_at: _Optional[int] = ..., attempt: _Optional[int] = ..., debit_balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., credit_balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., log_index: _Optional[int] = ..., block_hash: _Optional[bytes] = ..., description: _Optional[str] = ..., ledger: _Optional[int] = ..., flags: _Optional[_Iterable[_Union[_transfer_pb2.TransferFlag, str]]] = ...) -> None: ...

class GetTransferHistoryRequest(_message.Message):
    __slots__ = ("id", "consistency", "with_repeats")
    ID_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    WITH_REPEATS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    consistency: _types_pb2.Consistency
    with_repeats: bool
    def __init__(self, id: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., with_repeats: _Optional[bool] = ...) -> None: ...

class GetTransferHistoryResponse(_message.Message):
    __slots__ = ("transfer", "events", "waits_for", "read_at", "missing", "annotation_changes")
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    ANNOTATION_CHANGES_FIELD_NUMBER: _ClassVar[int]
    transfer: _transfer_pb2.StoredTransfer
    events: _containers.RepeatedCompositeFieldContainer[TransferEvent]
    waits_for: _containers.RepeatedScalarFieldContainer[int]
    read_at: _containers.RepeatedCompositeFieldContainer[_types_pb2.ReadPoint]
    missing: _containers.RepeatedScalarFieldContainer[int]
    annotation_changes: _containers.RepeatedCompositeFieldContainer[_annotation_pb2.AnnotationRevision]
    def __init__(self, transfer: _Optional[_Union[_transfer_pb2.StoredTransfer, _Mapping]] = ..., events: _Optional[_Iterable[_Union[TransferEvent, _Mapping]]] = ..., waits_for: _Optional[_Iterable[int]] = ..., read_at: _Optional[_Iterable[_Union[_types_pb2.ReadPoint, _Mapping]]] = ..., missing: _Optional[_Iterable[int]] = ..., annotation_changes: _Optional[_Iterable[_Union[_annotation_pb2.AnnotationRevision, _Mapping]]] = ...) -> None: ...

class ListAccountChangesRequest(_message.Message):
    __slots__ = ("account", "newest_first", "page_size", "page_token", "consistency")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    newest_first: bool
    page_size: int
    page_token: str
    consistency: _types_pb2.Consistency
    def __init__(self, account: _Optional[bytes] = ..., newest_first: _Optional[bool] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ...) -> None: ...

class AccountChange(_message.Message):
    __slots__ = ("version", "timestamp", "asked_by", "created", "update", "changed_fields", "group", "position", "has_permanent_texts")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    ASKED_BY_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELDS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    HAS_PERMANENT_TEXTS_FIELD_NUMBER: _ClassVar[int]
    version: int
    timestamp: int
    asked_by: str
    created: _account_pb2.Account
    update: _account_pb2.AccountUpdate
    changed_fields: _containers.RepeatedScalarFieldContainer[str]
    group: int
    position: int
    has_permanent_texts: bool
    def __init__(self, version: _Optional[int] = ..., timestamp: _Optional[int] = ..., asked_by: _Optional[str] = ..., created: _Optional[_Union[_account_pb2.Account, _Mapping]] = ..., update: _Optional[_Union[_account_pb2.AccountUpdate, _Mapping]] = ..., changed_fields: _Optional[_Iterable[str]] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., has_permanent_texts: _Optional[bool] = ...) -> None: ...

class ListAccountChangesResponse(_message.Message):
    __slots__ = ("changes", "next_page_token", "read_at")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[AccountChange]
    next_page_token: str
    read_at: _types_pb2.ReadPoint
    def __init__(self, changes: _Optional[_Iterable[_Union[AccountChange, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ...) -> None: ...
