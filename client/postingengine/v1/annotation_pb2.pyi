from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AnnotationOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ANNOTATION_OUTCOME_UNSPECIFIED: _ClassVar[AnnotationOutcome]
    ANNOTATION_OUTCOME_APPLIED: _ClassVar[AnnotationOutcome]
    ANNOTATION_OUTCOME_VERSION_DIFFERS: _ClassVar[AnnotationOutcome]
    ANNOTATION_OUTCOME_TOO_LARGE: _ClassVar[AnnotationOutcome]
    ANNOTATION_OUTCOME_TRANSFER_REDACTED: _ClassVar[AnnotationOutcome]
    ANNOTATION_OUTCOME_ID_CONFLICT: _ClassVar[AnnotationOutcome]
ANNOTATION_OUTCOME_UNSPECIFIED: AnnotationOutcome
ANNOTATION_OUTCOME_APPLIED: AnnotationOutcome
ANNOTATION_OUTCOME_VERSION_DIFFERS: AnnotationOutcome
ANNOTATION_OUTCOME_TOO_LARGE: AnnotationOutcome
ANNOTATION_OUTCOME_TRANSFER_REDACTED: AnnotationOutcome
ANNOTATION_OUTCOME_ID_CONFLICT: AnnotationOutcome

class AnnotationChange(_message.Message):
    __slots__ = ("id", "transfer", "set", "remove", "expected_version", "redact", "sides")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    REDACT_FIELD_NUMBER: _ClassVar[int]
    SIDES_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    transfer: bytes
    set: _containers.ScalarMap[str, str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    expected_version: int
    redact: bool
    sides: int
    def __init__(self, id: _Optional[bytes] = ..., transfer: _Optional[bytes] = ..., set: _Optional[_Mapping[str, str]] = ..., remove: _Optional[_Iterable[str]] = ..., expected_version: _Optional[int] = ..., redact: _Optional[bool] = ..., sides: _Optional[int] = ...) -> None: ...

class AnnotationResult(_message.Message):
    __slots__ = ("outcome", "replayed", "version", "timestamp", "has_permanent_texts", "has_text_hash")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    HAS_PERMANENT_TEXTS_FIELD_NUMBER: _ClassVar[int]
    HAS_TEXT_HASH_FIELD_NUMBER: _ClassVar[int]
    outcome: AnnotationOutcome
    replayed: bool
    version: int
    timestamp: int
    has_permanent_texts: bool
    has_text_hash: bool
    def __init__(self, outcome: _Optional[_Union[AnnotationOutcome, str]] = ..., replayed: _Optional[bool] = ..., version: _Optional[int] = ..., timestamp: _Optional[int] = ..., has_permanent_texts: _Optional[bool] = ..., has_text_hash: _Optional[bool] = ...) -> None: ...

class AnnotateTransfersRequest(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[AnnotationChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[AnnotationChange, _Mapping]]] = ...) -> None: ...

class AnnotateTransfersResponse(_message.Message):
    __slots__ = ("results", "log_indexes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEXES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[AnnotationResult]
    log_indexes: _containers.RepeatedCompositeFieldContainer[_types_pb2.GroupLogIndex]
    def __init__(self, results: _Optional[_Iterable[_Union[AnnotationResult, _Mapping]]] = ..., log_indexes: _Optional[_Iterable[_Union[_types_pb2.GroupLogIndex, _Mapping]]] = ...) -> None: ...

class AnnotationRevision(_message.Message):
    __slots__ = ("id", "version", "timestamp", "asked_by", "set", "remove", "redact")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    ASKED_BY_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    REDACT_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    version: int
    timestamp: int
    asked_by: str
    set: _containers.ScalarMap[str, str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    redact: bool
    def __init__(self, id: _Optional[bytes] = ..., version: _Optional[int] = ..., timestamp: _Optional[int] = ..., asked_by: _Optional[str] = ..., set: _Optional[_Mapping[str, str]] = ..., remove: _Optional[_Iterable[str]] = ..., redact: _Optional[bool] = ...) -> None: ...
