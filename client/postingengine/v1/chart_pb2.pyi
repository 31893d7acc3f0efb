from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ChartCode(_message.Message):
    __slots__ = ("code", "name", "type", "normal", "parent", "number", "closing")
    CODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    NORMAL_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CLOSING_FIELD_NUMBER: _ClassVar[int]
    code: int
    name: str
    type: str
    normal: str
    parent: int
    number: str
    closing: bool
    def __init__(self, code: _Optional[int] = ..., name: _Optional[str] = ..., type: _Optional[str] = ..., normal: _Optional[str] = ..., parent: _Optional[int] = ..., number: _Optional[str] = ..., closing: _Optional[bool] = ...) -> None: ...

class FinancialLine(_message.Message):
    __slots__ = ("type", "code", "name", "depth", "amount", "subtotal", "number")
    TYPE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    SUBTOTAL_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    type: str
    code: int
    name: str
    depth: int
    amount: str
    subtotal: str
    number: str
    def __init__(self, type: _Optional[str] = ..., code: _Optional[int] = ..., name: _Optional[str] = ..., depth: _Optional[int] = ..., amount: _Optional[str] = ..., subtotal: _Optional[str] = ..., number: _Optional[str] = ...) -> None: ...

class FinancialStatements(_message.Message):
    __slots__ = ("ledger", "balance_sheet", "income_statement", "assets", "liabilities", "equity", "unclassified", "earlier_result", "income", "expenses", "result", "suspected_closing_numbers")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    BALANCE_SHEET_FIELD_NUMBER: _ClassVar[int]
    INCOME_STATEMENT_FIELD_NUMBER: _ClassVar[int]
    ASSETS_FIELD_NUMBER: _ClassVar[int]
    LIABILITIES_FIELD_NUMBER: _ClassVar[int]
    EQUITY_FIELD_NUMBER: _ClassVar[int]
    UNCLASSIFIED_FIELD_NUMBER: _ClassVar[int]
    EARLIER_RESULT_FIELD_NUMBER: _ClassVar[int]
    INCOME_FIELD_NUMBER: _ClassVar[int]
    EXPENSES_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    SUSPECTED_CLOSING_NUMBERS_FIELD_NUMBER: _ClassVar[int]
    ledger: _types_pb2.Ledger
    balance_sheet: _containers.RepeatedCompositeFieldContainer[FinancialLine]
    income_statement: _containers.RepeatedCompositeFieldContainer[FinancialLine]
    assets: str
    liabilities: str
    equity: str
    unclassified: str
    earlier_result: str
    income: str
    expenses: str
    result: str
    suspected_closing_numbers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ledger: _Optional[_Union[_types_pb2.Ledger, _Mapping]] = ..., balance_sheet: _Optional[_Iterable[_Union[FinancialLine, _Mapping]]] = ..., income_statement: _Optional[_Iterable[_Union[FinancialLine, _Mapping]]] = ..., assets: _Optional[str] = ..., liabilities: _Optional[str] = ..., equity: _Optional[str] = ..., unclassified: _Optional[str] = ..., earlier_result: _Optional[str] = ..., income: _Optional[str] = ..., expenses: _Optional[str] = ..., result: _Optional[str] = ..., suspected_closing_numbers: _Optional[_Iterable[str]] = ...) -> None: ...
