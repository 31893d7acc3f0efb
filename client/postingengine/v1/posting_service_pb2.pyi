from google.rpc import status_pb2 as _status_pb2
from postingengine.v1 import account_pb2 as _account_pb2
from postingengine.v1 import annotation_pb2 as _annotation_pb2
from postingengine.v1 import event_pb2 as _event_pb2
from postingengine.v1 import fault_pb2 as _fault_pb2
from postingengine.v1 import finding_pb2 as _finding_pb2
from postingengine.v1 import history_pb2 as _history_pb2
from postingengine.v1 import payment_pb2 as _payment_pb2
from postingengine.v1 import statement_pb2 as _statement_pb2
from postingengine.v1 import totals_pb2 as _totals_pb2
from postingengine.v1 import transfer_pb2 as _transfer_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateAccountsRequest(_message.Message):
    __slots__ = ("accounts", "attempt")
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    accounts: _containers.RepeatedCompositeFieldContainer[_account_pb2.Account]
    attempt: int
    def __init__(self, accounts: _Optional[_Iterable[_Union[_account_pb2.Account, _Mapping]]] = ..., attempt: _Optional[int] = ...) -> None: ...

class CreateAccountsResponse(_message.Message):
    __slots__ = ("results", "log_indexes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[_account_pb2.AccountResult]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    def __init__(self, results: _Optional[_Iterable[_Union[_account_pb2.AccountResult, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ...) -> None: ...

class UpdateAccountsRequest(_message.Message):
    __slots__ = ("updates", "attempt")
    UPDATES_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    updates: _containers.RepeatedCompositeFieldContainer[_account_pb2.AccountUpdate]
    attempt: int
    def __init__(self, updates: _Optional[_Iterable[_Union[_account_pb2.AccountUpdate, _Mapping]]] = ..., attempt: _Optional[int] = ...) -> None: ...

class UpdateAccountsResponse(_message.Message):
    __slots__ = ("results", "log_indexes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[_account_pb2.AccountResult]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    def __init__(self, results: _Optional[_Iterable[_Union[_account_pb2.AccountResult, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ...) -> None: ...

class PostTransfersRequest(_message.Message):
    __slots__ = ("transfers", "packed", "attempt", "shared", "texts", "with_balances", "strict_order")
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    WITH_BALANCES_FIELD_NUMBER: _ClassVar[int]
    STRICT_ORDER_FIELD_NUMBER: _ClassVar[int]
    transfers: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.Transfer]
    packed: bytes
    attempt: int
    shared: bool
    texts: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.PackedText]
    with_balances: bool
    strict_order: bool
    def __init__(self, transfers: _Optional[_Iterable[_Union[_transfer_pb2.Transfer, _Mapping]]] = ..., packed: _Optional[bytes] = ..., attempt: _Optional[int] = ..., shared: _Optional[bool] = ..., texts: _Optional[_Iterable[_Union[_transfer_pb2.PackedText, _Mapping]]] = ..., with_balances: _Optional[bool] = ..., strict_order: _Optional[bool] = ...) -> None: ...

class PostTransfersResponse(_message.Message):
    __slots__ = ("results", "packed_results", "faults", "log_indexes", "packed_moved", "split_accounts")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    PACKED_RESULTS_FIELD_NUMBER: _ClassVar[int]
    FAULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    PACKED_MOVED_FIELD_NUMBER: _ClassVar[int]
    SPLIT_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.TransferResult]
    packed_results: bytes
    faults: _containers.RepeatedCompositeFieldContainer[_fault_pb2.ItemFault]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    packed_moved: bytes
    split_accounts: bytes
    def __init__(self, results: _Optional[_Iterable[_Union[_transfer_pb2.TransferResult, _Mapping]]] = ..., packed_results: _Optional[bytes] = ..., faults: _Optional[_Iterable[_Union[_fault_pb2.ItemFault, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ..., packed_moved: _Optional[bytes] = ..., split_accounts: _Optional[bytes] = ...) -> None: ...

class StreamTransfersRequest(_message.Message):
    __slots__ = ("batch_number", "batch", "timeout_ms", "traceparent", "in_parts")
    BATCH_NUMBER_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    IN_PARTS_FIELD_NUMBER: _ClassVar[int]
    batch_number: int
    batch: PostTransfersRequest
    timeout_ms: int
    traceparent: str
    in_parts: bool
    def __init__(self, batch_number: _Optional[int] = ..., batch: _Optional[_Union[PostTransfersRequest, _Mapping]] = ..., timeout_ms: _Optional[int] = ..., traceparent: _Optional[str] = ..., in_parts: _Optional[bool] = ...) -> None: ...

class StreamTransfersResponse(_message.Message):
    __slots__ = ("batch_number", "results", "fault", "rest_follows")
    BATCH_NUMBER_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    REST_FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    batch_number: int
    results: PostTransfersResponse
    fault: _status_pb2.Status
    rest_follows: bool
    def __init__(self, batch_number: _Optional[int] = ..., results: _Optional[_Union[PostTransfersResponse, _Mapping]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., rest_follows: _Optional[bool] = ...) -> None: ...

class GetAccountsRequest(_message.Message):
    __slots__ = ("ids", "consistency", "with_buckets", "only_balances", "return_partial_success", "hidden_as_missing")
    IDS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    WITH_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    ONLY_BALANCES_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_AS_MISSING_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: _types_pb2.Consistency
    with_buckets: bool
    only_balances: bool
    return_partial_success: bool
    hidden_as_missing: bool
    def __init__(self, ids: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., with_buckets: _Optional[bool] = ..., only_balances: _Optional[bool] = ..., return_partial_success: _Optional[bool] = ..., hidden_as_missing: _Optional[bool] = ...) -> None: ...

class GetAccountsResponse(_message.Message):
    __slots__ = ("accounts",)
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    accounts: _containers.RepeatedCompositeFieldContainer[_account_pb2.AccountAnswer]
    def __init__(self, accounts: _Optional[_Iterable[_Union[_account_pb2.AccountAnswer, _Mapping]]] = ...) -> None: ...

class GetTransfersRequest(_message.Message):
    __slots__ = ("ids", "consistency", "account", "hidden_as_missing")
    IDS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_AS_MISSING_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: _types_pb2.Consistency
    account: bytes
    hidden_as_missing: bool
    def __init__(self, ids: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., account: _Optional[bytes] = ..., hidden_as_missing: _Optional[bool] = ...) -> None: ...

class TransferAnswer(_message.Message):
    __slots__ = ("stored", "fault", "duplicates")
    STORED_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    DUPLICATES_FIELD_NUMBER: _ClassVar[int]
    stored: _transfer_pb2.StoredTransfer
    fault: _status_pb2.Status
    duplicates: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.StoredTransfer]
    def __init__(self, stored: _Optional[_Union[_transfer_pb2.StoredTransfer, _Mapping]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., duplicates: _Optional[_Iterable[_Union[_transfer_pb2.StoredTransfer, _Mapping]]] = ...) -> None: ...

class GetTransfersResponse(_message.Message):
    __slots__ = ("transfers", "read_at")
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    transfers: _containers.RepeatedCompositeFieldContainer[TransferAnswer]
    read_at: _containers.RepeatedCompositeFieldContainer[_types_pb2.ReadPoint]
    def __init__(self, transfers: _Optional[_Iterable[_Union[TransferAnswer, _Mapping]]] = ..., read_at: _Optional[_Iterable[_Union[_types_pb2.ReadPoint, _Mapping]]] = ...) -> None: ...

class GetChainRequest(_message.Message):
    __slots__ = ("id", "consistency", "hidden_as_missing")
    ID_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_AS_MISSING_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    consistency: _types_pb2.Consistency
    hidden_as_missing: bool
    def __init__(self, id: _Optional[bytes] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., hidden_as_missing: _Optional[bool] = ...) -> None: ...

class GetChainResponse(_message.Message):
    __slots__ = ("legs", "read_at")
    LEGS_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    legs: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.StoredTransfer]
    read_at: _containers.RepeatedCompositeFieldContainer[_types_pb2.ReadPoint]
    def __init__(self, legs: _Optional[_Iterable[_Union[_transfer_pb2.StoredTransfer, _Mapping]]] = ..., read_at: _Optional[_Iterable[_Union[_types_pb2.ReadPoint, _Mapping]]] = ...) -> None: ...

class ListEntriesRequest(_message.Message):
    __slots__ = ("account", "basis", "from_time", "to_time", "page_size", "page_token", "consistency", "packed", "newest_first", "with_payments")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    BASIS_FIELD_NUMBER: _ClassVar[int]
    FROM_TIME_FIELD_NUMBER: _ClassVar[int]
    TO_TIME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    WITH_PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    basis: _types_pb2.Basis
    from_time: int
    to_time: int
    page_size: int
    page_token: str
    consistency: _types_pb2.Consistency
    packed: bool
    newest_first: bool
    with_payments: bool
    def __init__(self, account: _Optional[bytes] = ..., basis: _Optional[_Union[_types_pb2.Basis, str]] = ..., from_time: _Optional[int] = ..., to_time: _Optional[int] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., packed: _Optional[bool] = ..., newest_first: _Optional[bool] = ..., with_payments: _Optional[bool] = ...) -> None: ...

class ListEntriesResponse(_message.Message):
    __slots__ = ("entries", "next_page_token", "read_at", "packed", "texts", "is_split", "is_newest_first")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    IS_SPLIT_FIELD_NUMBER: _ClassVar[int]
    IS_NEWEST_FIRST_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[_statement_pb2.Entry]
    next_page_token: str
    read_at: _types_pb2.ReadPoint
    packed: bytes
    texts: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.PackedText]
    is_split: bool
    is_newest_first: bool
    def __init__(self, entries: _Optional[_Iterable[_Union[_statement_pb2.Entry, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ..., packed: _Optional[bytes] = ..., texts: _Optional[_Iterable[_Union[_transfer_pb2.PackedText, _Mapping]]] = ..., is_split: _Optional[bool] = ..., is_newest_first: _Optional[bool] = ...) -> None: ...

class GetBalanceAtRequest(_message.Message):
    __slots__ = ("account", "basis", "time", "consistency", "with_reserved", "after_transfer")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    BASIS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    WITH_RESERVED_FIELD_NUMBER: _ClassVar[int]
    AFTER_TRANSFER_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    basis: _types_pb2.Basis
    time: int
    consistency: _types_pb2.Consistency
    with_reserved: bool
    after_transfer: bytes
    def __init__(self, account: _Optional[bytes] = ..., basis: _Optional[_Union[_types_pb2.Basis, str]] = ..., time: _Optional[int] = ..., consistency: _Optional[_Union[_types_pb2.Consistency, _Mapping]] = ..., with_reserved: _Optional[bool] = ..., after_transfer: _Optional[bytes] = ...) -> None: ...

class GetBalanceAtResponse(_message.Message):
    __slots__ = ("balance", "read_at", "has_entry", "ledger", "is_split")
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    HAS_ENTRY_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    IS_SPLIT_FIELD_NUMBER: _ClassVar[int]
    balance: _statement_pb2.PostedBalance
    read_at: _types_pb2.ReadPoint
    has_entry: bool
    ledger: int
    is_split: bool
    def __init__(self, balance: _Optional[_Union[_statement_pb2.PostedBalance, _Mapping]] = ..., read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ..., has_entry: _Optional[bool] = ..., ledger: _Optional[int] = ..., is_split: _Optional[bool] = ...) -> None: ...

class GetTransferBalancesRequest(_message.Message):
    __slots__ = ("ids", "groups")
    IDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ids: _Optional[_Iterable[bytes]] = ..., groups: _Optional[_Iterable[int]] = ...) -> None: ...

class GetTransferBalancesResponse(_message.Message):
    __slots__ = ("balances",)
    BALANCES_FIELD_NUMBER: _ClassVar[int]
    balances: _containers.RepeatedCompositeFieldContainer[_transfer_pb2.TransferBalances]
    def __init__(self, balances: _Optional[_Iterable[_Union[_transfer_pb2.TransferBalances, _Mapping]]] = ...) -> None: ...

class MakeIdsRequest(_message.Message):
    __slots__ = ("near", "count", "spellings")
    NEAR_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SPELLINGS_FIELD_NUMBER: _ClassVar[int]
    near: bytes
    count: int
    spellings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, near: _Optional[bytes] = ..., count: _Optional[int] = ..., spellings: _Optional[_Iterable[str]] = ...) -> None: ...

class MakeIdsResponse(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, ids: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ListLedgersRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListLedgersResponse(_message.Message):
    __slots__ = ("ledgers", "next_page_token", "caller_owners")
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CALLER_OWNERS_FIELD_NUMBER: _ClassVar[int]
    ledgers: _containers.RepeatedCompositeFieldContainer[_types_pb2.Ledger]
    next_page_token: str
    caller_owners: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ledgers: _Optional[_Iterable[_Union[_types_pb2.Ledger, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., caller_owners: _Optional[_Iterable[str]] = ...) -> None: ...
