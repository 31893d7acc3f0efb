"""Reads and validates `cluster.yml`, which holds a cluster's addresses, limits, security and initial settings.

The docstrings of the section classes are the reference for every key of the file.

The initial settings (`cluster_id`, `hash_seed`, `ledgers` and `slots`) are written to each group's log when the group
first starts. After that only the log counts, because all replicas must apply records with the same settings. If the
file differs from the log, `settings_differences` reports the difference and the engine ignores the file's value.

An invalid file stops the process with exit code CONFIG_INVALID and a message that names the key.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import urlsplit

import msgspec
import yaml

from engine.core.bounds import (
    ACCOUNTS_MAX,
    BATCH_BYTES_MAX,
    GROUPS_MAX,
    LEDGERS_MAX,
    LOG_RECORD_BYTES_TARGET,
    OPEN_RESERVATIONS_MAX,
    OPEN_TRANSACTIONS_MAX,
    SHARED_RECORD_BYTES_MAX,
    SLOTS,
)
from engine.core.roles import APPROVAL_ROLES, Grant, Policy, Role, Roles
from engine.core.settings import NEWEST_HASH_VERSION, ChainRouting, Ledger, Settings, SlotRange, list_slot_owners
from engine.exit_codes import EngineStopped, ExitCode

# Checks for YAML that parses differently from how it reads. YAML silently keeps the last of two equal keys, and it
# reads 036 as thirty.

_NON_DECIMAL_INTEGER: Final = re.compile(r"[-+]?0[0-9_]+|.*:.*")
"""Matches integers that YAML does not read as decimal: octal (036) and base 60 (1:30)."""


YAML_DEPTH_MAX: Final = 32
"""Maximum nesting depth of lists and mappings. YAML parsers recurse, and crash the process at a few thousand levels."""
YAML_VALUES_MAX: Final = 1 << 21
"""Maximum number of values after aliases are expanded.

Each `<<` merge copies its alias, so forty lines can otherwise expand without a practical end.
"""


def find_yaml_pitfalls(data: bytes) -> Iterator[str]:
    """Yield a message for each duplicate key and each non-decimal integer in a YAML document.

    Raises ValueError if the data is not YAML, is nested too deeply or expands to too many values.
    """
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    try:
        _require_bounded_size(yaml.parse(data, loader))
        root = yaml.compose(data, loader)
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from error
    yield from _find_pitfalls_in_node(root, set())


def _require_bounded_size(events: Iterable[Any]) -> None:
    open_collections, sizes, value_count = list[tuple[str, int]](), dict[str, int](), 0
    for event in events:
        if isinstance(event, yaml.CollectionStartEvent):
            open_collections.append((event.anchor or "", value_count))
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, count_before = open_collections.pop()
            sizes[anchor] = value_count - count_before
        value_count += sizes.get(event.anchor or "", 1) if isinstance(event, yaml.AliasEvent) else 1
        line = event.start_mark.line + 1
        if len(open_collections) > YAML_DEPTH_MAX:
            raise ValueError(
                f"line {line}: lists and sections are nested more than {YAML_DEPTH_MAX} deep: check the indentation "
                "and brackets"
            )
        if value_count > YAML_VALUES_MAX:
            raise ValueError(
                f"line {line}: YAML aliases expand to more than {YAML_VALUES_MAX} values: use fewer aliases"
            )


def _find_pitfalls_in_node(node: Any, seen: set[int]) -> Iterator[str]:
    """Yield a message for each duplicate key or non-decimal integer in a YAML node and its children.

    Each node is visited once, even if it has several aliases.
    """
    if node is None or id(node) in seen:
        return
    seen.add(id(node))
    if isinstance(node, yaml.MappingNode):
        lines, values = dict[str, int](), dict[str, Any]()
        for key, value in node.value:
            name, line = str(key.value), key.start_mark.line + 1
            # A setup script may append `unique_ids: true` to a file in which `init` has written that line.
            if name in lines and not (name == "unique_ids" and value.value == values[name]):
                yield f"{name} is set twice, in lines {lines[name]} and {line}; keep one of them"
            lines[name], values[name] = line, value.value
            yield from _find_pitfalls_in_node(value, seen)
    elif isinstance(node, yaml.SequenceNode):
        for child in node.value:
            yield from _find_pitfalls_in_node(child, seen)
    elif node.tag.endswith(":int") and _NON_DECIMAL_INTEGER.fullmatch(node.value):
        line, parsed_value = node.start_mark.line + 1, yaml.safe_load(node.value)
        yield f"line {line}: YAML reads {node.value} as the number {parsed_value}; write it in plain digits"


CONFIG_BYTES_MAX: Final = 1 << 20
REPLICAS_MAX: Final = 9
LEADER_PRIORITY_MAX: Final = 1000
ELECTION_TIMEOUT_MS_MIN: Final = 150
ELECTION_TIMEOUT_MS_MAX: Final = 5000
ROUTERS_MAX: Final = 64
ROUTER_PROCESSES_MAX: Final = 64
LEDGER_CODE_CHARACTERS_MAX: Final = 32
HOT_WINDOW_S_MAX: Final = 3600
LEDGER_SCALE_MAX: Final = 38
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
CLUSTER_ID_PATTERN: Final = re.compile(r"[0-9a-f]{32}")
PORT_MAX: Final = 65535
_HOST: Final = re.compile(r"[\w.-]+|\[[0-9A-Fa-f:.]+(%[\w.-]+)?\]")
_SHELL_VARIABLE: Final = re.compile(r"\$[\w{(]")
SEGMENT_BYTES_MAX: Final = (1 << 32) - 1
"""Upper bound of `segment_bytes`.

A log offset consists of a segment number and a 32-bit position within the segment, so a larger segment would overlap
the next segment.
"""
STORE_MAP_BYTES_MAX: Final = 1 << 45
"""Default and upper bound of `store_map_bytes_max`.

The store and the read models each map this much, and a process has 2^47 bytes of address space.
"""
BYTES_MAX: Final = 1 << 62
COUNT_MAX: Final = (1 << 31) - 1
"""Upper bound of every limit that is a count or a number of milliseconds (about 24 days)."""
S3_SCHEME: Final = "s3://"
HOT_DAYS_MAX: Final = 36_500
_BUCKET_LOCATION: Final = re.compile(r"s3://[a-z0-9][a-z0-9.-]+(/[\w=-][\w.=-]*)*/?", re.ASCII)
_ENDPOINT: Final = re.compile(rf"https?://({_HOST.pattern})(:[0-9]{{1,5}})?/?", re.ASCII)
LOOPBACK: Final = "127.0.0.1"
DESPITE_ROLES: Final = "despite-roles"
"""The value of `insecure` with which a copy of a cluster that enforces roles serves without TLS."""
OPERATOR: Final = "operator"
"""Name of the client certificate that commands use by default, and that has all roles in a new cluster."""


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of the sections of cluster.yml.

    Unknown keys are rejected, because a misspelled limit would otherwise be ignored silently.
    """


def _bind_to_loopback(section: ReplicaConfig | RouterConfig) -> None:
    if isinstance(section.metrics, int):
        msgspec.structs.force_setattr(section, "metrics", f"{LOOPBACK}:{section.metrics}")


class ReplicaConfig(_Section, frozen=True, omit_defaults=True):
    """One entry of a group's `replicas` list: the name, addresses and data folder of a replica."""

    id: str
    """The replica's name, unique within its group: up to 63 letters, digits, `-`, `_` or `.`.

    Never change it. A replica that lost its disk keeps its name (see `posting-engine replace`).
    """
    peer: str
    """The host:port on which the other replicas of the group reach this replica for replication."""
    grpc: str
    """The host:port on which the replica serves the gRPC API."""
    folder: str
    """The replica's data folder. A relative path starts at the folder that contains cluster.yml."""
    link: str | None = None
    """Optional host:port of the binary transport, on which routers and recovery workers send posts, transaction steps
    and reads.

    Set it to save CPU time per request. Without it they use the `grpc` address.
    """
    callers: str | None = None
    """Optional host:port on which Python clients send small posts and reads directly to this replica while it leads.

    Set it to save the hop through a router.
    """
    metrics: str | int | None = None
    """Optional host:port on which the replica serves Prometheus metrics.

    A bare port number listens on 127.0.0.1. Without this key the replica serves no metrics.
    """
    leader_priority: int = 0
    """How strongly the group prefers this replica as its leader, from 0 to 1000.

    A leader hands over to a voter with a higher priority after that voter has been healthy and current for 30 seconds.
    Raise it for the replicas that are nearest to your callers.
    """

    def __post_init__(self) -> None:
        """Expand a bare `metrics` port to a loopback address."""
        _bind_to_loopback(self)


class GroupConfig(_Section, frozen=True, omit_defaults=True):
    """One entry of the `groups` list: a group of replicas that stores one shard of the accounts."""

    group: int
    """The group's number. Groups are numbered 0, 1, 2 and so on without gaps. Never renumber a group."""
    replicas: tuple[ReplicaConfig, ...]
    """The group's 1 to 9 replicas. A write needs a majority, so use three replicas to survive one failure, or five to
    survive two."""
    slots: tuple[tuple[int, int], ...] = ()
    """The placement slots (0 to 4095) that the group owns, as inclusive `[first, last]` ranges.

    If no group lists slots, all groups get equal shares. Set it only to give groups unequal shares. This is an initial
    setting.
    """
    splits: int | None = None
    """The number of the source group from which this group takes its slots.

    Set it only on a group that is added to a running cluster, and omit `slots` there.
    """
    share: str | float | None = None
    """The share of the source group's slots that this group takes, such as `1/3` or `0.25`. The default is half.

    It needs `splits`. A change has no effect after the group has taken over its accounts.
    """


class RouterConfig(_Section, frozen=True, omit_defaults=True):
    """One entry of the `routers` list: the addresses of a router, and its number of processes."""

    grpc: str
    """The host:port on which the router serves the gRPC API. Clients connect to this address."""
    link: str | None = None
    """Optional host:port of the binary transport, on which Python clients post with less CPU time on both sides.

    Clients learn the port from the router and combine it with the host that they used for `grpc`. They fall back to
    `grpc` if this key is missing or the port is unreachable.
    """
    metrics: str | int | None = None
    """Optional host:port on which the router serves Prometheus metrics.

    A bare port number listens on 127.0.0.1. Without this key the router serves no metrics.
    """
    tokens: str | None = None
    """Optional host:port for callers that authenticate with a token instead of a client certificate (see
    `router.tokens`).

    It requires `token_issuer` in the `security` section.
    """
    processes: int = 1
    """The number of worker processes that serve the router's ports, at most 64.

    One process uses about one core. Raise it if the router's CPU is busy and its machine has idle cores.
    """

    def __post_init__(self) -> None:
        """Expand a bare `metrics` port to a loopback address."""
        _bind_to_loopback(self)


class LimitsConfig(_Section, frozen=True, omit_defaults=True):
    """The `limits` section: resource limits and timeouts of each process.

    Processes may use different values, because no limit affects how a log record is applied.
    """

    admission_queue_bytes_max: int = 64 << 20
    """Maximum bytes of transfers, live and bulk together, that wait in a leader's queue to be logged.

    Further posts get RESOURCE_EXHAUSTED. Raise it to absorb larger bursts, at the cost of memory.
    """
    step_queue_bytes_max: int = 32 << 20
    """Maximum bytes of cross-group transaction steps that wait in a leader's queue to be logged.

    Steps are logged before transfers. Raise it if bursts of cross-group transfers are rejected as overloaded.
    """
    queue_age_ms_max: int = 2000
    """A queue rejects new requests while its oldest entry has waited longer than this many milliseconds.

    Lower it to shed load sooner, or raise it to ride out longer disk stalls.
    """
    live_batch_transfers_max: int = 256
    """A batch with at most this many transfers counts as live traffic, which is logged before bulk traffic.

    Raise it if latency-sensitive callers send larger batches.
    """
    log_record_bytes_target: int = LOG_RECORD_BYTES_TARGET
    """Target size in bytes of a log record, into which the leader packs the transfers of many callers. Raise it for
    bulk throughput, or lower it so that small posts wait less behind bulk traffic."""
    log_records_in_flight_max: int = 16
    """Maximum number of log records that a leader has proposed and not yet answered.

    Raise it if slow disks or distant replicas limit throughput.
    """
    apply_group_records_max: int = 4096
    """Maximum number of log records that a replica applies, answers and saves together.

    A lower value shortens each round of the apply thread, at the cost of throughput.
    """
    stream_batches_in_flight_max: int = 64
    """Maximum number of unanswered batches on one StreamTransfers call.

    At the limit the server stops reading from the stream. Raise it if a single stream cannot keep the cluster busy.
    """
    calls_max: int = 4096
    """Maximum number of calls that one process serves concurrently.

    Further calls get RESOURCE_EXHAUSTED. Above 256 calls, so does a call that the load would make miss its deadline.
    A replica counts the calls that copy its journal or its keys separately.
    """
    caller_calls_max: int = 400
    """Maximum number of concurrent calls per caller in one process of a secure cluster.

    Keep it well below `calls_max`, so that one caller cannot crowd out the others.
    """
    caller_queue_bytes_max: int = 32 << 20
    """Maximum bytes of unanswered requests per caller in one process of a secure cluster.

    Raise it for callers that send many large batches concurrently.
    """
    caller_transfers_per_s_max: int = 10_000_000
    """Maximum transfers per second per caller through one router or replica of a secure cluster.

    The worker processes of a router share this rate. A read counts as one transfer. Lower it to rate-limit callers.
    """
    read_deadline_ms_default: int = 5000
    """Deadline in milliseconds for reads whose caller set none. Raise it if such callers run long reads."""
    post_deadline_ms_default: int = 30_000
    """Deadline in milliseconds for posts whose caller set none.

    Lower it if such callers should get an error sooner during an outage.
    """
    tick_ms: int = 100
    """Interval in milliseconds at which a leader checks for expired reservations.

    Lower it if an idle group must release expired funds sooner.
    """
    election_timeout_ms: int = ELECTION_TIMEOUT_MS_MIN
    """Shortest time in milliseconds, from 150 to 5000, for which a follower waits for its leader before an election.

    The actual wait is random, up to twice this value. A leader steps down after four times this value without a
    majority. Raise it if distant replicas or lost packets cause elections, at the cost of a slower failover.
    """
    courier_grace_ms: int = 2000
    """Milliseconds for which a cross-group transaction may stay open before a leader's recovery worker takes it over.

    Lower it to free funds sooner after a router crashes. Keep it above the time that a busy router needs, because a
    transaction that both of them drive costs twice the work.
    """
    drain_ms_max: int = 10_000
    """Maximum milliseconds that a process waits after SIGTERM for admitted requests to finish.

    Keep it below the time after which your service manager kills the process.
    """
    segment_bytes: int = 8 << 20
    """Size in bytes of one segment file of the replicated log. A segment has at least 2.3 MiB, to hold any record."""
    log_retained_bytes_min: int = 64 << 20
    """Bytes of log that a replica keeps although the store has already synced their contents.

    Raise it so that a replica can catch up from the log after a longer restart.
    """
    log_retained_bytes_max: int = 1 << 30
    """Maximum bytes of log that are kept for a lagging replica.

    A replica that is further behind gets a snapshot instead. Raise it if snapshots are expensive and disk space is
    plentiful.
    """
    store_map_bytes_max: int = STORE_MAP_BYTES_MAX
    """Maximum size in bytes of the store, and of the read models.

    The default is the highest value, which means no limit: a replica reserves address space for several times its disk,
    and the store grows with the disk. Set a lower value only to cap the store.
    """
    store_resident_bytes_max: int = 256 << 20
    """Maximum bytes of the store's file that stay resident in the process after a save.

    The parts of the id index that lookups use do not count. The rest is left to the operating system's page cache.
    Lower it to reduce the resident memory of a node.
    """
    disk_free_bytes_min: int = 256 << 20
    """A replica refuses writes while its disk has fewer free bytes than this.

    Reads continue. Raise it to leave more room for recovery, or if other programs share the disk.
    """
    reread_bytes_per_s: int = 1 << 20
    """Bytes per second at which a replica rereads its old journal and log to detect disk damage early.

    Raise it to check a large journal sooner, or lower it to spare a slow disk.
    """
    accounts_max: int | None = None
    """Maximum number of accounts whose home is one group, up to 2^27. Further accounts get GROUP_FULL.

    By default, a replica derives it from the memory that its process may use. Set it if replicas share a machine.
    """
    open_reservations_max: int | None = None
    """Maximum number of open reservations in one group, up to 2^24. Further reservations get GROUP_FULL.

    By default, a replica derives it from the memory that its process may use.
    """
    open_transactions_max: int | None = None
    """Maximum number of cross-group transactions that await a decision in one group, up to 2^24.

    Further transactions get GROUP_FULL. By default, a replica derives it from the memory that its process may use.
    """


class HotAccountsPolicy(Enum):
    """The values of `hot_accounts.policy`: how to handle accounts that cause much of a group's load."""

    OFF = "off"
    """Do not measure the load per account."""
    ADVISE = "advise"
    """Measure the load per account, and recommend accounts to split in `posting-engine hot`."""
    AUTOMATIC = "automatic"
    """Measure the load per account, and split hot accounts automatically."""


class HotAccountsConfig(_Section, frozen=True):
    """The `hot_accounts` section: when an account counts as hot, and whether to split it.

    These keys do not affect how a log record is applied.
    """

    policy: HotAccountsPolicy | bool = HotAccountsPolicy.ADVISE
    """How to handle hot accounts: `off`, `advise` or `automatic`.

    A split is permanent, so review the advice before you choose `automatic`. An unquoted `off` works, although YAML
    parses it as false.
    """
    window_s: int = 10
    """Length in seconds of one measurement window, at most 3600. Raise it to average out short bursts."""
    share_percent_min: int = 10
    """Minimum percentage of its group's transfers in which an account must take part to count as hot.

    Lower it to find more candidates for splitting. With 0, only the rate counts.
    """
    transfers_per_s_min: int = 1000
    """Minimum transfers per second in which an account must take part to count as hot.

    Lower it if your cluster saturates at a lower rate.
    """
    crossing_per_s_min: int = 1
    """Minimum cross-group transfers per second from which an account that mostly receives money counts as hot.

    This finds merchants, whatever their share. An account without a balance limit may mostly send money instead. With
    0, only the two thresholds above apply.
    """
    windows_min: int = 3
    """Number of consecutive windows for which an account must be hot before a split is recommended.

    Raise it to ignore short peaks.
    """
    accounts_max: int = 10_000
    """Maximum number of accounts per group that are recommended for splitting, hottest first.

    With `automatic`, it also limits the number of split accounts in the whole cluster.
    """

    def __post_init__(self) -> None:
        """Convert YAML's false, which is how an unquoted `off` parses, to OFF."""
        if self.policy is True:
            raise ValueError("policy must be off, advise or automatic")
        if self.policy is False:
            msgspec.structs.force_setattr(self, "policy", HotAccountsPolicy.OFF)


class PlainTextMode(Enum):
    """The values of `security.plain`: the stages in which a running cluster moves from plain text to TLS."""

    REFUSED = "refused"
    """Every port accepts only TLS. This is the default and the final stage."""
    ACCEPTED = "accepted"
    """Every port accepts both TLS and plain text, and this process connects with TLS. All other processes must already
    accept TLS.
    """
    PREFERRED = "preferred"
    """Every port accepts both TLS and plain text, and this process connects in plain text, because some other processes
    may not accept TLS yet.
    """


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address, which other machines cannot reach."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_protected_url(url: str) -> bool:
    """Return whether a URL uses HTTPS, or plain HTTP within this machine. Raises ValueError if it is malformed."""
    parts = urlsplit(url)
    if not parts.hostname:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))


class SecurityConfig(_Section, frozen=True):
    """The `security` section, which turns on mutual TLS for every port. Without this section no port uses TLS."""

    folder: str = "certificates"
    """The folder in which each process finds its certificate, its key and the certificate authority's certificate (see
    `posting-engine certs`).

    A relative path starts at the folder that contains cluster.yml.
    """
    plain: PlainTextMode = PlainTextMode.REFUSED
    """Whether ports also accept plain text: `refused`, `accepted` or `preferred`.

    Change it only to turn on TLS without downtime: restart the processes one by one with `preferred`, then with
    `accepted`, then with `refused`. Roles can be enforced only with `refused`.
    """
    revoked: str | None = None
    """Path of the certificate revocation list (CRL).

    The default is `revoked.pem` in `folder`, if that file exists. Set it if your certificate authority publishes the
    list elsewhere.
    """
    token_issuer: str | None = None
    """The exact `iss` claim that every token must have.

    A router with a `tokens` port does not start without it. Identity providers sign the tokens of all their tenants
    with the same keys, so a valid signature alone does not show that a token comes from your tenant.
    """
    token_audience: str | None = None
    """The value that every token must have in its `aud` claim. The default is the `cluster_id`.

    Set it if your identity provider chooses the audience. Give each cluster its own audience.
    """
    token_discovery_url: str | None = None
    """The HTTPS address of the identity provider's discovery document, which ends in
    `/.well-known/openid-configuration`.

    Routers and the console then fetch the provider's keys, follow their rotation, and ignore `token-keys.json`.
    """

    def __post_init__(self) -> None:
        """Refuse an unprotected URL, and an empty issuer or audience, which is usually an unfilled template."""
        if self.token_discovery_url is not None and not is_protected_url(self.token_discovery_url):
            raise ValueError("token_discovery_url must use HTTPS, or the network could replace the keys")
        if self.token_issuer is not None and not self.token_issuer.strip():
            raise ValueError("token_issuer must not be empty: name the issuer of the tokens, or remove the key")
        if self.token_audience is not None and not self.token_audience.strip():
            raise ValueError("token_audience must not be empty: name the audience of the tokens, or remove the key")


class ColdHistoryConfig(_Section, frozen=True):
    """The `cold_history` section, which moves old history from the replicas to a folder or an S3-compatible bucket."""

    location: str
    """`s3://BUCKET/PREFIX`, or an existing folder that all replicas share.

    A relative path starts at the folder that contains cluster.yml. A bucket's credentials come from the environment
    variables `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`.
    """
    endpoint: str | None = None
    """The URL of the S3-compatible server, such as `https://storage.example.com:9000`. A bucket requires it."""
    region: str = "us-east-1"
    """The bucket's region."""
    hot_days: float = 35
    """History moves after this many days. Keep the days hot that your reports, retries and refunds usually need."""
    hot_rows_max: int | None = None
    """History also moves, at any age, while a group has more hot journal rows than this. Set it to bound the disk."""
    move_rows_min: int = 250_000
    """Nothing moves until this many journal rows of a group are due, so that objects are few and large."""
    cache_bytes_max: int = 64 << 20
    """Maximum bytes of compressed cold history that a replica caches in memory."""
    read_timeout_ms: int = 3000
    """Milliseconds after which a read from cold storage fails with a retryable error."""


class ClusterConfig(_Section, frozen=True):
    """The top level of cluster.yml."""

    cluster_id: str
    """The cluster's unique id: 32 lower-case hexadecimal digits.

    Processes reject data folders and peers that have another id. This is an initial setting, so never change it.
    """
    hash_seed: int
    """A number from 0 to 2^64-1 that seeds account placement and every hash table of ids.

    Choose it at random, so that callers cannot craft colliding ids. This is an initial setting, so never change it.
    Commands that create a cluster choose a random seed. In tests and benchmarks, set the environment variable
    `POSTING_ENGINE_HASH_SEED` to a number instead, so that every run places the same accounts in the same groups.
    """
    ledgers: tuple[Ledger, ...]
    """The currencies and assets, each with a number (`ledger`), a `code` and its decimal places (`scale`).

    This is an initial setting. Use `posting-engine ledgers add` to add a ledger to a running cluster.
    """
    groups: tuple[GroupConfig, ...]
    """The groups over which the accounts are sharded. Add a group when one leader can no longer carry its load."""
    routers: tuple[RouterConfig, ...] = ()
    """The routers, at most 64, which serve the API for the whole cluster. They store nothing, so add or remove them as
    load and availability require."""
    limits: LimitsConfig = LimitsConfig()
    """Resource limits and timeouts of each process. Every key has a default."""
    hot_accounts: HotAccountsConfig = HotAccountsConfig()
    """When an account counts as hot, and whether it is split automatically. Every key has a default."""
    unique_ids: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether two different transfers under one id are kept from both posting, even if they have no group in common.

    Without the key, a new cluster has the setting, and an existing cluster keeps its logged value. With several groups,
    a transfer whose id the client did not generate costs one more round trip, and depends on one more group. It cannot
    be turned off, because groups log it.
    """
    begun: bool = False
    """Whether the cluster has been bootstrapped, so that a group's only replica must not start on an empty folder.

    Such a replica records this itself, in a `.begun` file next to cluster.yml. If that folder is writable but can be
    lost with the data volume, set the key after all groups have served. It does not cover groups that `groups add`
    created.
    """
    standby: str | None = None
    """The archive of a primary cluster: a folder, or `s3://BUCKET/PREFIX?endpoint=URL&region=NAME`.

    If it is set, this cluster is a read-only standby that replays the archive, until `posting-engine promote` removes
    the key. A relative path starts at the folder that contains cluster.yml.
    """
    security: SecurityConfig | msgspec.UnsetType = msgspec.UNSET
    """Turns on mutual TLS. Write `security: {}` for the defaults.

    A bare `security:` is rejected, because YAML reads it as null, which would leave the cluster unsecured.
    """
    insecure: bool | Literal["despite-roles"] | msgspec.UnsetType = msgspec.UNSET
    """Set it to `true` to serve addresses other than loopback without `security`. Anyone who reaches a port can then
    read and post everything.

    A cluster that enforces roles still refuses to start without TLS. For an isolated copy of such a cluster,
    `restore --plain` writes the value `despite-roles`.
    """
    cold_history: ColdHistoryConfig | msgspec.UnsetType = msgspec.UNSET
    """Moves old history to cheaper storage. After history has moved, the replicas do not start without this section."""
    tls: object = None
    """Not a valid key: use `security`.

    It is declared so that an operator who writes it gets an error that explains how to turn on TLS.
    """


DEFAULT_SHARE: Final = Fraction(1, 2)
_SHARE_PATTERN: Final = re.compile(r"[0-9]{1,20}/[1-9][0-9]{0,20}|0?\.[0-9]{1,20}")


def count_share(slot_count: int, share: Fraction) -> int:
    """Return how many of a source group's slots make up `share`. Each group gets at least one, if there are two."""
    return min(max(1, int(slot_count * share)), max(0, slot_count - 1))


def parse_share(value: str | float | None) -> Fraction:
    """Parse the share of its source's slots that a new group takes. Raises ValueError unless it is between 0 and 1."""
    if value is None:
        return DEFAULT_SHARE
    if not _SHARE_PATTERN.fullmatch(text := str(value)) or not 0 < Fraction(text) < 1:
        raise ValueError(f"share must be a fraction above 0 and below 1, such as 1/3 or 0.25; got {text[:40]!r}")
    return Fraction(text)


def _find_share_problems(group: GroupConfig) -> Iterator[str]:
    if group.share is not None and group.splits is None:
        yield f"group {group.group}: share needs `splits`; use `slots` to give the initial groups unequal shares"
    try:
        parse_share(group.share)
    except ValueError as error:
        yield f"group {group.group}: {error}"


def load_config(path: Path) -> ClusterConfig:
    """Read and validate a cluster.yml, and make its relative folders absolute.

    Raises `EngineStopped` (CONFIG_INVALID).
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise _config_error(f"{path} cannot be read ({error.strerror}); check the path of cluster.yml") from error
    if len(data) > CONFIG_BYTES_MAX:
        raise _config_error(
            f"{path} has {len(data)} bytes, more than {CONFIG_BYTES_MAX}: check the path of cluster.yml"
        )
    return parse_config(data, folder=resolve_config_folder(path), name=str(path))


def resolve_config_folder(path: Path) -> Path:
    """Return the base folder for the relative paths in a cluster.yml. It is the file's folder, after following
    symlinks.

    A file that Kubernetes mounts is the exception: the symlink's own folder is used. The symlink points into a hidden
    subfolder whose name changes with each edit, and no volume is mounted there.
    """
    link_folder, target_folder = path.parent.resolve(), path.resolve().parent
    return link_folder if target_folder.parent == link_folder and target_folder.name.startswith("..") else target_folder


def parse_config(data: bytes, *, folder: Path, name: str = "cluster.yml") -> ClusterConfig:
    """Parse and validate the bytes of a cluster.yml, resolving relative paths against `folder`.

    Raises `EngineStopped`.
    """
    if b"unfinished_import: true" in data.splitlines():
        raise _config_error(f"{name} belongs to an unfinished import: repeat the command that started it")
    try:
        pitfall = next(find_yaml_pitfalls(data), None)
        if pitfall is not None:
            raise _config_error(f"{name}: {pitfall}")
        config = msgspec.yaml.decode(data, type=ClusterConfig)
    except (msgspec.MsgspecError, ValueError) as error:
        remedy = "put it in quotes" if "Expected `str`" in str(error) else "correct that key"
        raise _config_error(f"{name}: {_format_decoder_error(error)}; {remedy}") from error
    problem = next(_find_config_problems(config), None)
    if problem is not None:
        raise _config_error(f"{name}: {problem}")
    return _with_absolute_folders(config, folder)


def initial_settings(config: ClusterConfig) -> Settings:
    """Return the initial cluster settings from cluster.yml, which each group writes to its first (genesis) log
    record.
    """
    return Settings(
        cluster_id=config.cluster_id,
        hash_seed=config.hash_seed,
        ledgers=config.ledgers,
        slots=slot_ranges(config.groups),
        placement_hash=NEWEST_HASH_VERSION,
        roles=_build_initial_roles(config.cluster_id, is_enforced=requires_tls(config)),
        unique_ids=config.unique_ids is not False,
        chain_routing=ChainRouting.ON,
    )


def requires_tls(config: ClusterConfig) -> bool:
    """Return whether every port authenticates every caller."""
    return isinstance(config.security, SecurityConfig) and config.security.plain is PlainTextMode.REFUSED


def get_effective_roles(config: ClusterConfig, settings: Settings) -> Roles:
    """Return the roles by which a replica must check its callers.

    These are the logged roles, except in a cluster that began without TLS, has it now, and has never changed its roles.
    That cluster enforces roles like a new secure cluster. A cluster whose log began without any grant keeps its
    policy, because its callers may have no roles.
    """
    if not settings.roles.version and settings.roles.grants and requires_tls(config):
        return _build_initial_roles(settings.cluster_id, is_enforced=True)
    return settings.roles


@lru_cache  # `AccessControl` indexes the grants again whenever it gets another object.
def _build_initial_roles(cluster_id: str, *, is_enforced: bool) -> Roles:
    operator = f"spiffe://{cluster_id}/client/{OPERATOR}"
    if not is_enforced:
        return Roles(grants=(Grant(operator, Role.ADMIN),))
    # `accounts` allows more than `manage`, and the roles of approvals must be granted deliberately.
    grants = (Grant(operator, role) for role in Role if role not in (Role.MANAGE, *APPROVAL_ROLES))
    return Roles(1, Policy.ENFORCED, tuple(sorted(grants)))


def slot_ranges(groups: tuple[GroupConfig, ...]) -> tuple[SlotRange, ...]:
    """Return each group's ranges of account placement slots.

    If no group lists its slots in cluster.yml, the slots are divided equally in group order.
    """
    if any(group.slots for group in groups):
        return tuple(
            SlotRange(group.group, first_slot, last_slot) for group in groups for first_slot, last_slot in group.slots
        )
    numbers = sorted(group.group for group in groups if group.splits is None)
    bounds = [SLOTS * share // len(numbers) for share in range(len(numbers) + 1)]
    return tuple(SlotRange(group_number, bounds[i], bounds[i + 1] - 1) for i, group_number in enumerate(numbers))


def group_config(config: ClusterConfig, group: int) -> GroupConfig:
    """Return the cluster.yml section of one group. Raises `EngineStopped(CONFIG_INVALID)` if there is none."""
    for section in config.groups:
        if section.group == group:
            return section
    group_numbers = ", ".join(str(section.group) for section in config.groups)
    raise _config_error(f"cluster.yml has no group {group}; its groups are {group_numbers}")


def replica_config(config: ClusterConfig, group: int, replica: str) -> ReplicaConfig:
    """Return the cluster.yml section of one replica. Raises `EngineStopped(CONFIG_INVALID)` if there is none."""
    replicas = group_config(config, group).replicas
    for section in replicas:
        if section.id == replica:
            return section
    replica_ids = ", ".join(section.id for section in replicas)
    raise _config_error(f"cluster.yml has no replica {replica} in group {group}; its replicas are {replica_ids}")


def metrics_address(section: ReplicaConfig | RouterConfig) -> str | None:
    """Return the host:port on which a process serves metrics, or None if it serves none."""
    return None if section.metrics is None else str(section.metrics)


def is_wildcard_host(host: str) -> bool:
    """Return whether `host` means all interfaces, as 0.0.0.0 does. A process can listen there, but not be reached."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False


def resolve_wildcard(address: str | int | None, section: ReplicaConfig | RouterConfig) -> str:
    """Return where others reach one of a process's ports, or "" if `address` is None.

    A wildcard host is replaced with the host of the process's `grpc` address, which may be a wildcard too.
    """
    if address is None:
        return ""
    host, port = split_address(str(address))
    return f"{section.grpc.rpartition(':')[0]}:{port}" if is_wildcard_host(host) else str(address)


def list_hosts(groups: Iterable[GroupConfig]) -> set[str]:
    """Return the hosts on which the replicas of some groups run, as their `peer` addresses name them."""
    return {split_address(replica.peer)[0] for group in groups for replica in group.replicas}


def split_address(address: str) -> tuple[str, int]:
    """Split host:port (an IPv6 host in brackets); raises ValueError with the reason."""
    host, _, port = address.rpartition(":")
    if "://" in address:
        raise ValueError(f"{address!r} is not host:port; leave out the scheme")
    if ":" in host and not host.startswith("["):
        raise ValueError(f"{address!r} is not host:port; put an IPv6 host in brackets, as in [::1]:7000")
    if not _HOST.fullmatch(host) or not (port.isascii() and port.isdecimal() and 0 < int(port) <= PORT_MAX):
        raise ValueError(f"{address!r} is not host:port, such as 127.0.0.1:7000")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _config_error(message: str) -> EngineStopped:
    return EngineStopped(ExitCode.CONFIG_INVALID, message)


def _format_decoder_error(error: Exception) -> str:
    """Reduce a decoder's error to one line without a final period, so that advice can be appended."""
    return " ".join(str(error).split()).rstrip(".")


def _find_config_problems(config: ClusterConfig) -> Iterator[str]:
    """Yield a message for each validation error that type checking alone cannot detect."""
    if not CLUSTER_ID_PATTERN.fullmatch(config.cluster_id):
        yield "cluster_id must be 32 lower-case hexadecimal digits: choose random ones, as `openssl rand -hex 16` does"
    if not 0 <= config.hash_seed < 1 << 64:
        yield "hash_seed must be a number from 0 to 2^64-1"
    if config.tls is not None:
        yield (
            "`tls` is not a valid section: write `security: {}` instead, and create certificates with "
            "`posting-engine certs`"
        )
    if config.insecure and requires_tls(config):
        yield "`insecure` contradicts `security`, which requires TLS on every port: remove `insecure`"
    yield from _ledger_problems(config.ledgers)
    yield from _group_problems(config.groups)
    yield from _address_problems(config)
    for router in config.routers:
        if not 1 <= router.processes <= ROUTER_PROCESSES_MAX:
            yield f"routers: processes must be from 1 to {ROUTER_PROCESSES_MAX}, not {router.processes}"
    yield from _limit_problems(config.limits)
    yield from _hot_accounts_problems(config.hot_accounts)
    if isinstance(config.cold_history, ColdHistoryConfig):
        yield from (f"cold_history: {problem}" for problem in list_cold_history_problems(config.cold_history))


def _ledger_problems(ledgers: tuple[Ledger, ...]) -> Iterator[str]:
    if not 1 <= len(ledgers) <= LEDGERS_MAX:
        yield f"ledgers must list 1 to {LEDGERS_MAX} ledgers"
    for ledger in ledgers:
        if not 1 <= ledger.ledger < 1 << 32:
            yield f"ledgers: ledger must be a number from 1 to 2^32-1, not {ledger.ledger}"
        if not 0 <= ledger.scale <= LEDGER_SCALE_MAX:
            yield f"ledgers: scale of ledger {ledger.ledger} must be from 0 to {LEDGER_SCALE_MAX}"
        if not 1 <= len(ledger.code) <= LEDGER_CODE_CHARACTERS_MAX:
            yield f"ledgers: code of ledger {ledger.ledger} must have 1 to {LEDGER_CODE_CHARACTERS_MAX} characters"
    yield from _find_duplicates("ledgers: ledger", (ledger.ledger for ledger in ledgers))
    yield from _find_duplicates("ledgers: code", (ledger.code for ledger in ledgers))


def _group_problems(groups: tuple[GroupConfig, ...]) -> Iterator[str]:
    if sorted(group.group for group in groups) != list(range(len(groups))) or not groups or len(groups) > GROUPS_MAX:
        yield f"groups must be numbered 0, 1, 2 and so on, at most {GROUPS_MAX}"
        return
    for group in groups:
        if not 1 <= len(group.replicas) <= REPLICAS_MAX:
            yield f"group {group.group}: replicas must list 1 to {REPLICAS_MAX} replicas"
        for replica in group.replicas:
            if not NAME_PATTERN.fullmatch(replica.id):
                yield f"group {group.group}: replica id {replica.id!r} must be letters, digits, '-', '_' or '.'"
            if not 0 <= replica.leader_priority <= LEADER_PRIORITY_MAX:
                yield (
                    f"group {group.group}: leader_priority of replica {replica.id} must be from 0 to "
                    f"{LEADER_PRIORITY_MAX}; got {replica.leader_priority}"
                )
        yield from _find_duplicates(f"group {group.group}: replica id", (replica.id for replica in group.replicas))
        yield from _find_share_problems(group)
        if group.splits is not None and (not 0 <= group.splits < group.group or group.slots):
            yield (
                f"group {group.group}: splits must name a group with a lower number, and cannot be combined with slots"
            )
    try:
        list_slot_owners(Settings(cluster_id="", hash_seed=0, ledgers=(), slots=slot_ranges(groups)))
    except ValueError as error:
        yield f"slots: {error}"


def list_listening_addresses(config: ClusterConfig) -> list[str]:
    """Return every address on which a router or replica listens, including duplicates."""
    router_addresses = ((router.grpc, router.link, metrics_address(router), router.tokens) for router in config.routers)
    addresses = [
        address for process_addresses in router_addresses for address in process_addresses if address is not None
    ]
    for group in config.groups:
        for replica in group.replicas:
            process_addresses = (replica.peer, replica.grpc, replica.link, replica.callers, metrics_address(replica))
            addresses += [address for address in process_addresses if address is not None]
    return addresses


def _address_problems(config: ClusterConfig) -> Iterator[str]:
    if len(config.routers) > ROUTERS_MAX:
        yield f"routers must list at most {ROUTERS_MAX} routers"
    addresses = list_listening_addresses(config)
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:
            yield f"address {error}"
    yield from _find_duplicates("address", addresses)
    if not isinstance(config.security, SecurityConfig) and any(router.tokens for router in config.routers):
        yield (
            "routers: `tokens` requires a secure cluster: write `security: {}`, because a token sent in plain text "
            "can be stolen"
        )
    folders = [replica.folder for group in config.groups for replica in group.replicas]
    if isinstance(config.security, SecurityConfig):
        folders += [config.security.folder, *([config.security.revoked] if config.security.revoked else [])]
    for folder in folders:
        if _needs_shell_expansion(folder):
            yield (
                f"folder {folder}: ~ and $ are not expanded; write the full path (or ./~ for a folder with that name)"
            )
    yield from _find_duplicates(
        "data folder", (replica.folder for group in config.groups for replica in group.replicas)
    )


def _needs_shell_expansion(folder: str) -> bool:
    """Return whether a folder path contains `~` or a `$` variable that a shell would expand.

    A path component that follows `./` is taken literally.
    """
    segments = folder.split("/")
    expandable_parts = (
        segment for previous_part, segment in zip(["", *segments], segments, strict=False) if previous_part != "."
    )
    return folder.startswith("~") or any(_SHELL_VARIABLE.search(segment) for segment in expandable_parts)


def _limit_problems(limits: LimitsConfig) -> Iterator[str]:
    for key in limits.__struct_fields__:
        if getattr(limits, key) is None:
            continue
        if getattr(limits, key) < 1:
            yield f"limits: {key} must be at least 1"
        if getattr(limits, key) > (
            upper_bound := _LIMIT_UPPER_BOUNDS.get(key, BYTES_MAX if "_bytes" in key else COUNT_MAX)
        ):
            yield f"limits: {key} must be at most {upper_bound}"
    for key in ("admission_queue_bytes_max", "step_queue_bytes_max", "segment_bytes", "store_map_bytes_max"):
        if getattr(limits, key) < SHARED_RECORD_BYTES_MAX:
            yield f"limits: {key} must be at least {SHARED_RECORD_BYTES_MAX}, the size of a full log record"
    if limits.election_timeout_ms < ELECTION_TIMEOUT_MS_MIN:
        yield f"limits: election_timeout_ms must be at least {ELECTION_TIMEOUT_MS_MIN}"
    if limits.log_retained_bytes_max < limits.log_retained_bytes_min:
        yield "limits: log_retained_bytes_max must be at least log_retained_bytes_min"


_LIMIT_UPPER_BOUNDS: Final = {
    "accounts_max": ACCOUNTS_MAX,
    "election_timeout_ms": ELECTION_TIMEOUT_MS_MAX,
    "log_record_bytes_target": BATCH_BYTES_MAX,
    "open_reservations_max": OPEN_RESERVATIONS_MAX,
    "open_transactions_max": OPEN_TRANSACTIONS_MAX,
    "segment_bytes": SEGMENT_BYTES_MAX,
    "store_map_bytes_max": STORE_MAP_BYTES_MAX,
}


def _hot_accounts_problems(hot: HotAccountsConfig) -> Iterator[str]:
    for key in ("window_s", "transfers_per_s_min", "windows_min", "accounts_max"):
        if not 1 <= getattr(hot, key) <= COUNT_MAX:
            yield f"hot_accounts: {key} must be at least 1, and at most {COUNT_MAX}"
    if not 0 <= hot.crossing_per_s_min <= COUNT_MAX:
        yield f"hot_accounts: crossing_per_s_min must be at most {COUNT_MAX}, and not negative"
    if not 0 <= hot.share_percent_min <= 100:
        yield "hot_accounts: share_percent_min must be at most 100, and not negative"
    if hot.window_s > HOT_WINDOW_S_MAX:
        yield f"hot_accounts: window_s must be at most {HOT_WINDOW_S_MAX}"


def list_cold_history_problems(cold: ColdHistoryConfig) -> Iterator[str]:
    """Yield a sentence for each invalid value in a `cold_history` section."""
    is_bucket = _BUCKET_LOCATION.fullmatch(cold.location)
    if not is_bucket and (":/" in cold.location or not cold.location.strip() or _needs_shell_expansion(cold.location)):
        yield f"location must be s3://BUCKET/PREFIX, or a folder's path without ~ or $; got {cold.location!r}"
    if cold.endpoint is not None and not is_bucket:
        yield f"endpoint needs a location that starts with {S3_SCHEME}; got {cold.location!r}"
    if is_bucket and not _ENDPOINT.fullmatch(cold.endpoint or ""):
        yield "endpoint must be the server's URL without a path, such as https://storage.example.com:9000"
    if not NAME_PATTERN.fullmatch(cold.region):
        yield f"region must be a name such as eu-west-1; got {cold.region!r}"
    for key, lowest, highest in (
        ("hot_days", 0, HOT_DAYS_MAX),
        ("hot_rows_max", 0, BYTES_MAX),
        ("move_rows_min", 1, COUNT_MAX),
        ("cache_bytes_max", 0, BYTES_MAX),
        ("read_timeout_ms", 1, COUNT_MAX),
    ):
        if (value := getattr(cold, key)) is not None and not lowest <= value <= highest:
            yield f"{key} must be from {lowest} to {highest}; got {value}"


def _find_duplicates(label: str, values: Iterable[object]) -> Iterator[str]:
    for value, count in Counter(values).items():
        if count > 1:
            yield f"{label} {value} is listed {count} times; list it once"


def _with_absolute_folders(config: ClusterConfig, folder: Path) -> ClusterConfig:
    replace = msgspec.structs.replace
    groups = tuple(
        replace(
            group, replicas=tuple(replace(replica, folder=str(folder / replica.folder)) for replica in group.replicas)
        )
        for group in config.groups
    )
    security = config.security
    if isinstance(security, SecurityConfig):
        revoked_path = None if security.revoked is None else str(folder / security.revoked)
        security = replace(security, folder=str(folder / security.folder), revoked=revoked_path)
    standby = config.standby
    if standby is not None and not standby.startswith(S3_SCHEME):
        standby = str(folder / standby)
    cold = config.cold_history
    if isinstance(cold, ColdHistoryConfig) and not cold.location.startswith(S3_SCHEME):
        cold = replace(cold, location=str(folder / cold.location))
    return replace(config, groups=groups, security=security, standby=standby, cold_history=cold)


# Differences between cluster.yml and the settings in the log. The log always wins.

LEDGERS_ADDED_PREFIX: Final = "ledgers in cluster.yml lack what was added since"
"""Prefix of the warning that cluster.yml is missing ledgers that were added to the running cluster.

The warning needs no action, so `describe` hides it. Commands of earlier releases match on this text, so it must not
change.
"""

ROLES_NOT_ENFORCED: Final = (
    "roles are not enforced, because no port uses TLS: anyone who reaches a port may do everything, "
    "until cluster.yml has `security: {}` and `posting-engine certs` has made certificates"
)


def settings_differences(config: ClusterConfig, logged: Settings) -> list[str]:
    """Return a warning, with advice, for each difference between cluster.yml and the settings in the replicated log.

    The differences are only reported. The file never overrides the log.
    """
    file_settings = initial_settings(config)
    pairs = (
        ("cluster_id", file_settings.cluster_id, logged.cluster_id),
        ("hash_seed", file_settings.hash_seed, logged.hash_seed),
        ("slots", file_settings.slots, file_settings.slots if logged.cuts else logged.slots),
    )
    differing_keys = [key for key, in_file, in_log in pairs if in_file != in_log]
    missing_groups = sorted({entry.group for entry in logged.slots} - {entry.group for entry in config.groups})
    has_roles_without_tls = logged.roles.policy is not Policy.OFF and not isinstance(config.security, SecurityConfig)
    return [
        *([ROLES_NOT_ENFORCED] if has_roles_without_tls else []),
        *(
            f"cluster.yml is missing group {group}, which has accounts: add the group to the file, and reload it"
            for group in missing_groups
        ),
        *(
            f"{key} in cluster.yml differs from the cluster's logged setting, which stays in effect"
            for key in differing_keys
        ),
        *_ledger_differences(
            {ledger.ledger: ledger for ledger in file_settings.ledgers},
            {ledger.ledger: ledger for ledger in logged.ledgers},
        ),
    ]


def _ledger_differences(in_file: dict[int, Ledger], in_log: dict[int, Ledger]) -> Iterator[str]:
    """Yield one warning per kind of difference between the ledgers in cluster.yml and those in the replicated log."""
    if missing_ledgers := [ledger for ledger_number, ledger in in_log.items() if ledger_number not in in_file]:
        yield f"{LEDGERS_ADDED_PREFIX}: {', '.join(map(format_ledger_entry, missing_ledgers))}"
    if unknown_ledgers := [ledger for ledger_number, ledger in in_file.items() if ledger_number not in in_log]:
        codes = ", ".join(ledger.code for ledger in unknown_ledgers)
        commands = ", ".join(
            f"`posting-engine ledgers add {ledger.code}:{ledger.scale} --number {ledger.ledger}`"
            for ledger in unknown_ledgers
        )
        yield (
            f"ledgers in cluster.yml name {codes}, which the cluster does not have: editing the file does not add a "
            f"ledger, so run {commands}"
        )
    if differing_ledgers := [
        ledger for ledger_number, ledger in in_file.items() if in_log.get(ledger_number, ledger) != ledger
    ]:
        entries = ", ".join(format_ledger_entry(in_log[ledger.ledger]) for ledger in differing_ledgers)
        yield f"ledgers in cluster.yml differ from the logged ledgers, which stay in effect: {entries}"


def format_ledger_entry(ledger: Ledger) -> str:
    """Format a ledger as an entry of the `ledgers` list in cluster.yml."""
    code = ledger.code.replace("\\", "\\\\").replace('"', '\\"')
    return f'{{ledger: {ledger.ledger}, code: "{code}", scale: {ledger.scale}}}'
