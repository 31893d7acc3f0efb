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

class AccountFlag(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACCOUNT_FLAG_UNSPECIFIED: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_FROZEN: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_CLOSED: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_TRANSIT: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_BUCKET: _ClassVar[AccountFlag]
    ACCOUNT_FLAG_SHARE: _ClassVar[AccountFlag]
ACCOUNT_FLAG_UNSPECIFIED: AccountFlag
ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS: AccountFlag
ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS: AccountFlag
ACCOUNT_FLAG_FROZEN: AccountFlag
ACCOUNT_FLAG_CLOSED: AccountFlag
ACCOUNT_FLAG_TRANSIT: AccountFlag
ACCOUNT_FLAG_BUCKET: AccountFlag
ACCOUNT_FLAG_SHARE: AccountFlag

class Limits(_message.Message):
    __slots__ = ("payment_max", "day_max", "month_max")
    PAYMENT_MAX_FIELD_NUMBER: _ClassVar[int]
    DAY_MAX_FIELD_NUMBER: _ClassVar[int]
    MONTH_MAX_FIELD_NUMBER: _ClassVar[int]
    payment_max: _types_pb2.Uint128
    day_max: _types_pb2.Uint128
    month_max: _types_pb2.Uint128
    def __init__(self, payment_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., day_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., month_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ...) -> None: ...

class Allowance(_message.Message):
    __slots__ = ("left_today", "left_this_month", "spent_today", "spent_this_month", "next_day_at", "next_month_at", "counts_from")
    LEFT_TODAY_FIELD_NUMBER: _ClassVar[int]
    LEFT_THIS_MONTH_FIELD_NUMBER: _ClassVar[int]
    SPENT_TODAY_FIELD_NUMBER: _ClassVar[int]
    SPENT_THIS_MONTH_FIELD_NUMBER: _ClassVar[int]
    NEXT_DAY_AT_FIELD_NUMBER: _ClassVar[int]
    NEXT_MONTH_AT_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FROM_FIELD_NUMBER: _ClassVar[int]
    left_today: _types_pb2.Uint128
    left_this_month: _types_pb2.Uint128
    spent_today: _types_pb2.Uint128
    spent_this_month: _types_pb2.Uint128
    next_day_at: int
    next_month_at: int
    counts_from: int
    def __init__(self, left_today: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., left_this_month: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., spent_today: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., spent_this_month: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., next_day_at: _Optional[int] = ..., next_month_at: _Optional[int] = ..., counts_from: _Optional[int] = ...) -> None: ...

class Account(_message.Message):
    __slots__ = ("id", "ledger", "code", "flags", "overdraft_limit", "reference", "reference_text", "description", "name", "kept_by", "debit_limits", "credit_limits", "limits_time_zone", "metadata", "debit_block", "credit_block", "balance_max", "owner", "by_owner")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    OVERDRAFT_LIMIT_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEPT_BY_FIELD_NUMBER: _ClassVar[int]
    DEBIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MAX_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    BY_OWNER_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    ledger: int
    code: int
    flags: _containers.RepeatedScalarFieldContainer[AccountFlag]
    overdraft_limit: _types_pb2.Uint128
    reference: bytes
    reference_text: str
    description: str
    name: str
    kept_by: str
    debit_limits: Limits
    credit_limits: Limits
    limits_time_zone: str
    metadata: _containers.ScalarMap[str, str]
    debit_block: str
    credit_block: str
    balance_max: _types_pb2.Uint128
    owner: str
    by_owner: bool
    def __init__(self, id: _Optional[bytes] = ..., ledger: _Optional[int] = ..., code: _Optional[int] = ..., flags: _Optional[_Iterable[_Union[AccountFlag, str]]] = ..., overdraft_limit: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., reference: _Optional[bytes] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., name: _Optional[str] = ..., kept_by: _Optional[str] = ..., debit_limits: _Optional[_Union[Limits, _Mapping]] = ..., credit_limits: _Optional[_Union[Limits, _Mapping]] = ..., limits_time_zone: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., debit_block: _Optional[str] = ..., credit_block: _Optional[str] = ..., balance_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., owner: _Optional[str] = ..., by_owner: _Optional[bool] = ...) -> None: ...

class AccountUpdate(_message.Message):
    __slots__ = ("id", "account", "ledger", "expected_version", "overdraft_limit", "frozen", "closed", "reference", "code", "name", "debit_limits", "credit_limits", "limits_time_zone", "description", "metadata", "clear_metadata", "debit_block", "credit_block", "balance_max", "add_balance_limit", "redact", "owner", "by_owner", "new_overdraft_limit")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    OVERDRAFT_LIMIT_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEBIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    CLEAR_METADATA_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MAX_FIELD_NUMBER: _ClassVar[int]
    ADD_BALANCE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    REDACT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    BY_OWNER_FIELD_NUMBER: _ClassVar[int]
    NEW_OVERDRAFT_LIMIT_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    account: bytes
    ledger: int
    expected_version: int
    overdraft_limit: _types_pb2.Uint128
    frozen: bool
    closed: bool
    reference: bytes
    code: int
    name: str
    debit_limits: Limits
    credit_limits: Limits
    limits_time_zone: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    clear_metadata: bool
    debit_block: str
    credit_block: str
    balance_max: _types_pb2.Uint128
    add_balance_limit: AccountFlag
    redact: bool
    owner: str
    by_owner: bool
    new_overdraft_limit: _types_pb2.Uint128
    def __init__(self, id: _Optional[bytes] = ..., account: _Optional[bytes] = ..., ledger: _Optional[int] = ..., expected_version: _Optional[int] = ..., overdraft_limit: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., frozen: _Optional[bool] = ..., closed: _Optional[bool] = ..., reference: _Optional[bytes] = ..., code: _Optional[int] = ..., name: _Optional[str] = ..., debit_limits: _Optional[_Union[Limits, _Mapping]] = ..., credit_limits: _Optional[_Union[Limits, _Mapping]] = ..., limits_time_zone: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., clear_metadata: _Optional[bool] = ..., debit_block: _Optional[str] = ..., credit_block: _Optional[str] = ..., balance_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., add_balance_limit: _Optional[_Union[AccountFlag, str]] = ..., redact: _Optional[bool] = ..., owner: _Optional[str] = ..., by_owner: _Optional[bool] = ..., new_overdraft_limit: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ...) -> None: ...

class ControlChanges(_message.Message):
    __slots__ = ("debit_block", "credit_block", "balance_max", "added_balance_limit", "redacted")
    DEBIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MAX_FIELD_NUMBER: _ClassVar[int]
    ADDED_BALANCE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    REDACTED_FIELD_NUMBER: _ClassVar[int]
    debit_block: str
    credit_block: str
    balance_max: _types_pb2.Uint128
    added_balance_limit: AccountFlag
    redacted: bool
    def __init__(self, debit_block: _Optional[str] = ..., credit_block: _Optional[str] = ..., balance_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., added_balance_limit: _Optional[_Union[AccountFlag, str]] = ..., redacted: _Optional[bool] = ...) -> None: ...

class AccountResult(_message.Message):
    __slots__ = ("outcome", "fault", "replayed", "timestamp", "group", "position", "knows_limits", "knows_limits_time_zone", "knows_metadata", "knows_controls", "knows_owners")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    KNOWS_LIMITS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_LIMITS_TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    KNOWS_METADATA_FIELD_NUMBER: _ClassVar[int]
    KNOWS_CONTROLS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_OWNERS_FIELD_NUMBER: _ClassVar[int]
    outcome: _outcome_pb2.Outcome
    fault: _status_pb2.Status
    replayed: bool
    timestamp: int
    group: int
    position: int
    knows_limits: bool
    knows_limits_time_zone: bool
    knows_metadata: bool
    knows_controls: bool
    knows_owners: bool
    def __init__(self, outcome: _Optional[_Union[_outcome_pb2.Outcome, str]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., replayed: _Optional[bool] = ..., timestamp: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., knows_limits: _Optional[bool] = ..., knows_limits_time_zone: _Optional[bool] = ..., knows_metadata: _Optional[bool] = ..., knows_controls: _Optional[bool] = ..., knows_owners: _Optional[bool] = ...) -> None: ...

class Balances(_message.Message):
    __slots__ = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved", "balance", "available", "debits_under_way", "credits_under_way", "debit_allowance", "credit_allowance")
    DEBITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    DEBITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    AVAILABLE_FIELD_NUMBER: _ClassVar[int]
    DEBITS_UNDER_WAY_FIELD_NUMBER: _ClassVar[int]
    CREDITS_UNDER_WAY_FIELD_NUMBER: _ClassVar[int]
    DEBIT_ALLOWANCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ALLOWANCE_FIELD_NUMBER: _ClassVar[int]
    debits_posted: _types_pb2.Uint128
    credits_posted: _types_pb2.Uint128
    debits_reserved: _types_pb2.Uint128
    credits_reserved: _types_pb2.Uint128
    balance: _types_pb2.Int128
    available: _types_pb2.Int128
    debits_under_way: _types_pb2.Uint128
    credits_under_way: _types_pb2.Uint128
    debit_allowance: Allowance
    credit_allowance: Allowance
    def __init__(self, debits_posted: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits_posted: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., debits_reserved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits_reserved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., available: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., debits_under_way: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits_under_way: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., debit_allowance: _Optional[_Union[Allowance, _Mapping]] = ..., credit_allowance: _Optional[_Union[Allowance, _Mapping]] = ...) -> None: ...

class AccountState(_message.Message):
    __slots__ = ("account", "version", "created_at", "balances", "redacted")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    BALANCES_FIELD_NUMBER: _ClassVar[int]
    REDACTED_FIELD_NUMBER: _ClassVar[int]
    account: Account
    version: int
    created_at: int
    balances: Balances
    redacted: bool
    def __init__(self, account: _Optional[_Union[Account, _Mapping]] = ..., version: _Optional[int] = ..., created_at: _Optional[int] = ..., balances: _Optional[_Union[Balances, _Mapping]] = ..., redacted: _Optional[bool] = ...) -> None: ...

class AccountAnswer(_message.Message):
    __slots__ = ("state", "fault", "read_at", "buckets", "missing")
    STATE_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    state: AccountState
    fault: _status_pb2.Status
    read_at: _types_pb2.ReadPoint
    buckets: _containers.RepeatedCompositeFieldContainer[BucketState]
    missing: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, state: _Optional[_Union[AccountState, _Mapping]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ..., buckets: _Optional[_Iterable[_Union[BucketState, _Mapping]]] = ..., missing: _Optional[_Iterable[int]] = ...) -> None: ...

class BucketState(_message.Message):
    __slots__ = ("group", "balances", "moved_in", "moving_out", "log_index")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    BALANCES_FIELD_NUMBER: _ClassVar[int]
    MOVED_IN_FIELD_NUMBER: _ClassVar[int]
    MOVING_OUT_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    group: int
    balances: Balances
    moved_in: _types_pb2.Int128
    moving_out: _types_pb2.Uint128
    log_index: int
    def __init__(self, group: _Optional[int] = ..., balances: _Optional[_Union[Balances, _Mapping]] = ..., moved_in: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., moving_out: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., log_index: _Optional[int] = ...) -> None: ...
