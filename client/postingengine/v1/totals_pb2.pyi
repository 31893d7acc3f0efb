from postingengine.v1 import chart_pb2 as _chart_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GetTotalsRequest(_message.Message):
    __slots__ = ("name", "codes", "ledger", "time", "from_time", "basis", "with_accounts", "accounts_max", "visible_ledgers", "by_code", "by_level", "levels_max", "owners", "period", "with_statements", "metadata_key")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    FROM_TIME_FIELD_NUMBER: _ClassVar[int]
    BASIS_FIELD_NUMBER: _ClassVar[int]
    WITH_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_MAX_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_LEDGERS_FIELD_NUMBER: _ClassVar[int]
    BY_CODE_FIELD_NUMBER: _ClassVar[int]
    BY_LEVEL_FIELD_NUMBER: _ClassVar[int]
    LEVELS_MAX_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    WITH_STATEMENTS_FIELD_NUMBER: _ClassVar[int]
    METADATA_KEY_FIELD_NUMBER: _ClassVar[int]
    name: str
    codes: _containers.RepeatedScalarFieldContainer[int]
    ledger: int
    time: int
    from_time: int
    basis: _types_pb2.Basis
    with_accounts: bool
    accounts_max: int
    visible_ledgers: _containers.RepeatedScalarFieldContainer[int]
    by_code: bool
    by_level: bool
    levels_max: int
    owners: _containers.RepeatedScalarFieldContainer[str]
    period: str
    with_statements: bool
    metadata_key: str
    def __init__(self, name: _Optional[str] = ..., codes: _Optional[_Iterable[int]] = ..., ledger: _Optional[int] = ..., time: _Optional[int] = ..., from_time: _Optional[int] = ..., basis: _Optional[_Union[_types_pb2.Basis, str]] = ..., with_accounts: _Optional[bool] = ..., accounts_max: _Optional[int] = ..., visible_ledgers: _Optional[_Iterable[int]] = ..., by_code: _Optional[bool] = ..., by_level: _Optional[bool] = ..., levels_max: _Optional[int] = ..., owners: _Optional[_Iterable[str]] = ..., period: _Optional[str] = ..., with_statements: _Optional[bool] = ..., metadata_key: _Optional[str] = ...) -> None: ...

class LedgerTotal(_message.Message):
    __slots__ = ("ledger", "accounts", "opening", "debits", "credits", "debit_balance", "credit_balance", "balance")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    OPENING_FIELD_NUMBER: _ClassVar[int]
    DEBITS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    DEBIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BALANCE_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    ledger: _types_pb2.Ledger
    accounts: int
    opening: str
    debits: str
    credits: str
    debit_balance: str
    credit_balance: str
    balance: str
    def __init__(self, ledger: _Optional[_Union[_types_pb2.Ledger, _Mapping]] = ..., accounts: _Optional[int] = ..., opening: _Optional[str] = ..., debits: _Optional[str] = ..., credits: _Optional[str] = ..., debit_balance: _Optional[str] = ..., credit_balance: _Optional[str] = ..., balance: _Optional[str] = ...) -> None: ...

class AccountTotal(_message.Message):
    __slots__ = ("id", "name", "ledger", "code", "opening", "debits", "credits", "balance")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    OPENING_FIELD_NUMBER: _ClassVar[int]
    DEBITS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    name: str
    ledger: int
    code: int
    opening: str
    debits: str
    credits: str
    balance: str
    def __init__(self, id: _Optional[bytes] = ..., name: _Optional[str] = ..., ledger: _Optional[int] = ..., code: _Optional[int] = ..., opening: _Optional[str] = ..., debits: _Optional[str] = ..., credits: _Optional[str] = ..., balance: _Optional[str] = ...) -> None: ...

class TotalLine(_message.Message):
    __slots__ = ("total", "code", "name", "account")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    total: LedgerTotal
    code: int
    name: str
    account: bytes
    def __init__(self, total: _Optional[_Union[LedgerTotal, _Mapping]] = ..., code: _Optional[int] = ..., name: _Optional[str] = ..., account: _Optional[bytes] = ...) -> None: ...

class GetTotalsResponse(_message.Message):
    __slots__ = ("time", "ledgers", "accounts", "codes", "levels", "has_more_levels", "knows_lines", "knows_owners", "is_unordered", "statements", "metadata_values", "knows_books", "from_time")
    TIME_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    LEVELS_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_LEVELS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_LINES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_OWNERS_FIELD_NUMBER: _ClassVar[int]
    IS_UNORDERED_FIELD_NUMBER: _ClassVar[int]
    STATEMENTS_FIELD_NUMBER: _ClassVar[int]
    METADATA_VALUES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_BOOKS_FIELD_NUMBER: _ClassVar[int]
    FROM_TIME_FIELD_NUMBER: _ClassVar[int]
    time: int
    ledgers: _containers.RepeatedCompositeFieldContainer[LedgerTotal]
    accounts: _containers.RepeatedCompositeFieldContainer[AccountTotal]
    codes: _containers.RepeatedCompositeFieldContainer[TotalLine]
    levels: _containers.RepeatedCompositeFieldContainer[TotalLine]
    has_more_levels: bool
    knows_lines: bool
    knows_owners: bool
    is_unordered: bool
    statements: _containers.RepeatedCompositeFieldContainer[_chart_pb2.FinancialStatements]
    metadata_values: _containers.RepeatedCompositeFieldContainer[TotalLine]
    knows_books: bool
    from_time: int
    def __init__(self, time: _Optional[int] = ..., ledgers: _Optional[_Iterable[_Union[LedgerTotal, _Mapping]]] = ..., accounts: _Optional[_Iterable[_Union[AccountTotal, _Mapping]]] = ..., codes: _Optional[_Iterable[_Union[TotalLine, _Mapping]]] = ..., levels: _Optional[_Iterable[_Union[TotalLine, _Mapping]]] = ..., has_more_levels: _Optional[bool] = ..., knows_lines: _Optional[bool] = ..., knows_owners: _Optional[bool] = ..., is_unordered: _Optional[bool] = ..., statements: _Optional[_Iterable[_Union[_chart_pb2.FinancialStatements, _Mapping]]] = ..., metadata_values: _Optional[_Iterable[_Union[TotalLine, _Mapping]]] = ..., knows_books: _Optional[bool] = ..., from_time: _Optional[int] = ...) -> None: ...
