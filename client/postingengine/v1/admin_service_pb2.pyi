from google.rpc import status_pb2 as _status_pb2
from postingengine.v1 import chart_pb2 as _chart_pb2
from postingengine.v1 import day_report_pb2 as _day_report_pb2
from postingengine.v1 import entry_sums_pb2 as _entry_sums_pb2
from postingengine.v1 import payment_pb2 as _payment_pb2
from postingengine.v1 import posting_service_pb2 as _posting_service_pb2
from postingengine.v1 import transfer_pb2 as _transfer_pb2
from postingengine.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReplicaRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLICA_ROLE_UNSPECIFIED: _ClassVar[ReplicaRole]
    REPLICA_ROLE_LEADER: _ClassVar[ReplicaRole]
    REPLICA_ROLE_FOLLOWER: _ClassVar[ReplicaRole]
    REPLICA_ROLE_CANDIDATE: _ClassVar[ReplicaRole]

class ReplicaEventKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLICA_EVENT_KIND_UNSPECIFIED: _ClassVar[ReplicaEventKind]
    REPLICA_EVENT_KIND_RESTARTED: _ClassVar[ReplicaEventKind]
    REPLICA_EVENT_KIND_CRASHED: _ClassVar[ReplicaEventKind]
    REPLICA_EVENT_KIND_ELECTED: _ClassVar[ReplicaEventKind]

class ProposalState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PROPOSAL_STATE_UNSPECIFIED: _ClassVar[ProposalState]
    PROPOSAL_STATE_OPEN: _ClassVar[ProposalState]
    PROPOSAL_STATE_APPROVED: _ClassVar[ProposalState]
    PROPOSAL_STATE_DONE: _ClassVar[ProposalState]
    PROPOSAL_STATE_REFUSED: _ClassVar[ProposalState]
    PROPOSAL_STATE_REJECTED: _ClassVar[ProposalState]
    PROPOSAL_STATE_EXPIRED: _ClassVar[ProposalState]

class ProposalDecision(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PROPOSAL_DECISION_UNSPECIFIED: _ClassVar[ProposalDecision]
    PROPOSAL_DECISION_APPROVE: _ClassVar[ProposalDecision]
    PROPOSAL_DECISION_REJECT: _ClassVar[ProposalDecision]
REPLICA_ROLE_UNSPECIFIED: ReplicaRole
REPLICA_ROLE_LEADER: ReplicaRole
REPLICA_ROLE_FOLLOWER: ReplicaRole
REPLICA_ROLE_CANDIDATE: ReplicaRole
REPLICA_EVENT_KIND_UNSPECIFIED: ReplicaEventKind
REPLICA_EVENT_KIND_RESTARTED: ReplicaEventKind
REPLICA_EVENT_KIND_CRASHED: ReplicaEventKind
REPLICA_EVENT_KIND_ELECTED: ReplicaEventKind
PROPOSAL_STATE_UNSPECIFIED: ProposalState
PROPOSAL_STATE_OPEN: ProposalState
PROPOSAL_STATE_APPROVED: ProposalState
PROPOSAL_STATE_DONE: ProposalState
PROPOSAL_STATE_REFUSED: ProposalState
PROPOSAL_STATE_REJECTED: ProposalState
PROPOSAL_STATE_EXPIRED: ProposalState
PROPOSAL_DECISION_UNSPECIFIED: ProposalDecision
PROPOSAL_DECISION_APPROVE: ProposalDecision
PROPOSAL_DECISION_REJECT: ProposalDecision

class SlotRange(_message.Message):
    __slots__ = ("first", "last")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class ReplicaDescription(_message.Message):
    __slots__ = ("replica", "address", "role", "term", "first_log_index", "last_log_index", "commit_index", "durable_index", "applied_index", "lag_records", "log_bytes", "next_position", "read_model_lag", "uptime_ms", "version", "fault", "metrics_address", "last", "last_heard_ms", "clock_ahead_ms", "clock_warning", "shortage", "damage", "voters", "copying", "standby", "served_at", "stale_ms", "format_level", "sync_stall_ms", "capacities", "reused_ids", "backup_as_of", "balance_error", "events", "erased_index", "keys_fingerprint", "key_error", "archives")
    class ArchivesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    FIRST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    DURABLE_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    READ_MODEL_LAG_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    METRICS_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_WARNING_FIELD_NUMBER: _ClassVar[int]
    SHORTAGE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    COPYING_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    SERVED_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_MS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_LEVEL_FIELD_NUMBER: _ClassVar[int]
    SYNC_STALL_MS_FIELD_NUMBER: _ClassVar[int]
    CAPACITIES_FIELD_NUMBER: _ClassVar[int]
    REUSED_IDS_FIELD_NUMBER: _ClassVar[int]
    BACKUP_AS_OF_FIELD_NUMBER: _ClassVar[int]
    BALANCE_ERROR_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    ERASED_INDEX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    KEY_ERROR_FIELD_NUMBER: _ClassVar[int]
    ARCHIVES_FIELD_NUMBER: _ClassVar[int]
    replica: str
    address: str
    role: ReplicaRole
    term: int
    first_log_index: int
    last_log_index: int
    commit_index: int
    durable_index: int
    applied_index: int
    lag_records: int
    log_bytes: int
    next_position: int
    read_model_lag: int
    uptime_ms: int
    version: str
    fault: _status_pb2.Status
    metrics_address: str
    last: ReplicaDescription
    last_heard_ms: int
    clock_ahead_ms: int
    clock_warning: str
    shortage: str
    damage: str
    voters: _containers.RepeatedScalarFieldContainer[str]
    copying: str
    standby: StandbyPlace
    served_at: ServedAt
    stale_ms: int
    format_level: int
    sync_stall_ms: int
    capacities: _containers.RepeatedCompositeFieldContainer[Capacity]
    reused_ids: int
    backup_as_of: int
    balance_error: str
    events: _containers.RepeatedCompositeFieldContainer[ReplicaEvent]
    erased_index: int
    keys_fingerprint: bytes
    key_error: str
    archives: _containers.ScalarMap[str, int]
    def __init__(self, replica: _Optional[str] = ..., address: _Optional[str] = ..., role: _Optional[_Union[ReplicaRole, str]] = ..., term: _Optional[int] = ..., first_log_index: _Optional[int] = ..., last_log_index: _Optional[int] = ..., commit_index: _Optional[int] = ..., durable_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., lag_records: _Optional[int] = ..., log_bytes: _Optional[int] = ..., next_position: _Optional[int] = ..., read_model_lag: _Optional[int] = ..., uptime_ms: _Optional[int] = ..., version: _Optional[str] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., metrics_address: _Optional[str] = ..., last: _Optional[_Union[ReplicaDescription, _Mapping]] = ..., last_heard_ms: _Optional[int] = ..., clock_ahead_ms: _Optional[int] = ..., clock_warning: _Optional[str] = ..., shortage: _Optional[str] = ..., damage: _Optional[str] = ..., voters: _Optional[_Iterable[str]] = ..., copying: _Optional[str] = ..., standby: _Optional[_Union[StandbyPlace, _Mapping]] = ..., served_at: _Optional[_Union[ServedAt, _Mapping]] = ..., stale_ms: _Optional[int] = ..., format_level: _Optional[int] = ..., sync_stall_ms: _Optional[int] = ..., capacities: _Optional[_Iterable[_Union[Capacity, _Mapping]]] = ..., reused_ids: _Optional[int] = ..., backup_as_of: _Optional[int] = ..., balance_error: _Optional[str] = ..., events: _Optional[_Iterable[_Union[ReplicaEvent, _Mapping]]] = ..., erased_index: _Optional[int] = ..., keys_fingerprint: _Optional[bytes] = ..., key_error: _Optional[str] = ..., archives: _Optional[_Mapping[str, int]] = ...) -> None: ...

class ReplicaEvent(_message.Message):
    __slots__ = ("kind", "age_ms")
    KIND_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    kind: ReplicaEventKind
    age_ms: int
    def __init__(self, kind: _Optional[_Union[ReplicaEventKind, str]] = ..., age_ms: _Optional[int] = ...) -> None: ...

class Capacity(_message.Message):
    __slots__ = ("resource", "used", "limit")
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    resource: str
    used: int
    limit: int
    def __init__(self, resource: _Optional[str] = ..., used: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class ServedAt(_message.Message):
    __slots__ = ("api", "link", "callers")
    API_FIELD_NUMBER: _ClassVar[int]
    LINK_FIELD_NUMBER: _ClassVar[int]
    CALLERS_FIELD_NUMBER: _ClassVar[int]
    api: str
    link: str
    callers: str
    def __init__(self, api: _Optional[str] = ..., link: _Optional[str] = ..., callers: _Optional[str] = ...) -> None: ...

class StandbyPlace(_message.Message):
    __slots__ = ("has_until", "behind_ms", "stays")
    HAS_UNTIL_FIELD_NUMBER: _ClassVar[int]
    BEHIND_MS_FIELD_NUMBER: _ClassVar[int]
    STAYS_FIELD_NUMBER: _ClassVar[int]
    has_until: int
    behind_ms: int
    stays: str
    def __init__(self, has_until: _Optional[int] = ..., behind_ms: _Optional[int] = ..., stays: _Optional[str] = ...) -> None: ...

class GroupDescription(_message.Message):
    __slots__ = ("group", "slots", "leader", "replicas", "accounts", "open_reservations", "subscriptions", "omits_subscriptions", "source_group", "pinned_accounts", "consumers", "lists_consumers")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    OPEN_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    OMITS_SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_GROUP_FIELD_NUMBER: _ClassVar[int]
    PINNED_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    LISTS_CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    group: int
    slots: _containers.RepeatedCompositeFieldContainer[SlotRange]
    leader: str
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaDescription]
    accounts: int
    open_reservations: int
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionPlace]
    omits_subscriptions: bool
    source_group: int
    pinned_accounts: bytes
    consumers: _containers.RepeatedCompositeFieldContainer[Consumer]
    lists_consumers: bool
    def __init__(self, group: _Optional[int] = ..., slots: _Optional[_Iterable[_Union[SlotRange, _Mapping]]] = ..., leader: _Optional[str] = ..., replicas: _Optional[_Iterable[_Union[ReplicaDescription, _Mapping]]] = ..., accounts: _Optional[int] = ..., open_reservations: _Optional[int] = ..., subscriptions: _Optional[_Iterable[_Union[SubscriptionPlace, _Mapping]]] = ..., omits_subscriptions: _Optional[bool] = ..., source_group: _Optional[int] = ..., pinned_accounts: _Optional[bytes] = ..., consumers: _Optional[_Iterable[_Union[Consumer, _Mapping]]] = ..., lists_consumers: _Optional[bool] = ...) -> None: ...

class SubscriptionPlace(_message.Message):
    __slots__ = ("subscription", "position", "behind", "time", "caller", "waiting_ms")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    WAITING_MS_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    position: int
    behind: int
    time: int
    caller: str
    waiting_ms: int
    def __init__(self, subscription: _Optional[str] = ..., position: _Optional[int] = ..., behind: _Optional[int] = ..., time: _Optional[int] = ..., caller: _Optional[str] = ..., waiting_ms: _Optional[int] = ...) -> None: ...

class Consumer(_message.Message):
    __slots__ = ("subscription", "is_connected", "problem", "dead_letters")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    IS_CONNECTED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    is_connected: bool
    problem: str
    dead_letters: int
    def __init__(self, subscription: _Optional[str] = ..., is_connected: _Optional[bool] = ..., problem: _Optional[str] = ..., dead_letters: _Optional[int] = ...) -> None: ...

class UnreachableGroup(_message.Message):
    __slots__ = ("group", "fault", "last_heard_ms", "last_accounts", "last_open_reservations", "last_applied_index")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    LAST_OPEN_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    LAST_APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    group: int
    fault: _status_pb2.Status
    last_heard_ms: int
    last_accounts: int
    last_open_reservations: int
    last_applied_index: int
    def __init__(self, group: _Optional[int] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., last_heard_ms: _Optional[int] = ..., last_accounts: _Optional[int] = ..., last_open_reservations: _Optional[int] = ..., last_applied_index: _Optional[int] = ...) -> None: ...

class DescribeClusterRequest(_message.Message):
    __slots__ = ("return_partial_success", "patience_ms", "known_placement_epoch", "known_roles_version", "private_suffix", "knows_approvals")
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_MS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_PLACEMENT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    KNOWN_ROLES_VERSION_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_SUFFIX_FIELD_NUMBER: _ClassVar[int]
    KNOWS_APPROVALS_FIELD_NUMBER: _ClassVar[int]
    return_partial_success: bool
    patience_ms: int
    known_placement_epoch: int
    known_roles_version: int
    private_suffix: str
    knows_approvals: bool
    def __init__(self, return_partial_success: _Optional[bool] = ..., patience_ms: _Optional[int] = ..., known_placement_epoch: _Optional[int] = ..., known_roles_version: _Optional[int] = ..., private_suffix: _Optional[str] = ..., knows_approvals: _Optional[bool] = ...) -> None: ...

class DescribeClusterResponse(_message.Message):
    __slots__ = ("cluster_id", "placement_epoch", "hash_seed", "groups", "ledgers", "differences", "placement_hash", "unreachable", "roles", "roles_with_owners", "roles_summary", "router_version", "has_certificates", "unique_ids", "chain_routing", "router_capacities", "ids_always_unique")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    HASH_SEED_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_HASH_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    ROLES_WITH_OWNERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_SUMMARY_FIELD_NUMBER: _ClassVar[int]
    ROUTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    HAS_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    UNIQUE_IDS_FIELD_NUMBER: _ClassVar[int]
    CHAIN_ROUTING_FIELD_NUMBER: _ClassVar[int]
    ROUTER_CAPACITIES_FIELD_NUMBER: _ClassVar[int]
    IDS_ALWAYS_UNIQUE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    placement_epoch: int
    hash_seed: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupDescription]
    ledgers: _containers.RepeatedCompositeFieldContainer[_types_pb2.Ledger]
    differences: _containers.RepeatedScalarFieldContainer[str]
    placement_hash: int
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    roles: bytes
    roles_with_owners: bytes
    roles_summary: bytes
    router_version: str
    has_certificates: bool
    unique_ids: bool
    chain_routing: int
    router_capacities: _containers.RepeatedCompositeFieldContainer[Capacity]
    ids_always_unique: bool
    def __init__(self, cluster_id: _Optional[str] = ..., placement_epoch: _Optional[int] = ..., hash_seed: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupDescription, _Mapping]]] = ..., ledgers: _Optional[_Iterable[_Union[_types_pb2.Ledger, _Mapping]]] = ..., differences: _Optional[_Iterable[str]] = ..., placement_hash: _Optional[int] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ..., roles: _Optional[bytes] = ..., roles_with_owners: _Optional[bytes] = ..., roles_summary: _Optional[bytes] = ..., router_version: _Optional[str] = ..., has_certificates: _Optional[bool] = ..., unique_ids: _Optional[bool] = ..., chain_routing: _Optional[int] = ..., router_capacities: _Optional[_Iterable[_Union[Capacity, _Mapping]]] = ..., ids_always_unique: _Optional[bool] = ...) -> None: ...

class ListOpenRequest(_message.Message):
    __slots__ = ("groups", "page_size", "page_token", "return_partial_success", "visible_ledgers", "only_reservations")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_LEDGERS_FIELD_NUMBER: _ClassVar[int]
    ONLY_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    page_size: int
    page_token: str
    return_partial_success: bool
    visible_ledgers: _containers.RepeatedScalarFieldContainer[int]
    only_reservations: bool
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., return_partial_success: _Optional[bool] = ..., visible_ledgers: _Optional[_Iterable[int]] = ..., only_reservations: _Optional[bool] = ...) -> None: ...

class OpenReservation(_message.Message):
    __slots__ = ("id", "debit_account", "credit_account", "ledger", "amount", "remaining", "timestamp", "deadline", "age_ns", "group", "position", "decider", "code", "reference", "reference_text", "description", "metadata", "annotations")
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
    ID_FIELD_NUMBER: _ClassVar[int]
    DEBIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    AGE_NS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DECIDER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    ANNOTATIONS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    debit_account: bytes
    credit_account: bytes
    ledger: int
    amount: _types_pb2.Uint128
    remaining: _types_pb2.Uint128
    timestamp: int
    deadline: int
    age_ns: int
    group: int
    position: int
    decider: int
    code: int
    reference: bytes
    reference_text: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    annotations: _containers.ScalarMap[str, str]
    def __init__(self, id: _Optional[bytes] = ..., debit_account: _Optional[bytes] = ..., credit_account: _Optional[bytes] = ..., ledger: _Optional[int] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., remaining: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., timestamp: _Optional[int] = ..., deadline: _Optional[int] = ..., age_ns: _Optional[int] = ..., group: _Optional[int] = ..., position: _Optional[int] = ..., decider: _Optional[int] = ..., code: _Optional[int] = ..., reference: _Optional[bytes] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., annotations: _Optional[_Mapping[str, str]] = ...) -> None: ...

class OpenLeg(_message.Message):
    __slots__ = ("id", "kind", "debit_account", "credit_account", "ledger", "amount", "debit_group", "credit_group", "code", "reference", "reference_text", "description", "metadata", "is_condition")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DEBIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    DEBIT_GROUP_FIELD_NUMBER: _ClassVar[int]
    CREDIT_GROUP_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_TEXT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    IS_CONDITION_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    kind: _transfer_pb2.TransferKind
    debit_account: bytes
    credit_account: bytes
    ledger: int
    amount: _types_pb2.Uint128
    debit_group: int
    credit_group: int
    code: int
    reference: bytes
    reference_text: str
    description: str
    metadata: _containers.ScalarMap[str, str]
    is_condition: bool
    def __init__(self, id: _Optional[bytes] = ..., kind: _Optional[_Union[_transfer_pb2.TransferKind, str]] = ..., debit_account: _Optional[bytes] = ..., credit_account: _Optional[bytes] = ..., ledger: _Optional[int] = ..., amount: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., debit_group: _Optional[int] = ..., credit_group: _Optional[int] = ..., code: _Optional[int] = ..., reference: _Optional[bytes] = ..., reference_text: _Optional[str] = ..., description: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., is_condition: _Optional[bool] = ...) -> None: ...

class OpenChain(_message.Message):
    __slots__ = ("id", "group", "decider", "groups", "waits_for", "timestamp", "deadline", "age_ns", "position", "legs", "state")
    ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    DECIDER_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    AGE_NS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    LEGS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    group: int
    decider: int
    groups: _containers.RepeatedScalarFieldContainer[int]
    waits_for: _containers.RepeatedScalarFieldContainer[int]
    timestamp: int
    deadline: int
    age_ns: int
    position: int
    legs: _containers.RepeatedCompositeFieldContainer[OpenLeg]
    state: _transfer_pb2.ChainState
    def __init__(self, id: _Optional[bytes] = ..., group: _Optional[int] = ..., decider: _Optional[int] = ..., groups: _Optional[_Iterable[int]] = ..., waits_for: _Optional[_Iterable[int]] = ..., timestamp: _Optional[int] = ..., deadline: _Optional[int] = ..., age_ns: _Optional[int] = ..., position: _Optional[int] = ..., legs: _Optional[_Iterable[_Union[OpenLeg, _Mapping]]] = ..., state: _Optional[_Union[_transfer_pb2.ChainState, str]] = ...) -> None: ...

class ListOpenResponse(_message.Message):
    __slots__ = ("reservations", "next_page_token", "read_at", "chains", "unreachable", "placement_epoch")
    RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    CHAINS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    reservations: _containers.RepeatedCompositeFieldContainer[OpenReservation]
    next_page_token: str
    read_at: _containers.RepeatedCompositeFieldContainer[_types_pb2.ReadPoint]
    chains: _containers.RepeatedCompositeFieldContainer[OpenChain]
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    placement_epoch: int
    def __init__(self, reservations: _Optional[_Iterable[_Union[OpenReservation, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., read_at: _Optional[_Iterable[_Union[_types_pb2.ReadPoint, _Mapping]]] = ..., chains: _Optional[_Iterable[_Union[OpenChain, _Mapping]]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ..., placement_epoch: _Optional[int] = ...) -> None: ...

class AuditRequest(_message.Message):
    __slots__ = ("groups", "return_partial_success")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    return_partial_success: bool
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., return_partial_success: _Optional[bool] = ...) -> None: ...

class SumCarries(_message.Message):
    __slots__ = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved", "reservations_remaining")
    DEBITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    DEBITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    RESERVATIONS_REMAINING_FIELD_NUMBER: _ClassVar[int]
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int
    reservations_remaining: int
    def __init__(self, debits_posted: _Optional[int] = ..., credits_posted: _Optional[int] = ..., debits_reserved: _Optional[int] = ..., credits_reserved: _Optional[int] = ..., reservations_remaining: _Optional[int] = ...) -> None: ...

class LedgerTrialBalance(_message.Message):
    __slots__ = ("ledger", "accounts", "debits_posted", "credits_posted", "debits_reserved", "credits_reserved", "reservations_remaining", "carries", "unenforced_overdrafts", "unenforced_overdraft_accounts", "buckets")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    DEBITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_POSTED_FIELD_NUMBER: _ClassVar[int]
    DEBITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    CREDITS_RESERVED_FIELD_NUMBER: _ClassVar[int]
    RESERVATIONS_REMAINING_FIELD_NUMBER: _ClassVar[int]
    CARRIES_FIELD_NUMBER: _ClassVar[int]
    UNENFORCED_OVERDRAFTS_FIELD_NUMBER: _ClassVar[int]
    UNENFORCED_OVERDRAFT_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    accounts: int
    debits_posted: _types_pb2.Uint128
    credits_posted: _types_pb2.Uint128
    debits_reserved: _types_pb2.Uint128
    credits_reserved: _types_pb2.Uint128
    reservations_remaining: _types_pb2.Uint128
    carries: SumCarries
    unenforced_overdrafts: int
    unenforced_overdraft_accounts: _containers.RepeatedScalarFieldContainer[bytes]
    buckets: _containers.RepeatedCompositeFieldContainer[AuditedBucket]
    def __init__(self, ledger: _Optional[int] = ..., accounts: _Optional[int] = ..., debits_posted: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits_posted: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., debits_reserved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., credits_reserved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., reservations_remaining: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., carries: _Optional[_Union[SumCarries, _Mapping]] = ..., unenforced_overdrafts: _Optional[int] = ..., unenforced_overdraft_accounts: _Optional[_Iterable[bytes]] = ..., buckets: _Optional[_Iterable[_Union[AuditedBucket, _Mapping]]] = ...) -> None: ...

class AuditedBucket(_message.Message):
    __slots__ = ("account", "closed", "balance", "has_reservations")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    HAS_RESERVATIONS_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    closed: bool
    balance: _types_pb2.Int128
    has_reservations: bool
    def __init__(self, account: _Optional[bytes] = ..., closed: _Optional[bool] = ..., balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., has_reservations: _Optional[bool] = ...) -> None: ...

class TransitBalance(_message.Message):
    __slots__ = ("peer_group", "ledger", "balance", "pending")
    PEER_GROUP_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    peer_group: int
    ledger: int
    balance: _types_pb2.Int128
    pending: _types_pb2.Int128
    def __init__(self, peer_group: _Optional[int] = ..., ledger: _Optional[int] = ..., balance: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ..., pending: _Optional[_Union[_types_pb2.Int128, _Mapping]] = ...) -> None: ...

class GroupAudit(_message.Message):
    __slots__ = ("read_at", "next_position", "trial_balances", "transit_balances", "state_hash", "balanced", "fault", "replica", "open_chains", "reused_ids", "lists_buckets")
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    TRIAL_BALANCES_FIELD_NUMBER: _ClassVar[int]
    TRANSIT_BALANCES_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    BALANCED_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    OPEN_CHAINS_FIELD_NUMBER: _ClassVar[int]
    REUSED_IDS_FIELD_NUMBER: _ClassVar[int]
    LISTS_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    read_at: _types_pb2.ReadPoint
    next_position: int
    trial_balances: _containers.RepeatedCompositeFieldContainer[LedgerTrialBalance]
    transit_balances: _containers.RepeatedCompositeFieldContainer[TransitBalance]
    state_hash: bytes
    balanced: bool
    fault: _status_pb2.Status
    replica: str
    open_chains: int
    reused_ids: _containers.RepeatedCompositeFieldContainer[ReusedId]
    lists_buckets: bool
    def __init__(self, read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ..., next_position: _Optional[int] = ..., trial_balances: _Optional[_Iterable[_Union[LedgerTrialBalance, _Mapping]]] = ..., transit_balances: _Optional[_Iterable[_Union[TransitBalance, _Mapping]]] = ..., state_hash: _Optional[bytes] = ..., balanced: _Optional[bool] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., replica: _Optional[str] = ..., open_chains: _Optional[int] = ..., reused_ids: _Optional[_Iterable[_Union[ReusedId, _Mapping]]] = ..., lists_buckets: _Optional[bool] = ...) -> None: ...

class ReusedId(_message.Message):
    __slots__ = ("own", "other")
    OWN_FIELD_NUMBER: _ClassVar[int]
    OTHER_FIELD_NUMBER: _ClassVar[int]
    own: _transfer_pb2.StoredTransfer
    other: _transfer_pb2.StoredTransfer
    def __init__(self, own: _Optional[_Union[_transfer_pb2.StoredTransfer, _Mapping]] = ..., other: _Optional[_Union[_transfer_pb2.StoredTransfer, _Mapping]] = ...) -> None: ...

class AuditResponse(_message.Message):
    __slots__ = ("groups", "unreachable")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupAudit]
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupAudit, _Mapping]]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ...) -> None: ...

class TransferLeadershipRequest(_message.Message):
    __slots__ = ("group", "replica")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    group: int
    replica: str
    def __init__(self, group: _Optional[int] = ..., replica: _Optional[str] = ...) -> None: ...

class TransferLeadershipResponse(_message.Message):
    __slots__ = ("leader", "waits_for")
    LEADER_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    leader: str
    waits_for: str
    def __init__(self, leader: _Optional[str] = ..., waits_for: _Optional[str] = ...) -> None: ...

class AcceptTimeRequest(_message.Message):
    __slots__ = ("group", "time")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    group: int
    time: int
    def __init__(self, group: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class AcceptTimeResponse(_message.Message):
    __slots__ = ("step",)
    STEP_FIELD_NUMBER: _ClassVar[int]
    step: int
    def __init__(self, step: _Optional[int] = ...) -> None: ...

class ChangeReplicasRequest(_message.Message):
    __slots__ = ("group", "replicas")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    group: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, group: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeReplicasResponse(_message.Message):
    __slots__ = ("replicas", "waits_for")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    replicas: _containers.RepeatedScalarFieldContainer[str]
    waits_for: str
    def __init__(self, replicas: _Optional[_Iterable[str]] = ..., waits_for: _Optional[str] = ...) -> None: ...

class ReportHeatRequest(_message.Message):
    __slots__ = ("groups", "accounts_per_group", "return_partial_success", "only_unsplit")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_PER_GROUP_FIELD_NUMBER: _ClassVar[int]
    RETURN_PARTIAL_SUCCESS_FIELD_NUMBER: _ClassVar[int]
    ONLY_UNSPLIT_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[int]
    accounts_per_group: int
    return_partial_success: bool
    only_unsplit: bool
    def __init__(self, groups: _Optional[_Iterable[int]] = ..., accounts_per_group: _Optional[int] = ..., return_partial_success: _Optional[bool] = ..., only_unsplit: _Optional[bool] = ...) -> None: ...

class HotAccount(_message.Message):
    __slots__ = ("account", "debits", "credits", "crossing", "missed_max", "share_percent", "transfers_per_s", "split_advised", "reason", "code")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    DEBITS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    CROSSING_FIELD_NUMBER: _ClassVar[int]
    MISSED_MAX_FIELD_NUMBER: _ClassVar[int]
    SHARE_PERCENT_FIELD_NUMBER: _ClassVar[int]
    TRANSFERS_PER_S_FIELD_NUMBER: _ClassVar[int]
    SPLIT_ADVISED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    debits: int
    credits: int
    crossing: int
    missed_max: int
    share_percent: int
    transfers_per_s: int
    split_advised: bool
    reason: str
    code: int
    def __init__(self, account: _Optional[bytes] = ..., debits: _Optional[int] = ..., credits: _Optional[int] = ..., crossing: _Optional[int] = ..., missed_max: _Optional[int] = ..., share_percent: _Optional[int] = ..., transfers_per_s: _Optional[int] = ..., split_advised: _Optional[bool] = ..., reason: _Optional[str] = ..., code: _Optional[int] = ...) -> None: ...

class GroupHeat(_message.Message):
    __slots__ = ("group", "replica", "window_ns", "transfers", "crossing", "accounts", "fault", "tested_codes")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    WINDOW_NS_FIELD_NUMBER: _ClassVar[int]
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    CROSSING_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    TESTED_CODES_FIELD_NUMBER: _ClassVar[int]
    group: int
    replica: str
    window_ns: int
    transfers: int
    crossing: int
    accounts: _containers.RepeatedCompositeFieldContainer[HotAccount]
    fault: _status_pb2.Status
    tested_codes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[int] = ..., replica: _Optional[str] = ..., window_ns: _Optional[int] = ..., transfers: _Optional[int] = ..., crossing: _Optional[int] = ..., accounts: _Optional[_Iterable[_Union[HotAccount, _Mapping]]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ..., tested_codes: _Optional[_Iterable[int]] = ...) -> None: ...

class ReportHeatResponse(_message.Message):
    __slots__ = ("groups", "unreachable")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupHeat]
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupHeat, _Mapping]]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ...) -> None: ...

class SplitAccountRequest(_message.Message):
    __slots__ = ("account", "buckets")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    buckets: int
    def __init__(self, account: _Optional[bytes] = ..., buckets: _Optional[int] = ...) -> None: ...

class SplitAccountResponse(_message.Message):
    __slots__ = ("epoch", "home", "groups")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HOME_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    home: int
    groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, epoch: _Optional[int] = ..., home: _Optional[int] = ..., groups: _Optional[_Iterable[int]] = ...) -> None: ...

class MergeAccountRequest(_message.Message):
    __slots__ = ("account",)
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    account: bytes
    def __init__(self, account: _Optional[bytes] = ...) -> None: ...

class MergeAccountResponse(_message.Message):
    __slots__ = ("home", "moved", "moves")
    HOME_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    home: int
    moved: _types_pb2.Uint128
    moves: int
    def __init__(self, home: _Optional[int] = ..., moved: _Optional[_Union[_types_pb2.Uint128, _Mapping]] = ..., moves: _Optional[int] = ...) -> None: ...

class AddLedgerRequest(_message.Message):
    __slots__ = ("code", "scale", "ledger", "changed_by")
    CODE_FIELD_NUMBER: _ClassVar[int]
    SCALE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    code: str
    scale: int
    ledger: int
    changed_by: str
    def __init__(self, code: _Optional[str] = ..., scale: _Optional[int] = ..., ledger: _Optional[int] = ..., changed_by: _Optional[str] = ...) -> None: ...

class AddLedgerResponse(_message.Message):
    __slots__ = ("ledger", "in_use", "unreachable")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    IN_USE_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    ledger: _types_pb2.Ledger
    in_use: bool
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    def __init__(self, ledger: _Optional[_Union[_types_pb2.Ledger, _Mapping]] = ..., in_use: _Optional[bool] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ...) -> None: ...

class RenameLedgerRequest(_message.Message):
    __slots__ = ("ledger", "code", "changed_by")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    code: str
    changed_by: str
    def __init__(self, ledger: _Optional[int] = ..., code: _Optional[str] = ..., changed_by: _Optional[str] = ...) -> None: ...

class RenameLedgerResponse(_message.Message):
    __slots__ = ("ledger", "unreachable")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    ledger: _types_pb2.Ledger
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    def __init__(self, ledger: _Optional[_Union[_types_pb2.Ledger, _Mapping]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ...) -> None: ...

class RouteChainsRequest(_message.Message):
    __slots__ = ("changed_by",)
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    changed_by: str
    def __init__(self, changed_by: _Optional[str] = ...) -> None: ...

class RouteChainsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadSettingsRequest(_message.Message):
    __slots__ = ("without_history",)
    WITHOUT_HISTORY_FIELD_NUMBER: _ClassVar[int]
    without_history: bool
    def __init__(self, without_history: _Optional[bool] = ...) -> None: ...

class Setting(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class SettingChange(_message.Message):
    __slots__ = ("timestamp", "changed_by", "name", "before", "after", "log_index")
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    timestamp: int
    changed_by: str
    name: str
    before: str
    after: str
    log_index: int
    def __init__(self, timestamp: _Optional[int] = ..., changed_by: _Optional[str] = ..., name: _Optional[str] = ..., before: _Optional[str] = ..., after: _Optional[str] = ..., log_index: _Optional[int] = ...) -> None: ...

class ReadSettingsResponse(_message.Message):
    __slots__ = ("read_at", "settings", "history")
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    read_at: _types_pb2.ReadPoint
    settings: _containers.RepeatedCompositeFieldContainer[Setting]
    history: _containers.RepeatedCompositeFieldContainer[SettingChange]
    def __init__(self, read_at: _Optional[_Union[_types_pb2.ReadPoint, _Mapping]] = ..., settings: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ..., history: _Optional[_Iterable[_Union[SettingChange, _Mapping]]] = ...) -> None: ...

class RoleGrant(_message.Message):
    __slots__ = ("name", "role", "ledger")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    ledger: int
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., ledger: _Optional[int] = ...) -> None: ...

class OwnerGrant(_message.Message):
    __slots__ = ("name", "role", "ledger", "owner", "credit_only", "threshold")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    CREDIT_ONLY_FIELD_NUMBER: _ClassVar[int]
    THRESHOLD_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    ledger: int
    owner: str
    credit_only: bool
    threshold: int
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., ledger: _Optional[int] = ..., owner: _Optional[str] = ..., credit_only: _Optional[bool] = ..., threshold: _Optional[int] = ...) -> None: ...

class ChangeRolesRequest(_message.Message):
    __slots__ = ("grant", "revoke", "policy", "grant_for_owners", "revoke_for_owners", "only_named_callers")
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    GRANT_FOR_OWNERS_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FOR_OWNERS_FIELD_NUMBER: _ClassVar[int]
    ONLY_NAMED_CALLERS_FIELD_NUMBER: _ClassVar[int]
    grant: _containers.RepeatedCompositeFieldContainer[RoleGrant]
    revoke: _containers.RepeatedCompositeFieldContainer[RoleGrant]
    policy: str
    grant_for_owners: _containers.RepeatedCompositeFieldContainer[OwnerGrant]
    revoke_for_owners: _containers.RepeatedCompositeFieldContainer[OwnerGrant]
    only_named_callers: bool
    def __init__(self, grant: _Optional[_Iterable[_Union[RoleGrant, _Mapping]]] = ..., revoke: _Optional[_Iterable[_Union[RoleGrant, _Mapping]]] = ..., policy: _Optional[str] = ..., grant_for_owners: _Optional[_Iterable[_Union[OwnerGrant, _Mapping]]] = ..., revoke_for_owners: _Optional[_Iterable[_Union[OwnerGrant, _Mapping]]] = ..., only_named_callers: _Optional[bool] = ...) -> None: ...

class ChangeRolesResponse(_message.Message):
    __slots__ = ("policy", "grants", "unreachable", "owner_grants", "grant_count", "revoked_roles", "caller")
    POLICY_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    OWNER_GRANTS_FIELD_NUMBER: _ClassVar[int]
    GRANT_COUNT_FIELD_NUMBER: _ClassVar[int]
    REVOKED_ROLES_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    policy: str
    grants: _containers.RepeatedCompositeFieldContainer[RoleGrant]
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    owner_grants: _containers.RepeatedCompositeFieldContainer[OwnerGrant]
    grant_count: int
    revoked_roles: _containers.RepeatedScalarFieldContainer[str]
    caller: str
    def __init__(self, policy: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[RoleGrant, _Mapping]]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ..., owner_grants: _Optional[_Iterable[_Union[OwnerGrant, _Mapping]]] = ..., grant_count: _Optional[int] = ..., revoked_roles: _Optional[_Iterable[str]] = ..., caller: _Optional[str] = ...) -> None: ...

class ProposedCommand(_message.Message):
    __slots__ = ("transfers", "payments", "new_accounts", "account_updates", "roles", "unlock", "rename")
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    PAYMENTS_FIELD_NUMBER: _ClassVar[int]
    NEW_ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_UPDATES_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    UNLOCK_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    transfers: _posting_service_pb2.PostTransfersRequest
    payments: _payment_pb2.PostPaymentsRequest
    new_accounts: _posting_service_pb2.CreateAccountsRequest
    account_updates: _posting_service_pb2.UpdateAccountsRequest
    roles: ChangeRolesRequest
    unlock: UnlockPeriodRequest
    rename: RenameLedgerRequest
    def __init__(self, transfers: _Optional[_Union[_posting_service_pb2.PostTransfersRequest, _Mapping]] = ..., payments: _Optional[_Union[_payment_pb2.PostPaymentsRequest, _Mapping]] = ..., new_accounts: _Optional[_Union[_posting_service_pb2.CreateAccountsRequest, _Mapping]] = ..., account_updates: _Optional[_Union[_posting_service_pb2.UpdateAccountsRequest, _Mapping]] = ..., roles: _Optional[_Union[ChangeRolesRequest, _Mapping]] = ..., unlock: _Optional[_Union[UnlockPeriodRequest, _Mapping]] = ..., rename: _Optional[_Union[RenameLedgerRequest, _Mapping]] = ...) -> None: ...

class Proposal(_message.Message):
    __slots__ = ("id", "digest", "state", "kind", "ledgers", "proposer", "proposed_at", "expires_at", "reason", "command", "decider", "decided_at", "outcomes", "replayed_items", "rejection_reason", "dry_run")
    ID_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_FIELD_NUMBER: _ClassVar[int]
    PROPOSED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    DECIDER_FIELD_NUMBER: _ClassVar[int]
    DECIDED_AT_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_ITEMS_FIELD_NUMBER: _ClassVar[int]
    REJECTION_REASON_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    digest: bytes
    state: ProposalState
    kind: str
    ledgers: _containers.RepeatedScalarFieldContainer[int]
    proposer: str
    proposed_at: int
    expires_at: int
    reason: str
    command: ProposedCommand
    decider: str
    decided_at: int
    outcomes: _containers.RepeatedScalarFieldContainer[str]
    replayed_items: _containers.RepeatedScalarFieldContainer[int]
    rejection_reason: str
    dry_run: ProposalDryRun
    def __init__(self, id: _Optional[bytes] = ..., digest: _Optional[bytes] = ..., state: _Optional[_Union[ProposalState, str]] = ..., kind: _Optional[str] = ..., ledgers: _Optional[_Iterable[int]] = ..., proposer: _Optional[str] = ..., proposed_at: _Optional[int] = ..., expires_at: _Optional[int] = ..., reason: _Optional[str] = ..., command: _Optional[_Union[ProposedCommand, _Mapping]] = ..., decider: _Optional[str] = ..., decided_at: _Optional[int] = ..., outcomes: _Optional[_Iterable[str]] = ..., replayed_items: _Optional[_Iterable[int]] = ..., rejection_reason: _Optional[str] = ..., dry_run: _Optional[_Union[ProposalDryRun, _Mapping]] = ...) -> None: ...

class ProposalDryRun(_message.Message):
    __slots__ = ("results", "roles", "fault")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[_payment_pb2.PaymentResult]
    roles: ChangeRolesRequest
    fault: _status_pb2.Status
    def __init__(self, results: _Optional[_Iterable[_Union[_payment_pb2.PaymentResult, _Mapping]]] = ..., roles: _Optional[_Union[ChangeRolesRequest, _Mapping]] = ..., fault: _Optional[_Union[_status_pb2.Status, _Mapping]] = ...) -> None: ...

class ProposeRequest(_message.Message):
    __slots__ = ("id", "reason", "expires_after_s", "command")
    ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    reason: str
    expires_after_s: int
    command: ProposedCommand
    def __init__(self, id: _Optional[bytes] = ..., reason: _Optional[str] = ..., expires_after_s: _Optional[int] = ..., command: _Optional[_Union[ProposedCommand, _Mapping]] = ...) -> None: ...

class ProposeResponse(_message.Message):
    __slots__ = ("proposal",)
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    proposal: Proposal
    def __init__(self, proposal: _Optional[_Union[Proposal, _Mapping]] = ...) -> None: ...

class DecideProposalRequest(_message.Message):
    __slots__ = ("id", "digest", "decision", "reason")
    ID_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    DECISION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    digest: bytes
    decision: ProposalDecision
    reason: str
    def __init__(self, id: _Optional[bytes] = ..., digest: _Optional[bytes] = ..., decision: _Optional[_Union[ProposalDecision, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class DecideProposalResponse(_message.Message):
    __slots__ = ("proposal",)
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    proposal: Proposal
    def __init__(self, proposal: _Optional[_Union[Proposal, _Mapping]] = ...) -> None: ...

class ListProposalsRequest(_message.Message):
    __slots__ = ("id", "with_ended", "page_size", "page_token")
    ID_FIELD_NUMBER: _ClassVar[int]
    WITH_ENDED_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    with_ended: bool
    page_size: int
    page_token: str
    def __init__(self, id: _Optional[bytes] = ..., with_ended: _Optional[bool] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListProposalsResponse(_message.Message):
    __slots__ = ("proposals", "next_page_token")
    PROPOSALS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    proposals: _containers.RepeatedCompositeFieldContainer[Proposal]
    next_page_token: str
    def __init__(self, proposals: _Optional[_Iterable[_Union[Proposal, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class MarkTimeRequest(_message.Message):
    __slots__ = ("cluster_id", "group")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ...) -> None: ...

class MarkTimeResponse(_message.Message):
    __slots__ = ("log_index",)
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    log_index: int
    def __init__(self, log_index: _Optional[int] = ...) -> None: ...

class ReadJournalRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "after_log_index", "position", "skip_bytes", "until_log_index", "logged", "list_cold", "keys")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    AFTER_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    SKIP_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LOGGED_FIELD_NUMBER: _ClassVar[int]
    LIST_COLD_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    after_log_index: int
    position: int
    skip_bytes: int
    until_log_index: int
    logged: bool
    list_cold: bool
    keys: KeyRingRequest
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., after_log_index: _Optional[int] = ..., position: _Optional[int] = ..., skip_bytes: _Optional[int] = ..., until_log_index: _Optional[int] = ..., logged: _Optional[bool] = ..., list_cold: _Optional[bool] = ..., keys: _Optional[_Union[KeyRingRequest, _Mapping]] = ...) -> None: ...

class KeyRingRequest(_message.Message):
    __slots__ = ("fingerprint", "skip_bytes", "is_replica", "trees", "merged")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    SKIP_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_REPLICA_FIELD_NUMBER: _ClassVar[int]
    TREES_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    fingerprint: bytes
    skip_bytes: int
    is_replica: bool
    trees: _containers.RepeatedScalarFieldContainer[bytes]
    merged: bytes
    def __init__(self, fingerprint: _Optional[bytes] = ..., skip_bytes: _Optional[int] = ..., is_replica: _Optional[bool] = ..., trees: _Optional[_Iterable[bytes]] = ..., merged: _Optional[bytes] = ...) -> None: ...

class KeyRingPage(_message.Message):
    __slots__ = ("fingerprint", "trees", "data", "total_bytes", "has_lost_keys", "allows_parts")
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    TREES_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_KEYS_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_PARTS_FIELD_NUMBER: _ClassVar[int]
    fingerprint: bytes
    trees: _containers.RepeatedScalarFieldContainer[bytes]
    data: bytes
    total_bytes: int
    has_lost_keys: bool
    allows_parts: bool
    def __init__(self, fingerprint: _Optional[bytes] = ..., trees: _Optional[_Iterable[bytes]] = ..., data: _Optional[bytes] = ..., total_bytes: _Optional[int] = ..., has_lost_keys: _Optional[bool] = ..., allows_parts: _Optional[bool] = ...) -> None: ...

class LoggedRecord(_message.Message):
    __slots__ = ("log_index", "term", "record")
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    log_index: int
    term: int
    record: bytes
    def __init__(self, log_index: _Optional[int] = ..., term: _Optional[int] = ..., record: _Optional[bytes] = ...) -> None: ...

class ReadJournalResponse(_message.Message):
    __slots__ = ("blocks", "saved_log_index", "records", "path", "saved_position", "cold_objects", "keys")
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    SAVED_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    SAVED_POSITION_FIELD_NUMBER: _ClassVar[int]
    COLD_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    blocks: bytes
    saved_log_index: int
    records: _containers.RepeatedCompositeFieldContainer[LoggedRecord]
    path: _containers.RepeatedScalarFieldContainer[int]
    saved_position: int
    cold_objects: bytes
    keys: KeyRingPage
    def __init__(self, blocks: _Optional[bytes] = ..., saved_log_index: _Optional[int] = ..., records: _Optional[_Iterable[_Union[LoggedRecord, _Mapping]]] = ..., path: _Optional[_Iterable[int]] = ..., saved_position: _Optional[int] = ..., cold_objects: _Optional[bytes] = ..., keys: _Optional[_Union[KeyRingPage, _Mapping]] = ...) -> None: ...

class NoteBackupRequest(_message.Message):
    __slots__ = ("cluster_id", "group", "as_of", "format_level", "archive")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    FORMAT_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    group: int
    as_of: int
    format_level: int
    archive: str
    def __init__(self, cluster_id: _Optional[str] = ..., group: _Optional[int] = ..., as_of: _Optional[int] = ..., format_level: _Optional[int] = ..., archive: _Optional[str] = ...) -> None: ...

class NoteBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BusinessCalendar(_message.Message):
    __slots__ = ("time_zone", "ends", "weekend", "holidays")
    TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    WEEKEND_FIELD_NUMBER: _ClassVar[int]
    HOLIDAYS_FIELD_NUMBER: _ClassVar[int]
    time_zone: str
    ends: int
    weekend: _containers.RepeatedScalarFieldContainer[int]
    holidays: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, time_zone: _Optional[str] = ..., ends: _Optional[int] = ..., weekend: _Optional[_Iterable[int]] = ..., holidays: _Optional[_Iterable[str]] = ...) -> None: ...

class BusinessDay(_message.Message):
    __slots__ = ("date", "cut")
    DATE_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    date: str
    cut: int
    def __init__(self, date: _Optional[str] = ..., cut: _Optional[int] = ...) -> None: ...

class BusinessDays(_message.Message):
    __slots__ = ("calendar", "closed", "next", "unreachable", "supports_limit_exempt", "earlier_calendars")
    CALENDAR_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    SUPPORTS_LIMIT_EXEMPT_FIELD_NUMBER: _ClassVar[int]
    EARLIER_CALENDARS_FIELD_NUMBER: _ClassVar[int]
    calendar: BusinessCalendar
    closed: _containers.RepeatedCompositeFieldContainer[BusinessDay]
    next: BusinessDay
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    supports_limit_exempt: bool
    earlier_calendars: _containers.RepeatedCompositeFieldContainer[EarlierCalendar]
    def __init__(self, calendar: _Optional[_Union[BusinessCalendar, _Mapping]] = ..., closed: _Optional[_Iterable[_Union[BusinessDay, _Mapping]]] = ..., next: _Optional[_Union[BusinessDay, _Mapping]] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ..., supports_limit_exempt: _Optional[bool] = ..., earlier_calendars: _Optional[_Iterable[_Union[EarlierCalendar, _Mapping]]] = ...) -> None: ...

class EarlierCalendar(_message.Message):
    __slots__ = ("through", "calendar")
    THROUGH_FIELD_NUMBER: _ClassVar[int]
    CALENDAR_FIELD_NUMBER: _ClassVar[int]
    through: str
    calendar: BusinessCalendar
    def __init__(self, through: _Optional[str] = ..., calendar: _Optional[_Union[BusinessCalendar, _Mapping]] = ...) -> None: ...

class ReadDaysRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadDaysResponse(_message.Message):
    __slots__ = ("days",)
    DAYS_FIELD_NUMBER: _ClassVar[int]
    days: BusinessDays
    def __init__(self, days: _Optional[_Union[BusinessDays, _Mapping]] = ...) -> None: ...

class CloseDayRequest(_message.Message):
    __slots__ = ("date", "changed_by", "through")
    DATE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    THROUGH_FIELD_NUMBER: _ClassVar[int]
    date: str
    changed_by: str
    through: bool
    def __init__(self, date: _Optional[str] = ..., changed_by: _Optional[str] = ..., through: _Optional[bool] = ...) -> None: ...

class CloseDayResponse(_message.Message):
    __slots__ = ("days",)
    DAYS_FIELD_NUMBER: _ClassVar[int]
    days: BusinessDays
    def __init__(self, days: _Optional[_Union[BusinessDays, _Mapping]] = ...) -> None: ...

class BookSettings(_message.Message):
    __slots__ = ("chart", "chart_version", "locked_through", "unreachable", "locked_until")
    CHART_FIELD_NUMBER: _ClassVar[int]
    CHART_VERSION_FIELD_NUMBER: _ClassVar[int]
    LOCKED_THROUGH_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    LOCKED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    chart: _containers.RepeatedCompositeFieldContainer[_chart_pb2.ChartCode]
    chart_version: int
    locked_through: str
    unreachable: _containers.RepeatedCompositeFieldContainer[UnreachableGroup]
    locked_until: int
    def __init__(self, chart: _Optional[_Iterable[_Union[_chart_pb2.ChartCode, _Mapping]]] = ..., chart_version: _Optional[int] = ..., locked_through: _Optional[str] = ..., unreachable: _Optional[_Iterable[_Union[UnreachableGroup, _Mapping]]] = ..., locked_until: _Optional[int] = ...) -> None: ...

class ReadBookSettingsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadBookSettingsResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: BookSettings
    def __init__(self, settings: _Optional[_Union[BookSettings, _Mapping]] = ...) -> None: ...

class SetChartRequest(_message.Message):
    __slots__ = ("chart", "changed_by")
    CHART_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    chart: _containers.RepeatedCompositeFieldContainer[_chart_pb2.ChartCode]
    changed_by: str
    def __init__(self, chart: _Optional[_Iterable[_Union[_chart_pb2.ChartCode, _Mapping]]] = ..., changed_by: _Optional[str] = ...) -> None: ...

class SetChartResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: BookSettings
    def __init__(self, settings: _Optional[_Union[BookSettings, _Mapping]] = ...) -> None: ...

class LockPeriodRequest(_message.Message):
    __slots__ = ("date", "changed_by")
    DATE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    date: str
    changed_by: str
    def __init__(self, date: _Optional[str] = ..., changed_by: _Optional[str] = ...) -> None: ...

class LockPeriodResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: BookSettings
    def __init__(self, settings: _Optional[_Union[BookSettings, _Mapping]] = ...) -> None: ...

class UnlockPeriodRequest(_message.Message):
    __slots__ = ("date", "changed_by")
    DATE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    date: str
    changed_by: str
    def __init__(self, date: _Optional[str] = ..., changed_by: _Optional[str] = ...) -> None: ...

class UnlockPeriodResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: BookSettings
    def __init__(self, settings: _Optional[_Union[BookSettings, _Mapping]] = ...) -> None: ...

class ChangeCalendarRequest(_message.Message):
    __slots__ = ("calendar", "changed_by")
    CALENDAR_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    calendar: BusinessCalendar
    changed_by: str
    def __init__(self, calendar: _Optional[_Union[BusinessCalendar, _Mapping]] = ..., changed_by: _Optional[str] = ...) -> None: ...

class ChangeCalendarResponse(_message.Message):
    __slots__ = ("days",)
    DAYS_FIELD_NUMBER: _ClassVar[int]
    days: BusinessDays
    def __init__(self, days: _Optional[_Union[BusinessDays, _Mapping]] = ...) -> None: ...
