from postingengine.v1 import account_pb2 as _account_pb2
from postingengine.v1 import statement_pb2 as _statement_pb2
from postingengine.v1 import transfer_pb2 as _transfer_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AccountStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACCOUNT_STATUS_UNSPECIFIED: _ClassVar[AccountStatus]
    ACCOUNT_STATUS_ACTIVE: _ClassVar[AccountStatus]
    ACCOUNT_STATUS_FROZEN: _ClassVar[AccountStatus]
    ACCOUNT_STATUS_CLOSED: _ClassVar[AccountStatus]
    ACCOUNT_STATUS_DEBITS_BLOCKED: _ClassVar[AccountStatus]
    ACCOUNT_STATUS_CREDITS_BLOCKED: _ClassVar[AccountStatus]
ACCOUNT_STATUS_UNSPECIFIED: AccountStatus
ACCOUNT_STATUS_ACTIVE: AccountStatus
ACCOUNT_STATUS_FROZEN: AccountStatus
ACCOUNT_STATUS_CLOSED: AccountStatus
ACCOUNT_STATUS_DEBITS_BLOCKED: AccountStatus
ACCOUNT_STATUS_CREDITS_BLOCKED: AccountStatus

class ListTransfersRequest(_message.Message):
    __slots__ = ("account", "reference", "ledger", "side", "kinds", "codes", "from_time", "to_time", "amount_min", "amount_max", "with_refusals", "open_holds", "newest_first", "page_size", "page_token", "consistency", "reference_text", "return_partial_success", "in_place_of", "metadata", "visible_ledgers", "only_refusals", "annotations", "flags", "caller", "owners", "with_payments")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class AnnotationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    SIDE_FIELD_NUMBER: _ClassVar[int]
    KINDS_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    FROM_TIME_FIELD_NUMBER: _ClassVar[int]
    TO_TIME_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_MIN_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_MAX_FIELD_NUMBER: _ClassVar[int]
    WITH_REFUSALS_FIELD_NUMBER: _ClassVar[int]
    OPEN_HOLDS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    IN_PLACE_OF_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_LEDGERS_FIELD_NUMBER: _ClassVar[int]
    ONLY_REFUSALS_FIELD_NUMBER: _ClassVar[int]
    ANNOTATIONS_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    WITH_PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    reference: bytes
    ledger: int
    side: _statement_pb2.EntrySide
    kinds: _containers.RepeatedScalarFieldContainer[_transfer_pb2.TransferKind]
    codes: _containers.RepeatedScalarFieldContainer[int]
    from_time: int
    to_time: int
    amount_min: _types_pb2.Uint128
    amount_max: _types_pb2.Uint128
    with_refusals: bool
    open_holds: bool
    newest_first: bool
    page_size: int
    page_token: str
    consistency: _types_pb2.Consistency
    reference_text: str
    return_partial_success: bool
    in_place_of: _containers.RepeatedScalarFieldContainer[int]
    metadata: _containers.ScalarMap[str, str]
    visible_ledgers: _containers.RepeatedScalarFieldContainer[int]
    only_refusals: bool
    annotations: _containers.ScalarMap[str, str]
    flags: _containers.RepeatedScalarFieldContainer[_transfer_pb2.TransferFlag]
    caller: str
    owners: _containers.RepeatedScalarFieldContainer[str]
    with_payments: bool
    def __init__(self, account: _Optional[bytes] = ..., reference: _Optional[bytes] = ..., ledger: _Optional[int] = ..., side: _Optional[_Union[_statement_pb2.EntrySide, str]] = ..., kinds: _Optional[_Iterable[_Union[_transfer_pb2.TransferKind, str]]] = ..., codes: _Optional[_Iterable[int]] = ..., from_time: _Optional[int] = ..., to_time: _Optional[int] = ..., amount_min: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., amount_max: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., with_refusals: _Optional[bool] = ..., open_holds: _Optional[bool] = ..., newest_first: _Optional[bool] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., reference_text: _Optional[str] = ..., return_partial_success: _Optional[bool] = ..., in_place_of: _Optional[_Iterable[int]] = ..., metadata: _Optional[_Mapping[str, str]] = ..., visible_ledgers: _Optional[_Iterable[int]] = ..., only_refusals: _Optional[bool] = ..., annotations: _Optional[_Mapping[str, str]] = ..., flags: _Optional[_Iterable[_Union[_transfer_pb2.TransferFlag, str]]] = ..., caller: _Optional[str] = ..., owners: _Optional[_Iterable[str]] = ..., with_payments: _Optional[bool] = ...) -> None: ...

class ListTransfersResponse(_message.Message):
    __slots__ = ("transfers", "next_page_token", "read_at", "missing", "undecided", "is_split", "has_only_refusals", "is_audit_search", "is_filtered_by_owner")
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    UNDECIDED_FIELD_NUMBER: _ClassVar[int]
    IS_SPLIT_FIELD_NUMBER: _ClassVar[int]
    HAS_ONLY_REFUSALS_FIELD_NUMBER: _ClassVar[int]
    IS_AUDIT_SEARCH_FIELD_NUMBER: _ClassVar[int]
    IS_FILTERED_BY_OWNER_FIELD_NUMBER: _ClassVar[int]
    transfers: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.StoredTransfer]
    next_page_token: str
    read_at: _containers.RepeatedCompositeFieldContainer[_types_pb2.ReadPoint]
    missing: _containers.RepeatedScalarFieldContainer[int]
    undecided: _containers.RepeatedScalarFieldContainer[int]
    is_split: bool
    has_only_refusals: bool
    is_audit_search: bool
    is_filtered_by_owner: bool
    def __init__(self, transfers: _Optional[_Iterable[_Union[_transfer_pb2.StoredTransfer, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., read_at: _Optional[_Iterable[_Union[_types_pb2.ReadPoint, _Mapping]]] = ..., missing: _Optional[_Iterable[int]] = ..., undecided: _Optional[_Iterable[int]] = ..., is_split: _Optional[bool] = ..., has_only_refusals: _Optional[bool] = ..., is_audit_search: _Optional[bool] = ..., is_filtered_by_owner: _Optional[bool] = ...) -> None: ...

class ListAccountsRequest(_message.Message):
    __slots__ = ("ledger", "codes", "reference", "page_size", "page_token", "consistency", "reference_text", "return_partial_success", "name", "with_kept", "metadata", "visible_ledgers", "statuses", "overdrawn", "balance_min", "balance_max", "owners")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    WITH_KEPT_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_LEDGERS_FIELD_NUMBER: _ClassVar[int]
    STATUSES_FIELD_NUMBER: _ClassVar[int]
    OVERDRAWN_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MIN_FIELD_NUMBER: _ClassVar[int]
    BALANCE_MAX_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    codes: _containers.RepeatedScalarFieldContainer[int]
    reference: bytes
    page_size: int
    page_token: str
    consistency: _types_pb2.Consistency
    reference_text: str
    return_partial_success: bool
    name: str
    with_kept: bool
    metadata: _containers.ScalarMap[str, str]
    visible_ledgers: _containers.RepeatedScalarFieldContainer[int]
    statuses: _containers.RepeatedScalarFieldContainer[AccountStatus]
    overdrawn: bool
    balance_min: _types_pb2.Int128
    balance_max: _types_pb2.Int128
    owners: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ledger: _Optional[int] = ..., codes: _Optional[_Iterable[int]] = ..., reference: _Optional[bytes] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., reference_text: _Optional[str] = ..., return_partial_success: _Optional[bool] = ..., name: _Optional[str] = ..., with_kept: _Optional[bool] = ..., metadata: _Optional[_Mapping[str, str]] = ..., visible_ledgers: _Optional[_Iterable[int]] = ..., statuses: _Optional[_Iterable[_Union[AccountStatus, str]]] = ..., overdrawn: _Optional[bool] = ..., balance_min: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., balance_max: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., owners: _Optional[_Iterable[str]] = ...) -> None: ...

class ListAccountsResponse(_message.Message):
    __slots__ = ("accounts", "next_page_token", "missing", "is_filtered_by_state")
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    IS_FILTERED_BY_STATE_FIELD_NUMBER: _ClassVar[int]
    accounts: _containers.RepeatedCompositeFieldContainer[_account_pb2.AccountAnswer]
    next_page_token: str
    missing: _containers.RepeatedScalarFieldContainer[int]
    is_filtered_by_state: bool
    def __init__(self, accounts: _Optional[_Iterable[_Union[_account_pb2.AccountAnswer, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., missing: _Optional[_Iterable[int]] = ..., is_filtered_by_state: _Optional[bool] = ...) -> None: ...
