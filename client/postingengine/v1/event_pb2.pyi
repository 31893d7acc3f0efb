from postingengine.v1 import account_pb2 as _account_pb2
from postingengine.v1 import annotation_pb2 as _annotation_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class EventKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EVENT_KIND_UNSPECIFIED: _ClassVar[EventKind]
    EVENT_KIND_POST: _ClassVar[EventKind]
    EVENT_KIND_RESERVE: _ClassVar[EventKind]
    EVENT_KIND_COMMIT: _ClassVar[EventKind]
    EVENT_KIND_RELEASE: _ClassVar[EventKind]
    EVENT_KIND_REVERSE: _ClassVar[EventKind]
    EVENT_KIND_ADJUST: _ClassVar[EventKind]
    EVENT_KIND_CREATE_ACCOUNT: _ClassVar[EventKind]
    EVENT_KIND_UPDATE_ACCOUNT: _ClassVar[EventKind]
    EVENT_KIND_EXPIRE: _ClassVar[EventKind]
    EVENT_KIND_SETTINGS: _ClassVar[EventKind]
    EVENT_KIND_ANNOTATE: _ClassVar[EventKind]
    EVENT_KIND_REDACT: _ClassVar[EventKind]

class SubscriptionAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUBSCRIPTION_ACTION_UNSPECIFIED: _ClassVar[SubscriptionAction]
    SUBSCRIPTION_ACTION_TAKE: _ClassVar[SubscriptionAction]
    SUBSCRIPTION_ACTION_KEEP: _ClassVar[SubscriptionAction]
    SUBSCRIPTION_ACTION_LEAVE: _ClassVar[SubscriptionAction]
    SUBSCRIPTION_ACTION_FORGET: _ClassVar[SubscriptionAction]
    SUBSCRIPTION_ACTION_REPORT: _ClassVar[SubscriptionAction]
EVENT_KIND_UNSPECIFIED: EventKind
EVENT_KIND_POST: EventKind
EVENT_KIND_RESERVE: EventKind
EVENT_KIND_COMMIT: EventKind
EVENT_KIND_RELEASE: EventKind
EVENT_KIND_REVERSE: EventKind
EVENT_KIND_ADJUST: EventKind
EVENT_KIND_CREATE_ACCOUNT: EventKind
EVENT_KIND_UPDATE_ACCOUNT: EventKind
EVENT_KIND_EXPIRE: EventKind
EVENT_KIND_SETTINGS: EventKind
EVENT_KIND_ANNOTATE: EventKind
EVENT_KIND_REDACT: EventKind
SUBSCRIPTION_ACTION_UNSPECIFIED: SubscriptionAction
SUBSCRIPTION_ACTION_TAKE: SubscriptionAction
SUBSCRIPTION_ACTION_KEEP: SubscriptionAction
SUBSCRIPTION_ACTION_LEAVE: SubscriptionAction
SUBSCRIPTION_ACTION_FORGET: SubscriptionAction
SUBSCRIPTION_ACTION_REPORT: SubscriptionAction

class GroupPosition(_message.Message):
    __slots__ = ("group", "position", "time")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    group: int
    position: int
    time: int
    def __init__(self, group: _Optional[int] = ..., position: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class SubscribeRequest(_message.Message):
    __slots__ = ("groups", "begin", "from_time", "ledgers", "accounts", "kinds", "codes", "with_refusals", "entries", "owners", "response_bytes_max", "with_payments")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    FROM_TIME_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    KINDS_FIELD_NUMBER: _ClassVar[int]
    CODES_FIELD_NUMBER: _ClassVar[int]
    WITH_REFUSALS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    WITH_PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    begin: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    from_time: int
    ledgers: _containers.RepeatedScalarFieldContainer[int]
    accounts: _containers.RepeatedScalarFieldContainer[bytes]
    kinds: _containers.RepeatedScalarFieldContainer[EventKind]
    codes: _containers.RepeatedScalarFieldContainer[int]
    with_refusals: bool
    entries: bool
    owners: _containers.RepeatedScalarFieldContainer[str]
    response_bytes_max: int
    with_payments: bool
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., begin: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ..., from_time: _Optional[int] = ..., ledgers: _Optional[_Iterable[int]] = ..., accounts: _Optional[_Iterable[bytes]] = ..., kinds: _Optional[_Iterable[_Union[EventKind, str]]] = ..., codes: _Optional[_Iterable[int]] = ..., with_refusals: _Optional[bool] = ..., entries: _Optional[bool] = ..., owners: _Optional[_Iterable[str]] = ..., response_bytes_max: _Optional[int] = ..., with_payments: _Optional[bool] = ...) -> None: ...

class KeepPlaceRequest(_message.Message):
    __slots__ = ("subscription", "action", "instance", "places", "ledgers", "private_name", "binding", "rebinds", "report")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_NAME_FIELD_NUMBER: _ClassVar[int]
    BINDING_FIELD_NUMBER: _ClassVar[int]
    REBINDS_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    action: SubscriptionAction
    instance: bytes
    places: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    ledgers: _containers.RepeatedScalarFieldContainer[int]
    private_name: str
    binding: str
    rebinds: bool
    report: ConsumerReport
    def __init__(self, subscription: _Optional[str] = ..., action: _Optional[_Union[SubscriptionAction, str]] = ..., instance: _Optional[bytes] = ..., places: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ..., ledgers: _Optional[_Iterable[int]] = ..., private_name: _Optional[str] = ..., binding: _Optional[str] = ..., rebinds: _Optional[bool] = ..., report: _Optional[_Union[ConsumerReport, _Mapping]] = ...) -> None: ...

class ConsumerReport(_message.Message):
    __slots__ = ("problem", "dead_letters")
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    problem: str
    dead_letters: int
    def __init__(self, problem: _Optional[str] = ..., dead_letters: _Optional[int] = ...) -> None: ...

class KeepPlaceResponse(_message.Message):
    __slots__ = ("places", "stored_name")
    PLACES_FIELD_NUMBER: _ClassVar[int]
    STORED_NAME_FIELD_NUMBER: _ClassVar[int]
    places: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    stored_name: str
    def __init__(self, places: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ..., stored_name: _Optional[str] = ...) -> None: ...

class RequestedAmount(_message.Message):
    __slots__ = ("event", "amount")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    event: int
    amount: _types_pb2.Uint128
    def __init__(self, event: _Optional[int] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ...) -> None: ...

class AdjustedAmount(_message.Message):
    __slots__ = ("event", "change")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    event: int
    change: _types_pb2.Int128
    def __init__(self, event: _Optional[int] = ..., change: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ...) -> None: ...

class BookingTime(_message.Message):
    __slots__ = ("event", "time")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    event: int
    time: int
    def __init__(self, event: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class EventPayment(_message.Message):
    __slots__ = ("event", "request_id", "payment_id")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PAYMENT_ID_FIELD_NUMBER: _ClassVar[int]
    event: int
    request_id: bytes
    payment_id: bytes
    def __init__(self, event: _Optional[int] = ..., request_id: _Optional[bytes] = ..., payment_id: _Optional[bytes] = ...) -> None: ...

class EventTexts(_message.Message):
    __slots__ = ("event", "reference_text", "description", "metadata", "replaces_metadata", "new_description", "redacted")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    EVENT_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    REPLACES_METADATA_FIELD_NUMBER: _ClassVar[int]
    NEW_DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    REDACTED_FIELD_NUMBER: _ClassVar[int]
    event: int
    reference_text: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    replaces_metadata: bool
    new_description: str
    redacted: bool
    def __init__(self, event: _Optional[int] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., replaces_metadata: _Optional[bool] = ..., new_description: _Optional[str] = ..., redacted: _Optional[bool] = ...) -> None: ...

class EventLimits(_message.Message):
    __slots__ = ("event", "debit_limits", "credit_limits")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    DEBIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_LIMITS_FIELD_NUMBER: _ClassVar[int]
    event: int
    debit_limits: _account_pb2.Limits
    credit_limits: _account_pb2.Limits
    def __init__(self, event: _Optional[int] = ..., debit_limits: _Optional[_Union[_account_pb2.Limits, _Mapping]] = ..., credit_limits: _Optional[_Union[_account_pb2.Limits, _Mapping]] = ...) -> None: ...

class EventControls(_message.Message):
    __slots__ = ("event", "changes")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    event: int
    changes: _account_pb2.ControlChanges
    def __init__(self, event: _Optional[int] = ..., changes: _Optional[_Union[_account_pb2.ControlChanges, _Mapping]] = ...) -> None: ...

class EventOwner(_message.Message):
    __slots__ = ("event", "owner")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    event: int
    owner: str
    def __init__(self, event: _Optional[int] = ..., owner: _Optional[str] = ...) -> None: ...

class EventOrigin(_message.Message):
    __slots__ = ("position", "cluster_id")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    position: int
    cluster_id: str
    def __init__(self, position: _Optional[int] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class EventAnnotation(_message.Message):
    __slots__ = ("event", "change")
    EVENT_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    event: int
    change: _annotation_pb2.AnnotationRevision
    def __init__(self, event: _Optional[int] = ..., change: _Optional[_Union[_annotation_pb2.AnnotationRevision, _Mapping]] = ...) -> None: ...

class SubscribeResponse(_message.Message):
    __slots__ = ("group", "packed", "positions", "callers", "asked_by", "requested", "next", "as_of", "texts", "limits", "adjusted", "booked", "cutovers", "controls", "entries", "sides", "annotations", "origins", "owners", "is_filtered_by_owner", "owner_sides", "payments")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    CALLERS_FIELD_NUMBER: _ClassVar[int]
    ASKED_BY_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    ADJUSTED_FIELD_NUMBER: _ClassVar[int]
    BOOKED_FIELD_NUMBER: _ClassVar[int]
    CUTOVERS_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    SIDES_FIELD_NUMBER: _ClassVar[int]
    ANNOTATIONS_FIELD_NUMBER: _ClassVar[int]
    ORIGINS_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    IS_FILTERED_BY_OWNER_FIELD_NUMBER: _ClassVar[int]
    OWNER_SIDES_FIELD_NUMBER: _ClassVar[int]
    PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    group: int
    packed: bytes
    positions: bytes
    callers: _containers.RepeatedScalarFieldContainer[str]
    asked_by: bytes
    requested: _containers.RepeatedCompositeFieldContainer[RequestedAmount]
    next: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    as_of: int
    texts: _containers.RepeatedCompositeFieldContainer[EventTexts]
    limits: _containers.RepeatedCompositeFieldContainer[EventLimits]
    adjusted: _containers.RepeatedCompositeFieldContainer[AdjustedAmount]
    booked: _containers.RepeatedCompositeFieldContainer[BookingTime]
    cutovers: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    controls: _containers.RepeatedCompositeFieldContainer[EventControls]
    entries: bool
    sides: bytes
    annotations: _containers.RepeatedCompositeFieldContainer[EventAnnotation]
    origins: _containers.RepeatedCompositeFieldContainer[EventOrigin]
    owners: _containers.RepeatedCompositeFieldContainer[EventOwner]
    is_filtered_by_owner: bool
    owner_sides: bytes
    payments: _containers.RepeatedCompositeFieldContainer[EventPayment]
    def __init__(self, group: _Optional[int] = ..., packed: _Optional[bytes] = ..., positions: _Optional[bytes] = ..., callers: _Optional[_Iterable[str]] = ..., asked_by: _Optional[bytes] = ..., requested: _Optional[_Iterable[_Union[RequestedAmount, _Mapping]]] = ..., next: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ..., as_of: _Optional[int] = ..., texts: _Optional[_Iterable[_Union[EventTexts, _Mapping]]] = ..., limits: _Optional[_Iterable[_Union[EventLimits, _Mapping]]] = ..., adjusted: _Optional[_Iterable[_Union[AdjustedAmount, _Mapping]]] = ..., booked: _Optional[_Iterable[_Union[BookingTime, _Mapping]]] = ..., cutovers: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ..., controls: _Optional[_Iterable[_Union[EventControls, _Mapping]]] = ..., entries: _Optional[bool] = ..., sides: _Optional[bytes] = ..., annotations: _Optional[_Iterable[_Union[EventAnnotation, _Mapping]]] = ..., origins: _Optional[_Iterable[_Union[EventOrigin, _Mapping]]] = ..., owners: _Optional[_Iterable[_Union[EventOwner, _Mapping]]] = ..., is_filtered_by_owner: _Optional[bool] = ..., owner_sides: _Optional[bytes] = ..., payments: _Optional[_Iterable[_Union[EventPayment, _Mapping]]] = ...) -> None: ...
