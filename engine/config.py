"""`cluster.yml`: addresses, bounds, security and the *initial* settings of a cluster, in one file.

The file names places and gives a new cluster its first settings. Whatever apply depends on lives in the log from then
on: a file that differs from it is reported (`settings_differences`), never obeyed. Every error is one sentence naming
the key, with exit code CONFIG_INVALID.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from engine.core.bounds import (
    BATCH_BYTES_MAX,
    GROUPS_MAX,
    LEDGERS_MAX,
    LOG_RECORD_BYTES_MAX,
    LOG_RECORD_BYTES_TARGET,
    SLOTS,
)
from engine.core.roles import Policy
from engine.core.settings import NEWEST_HASH, Ledger, Settings, SlotRange, group_of_slots
from engine.exit_codes import EngineStopped, ExitCode

# What a YAML file says otherwise than its reader sees: YAML takes the last of two equal keys, and 036 for thirty.

_OTHER_BASE: Final = re.compile(r"[-+]?0[0-9_]+|.*:.*")
"""Octal, and numbers with colons, which count sixties."""


DEPTH_MAX: Final = 32
"""Of lists and sections within each other: readers call themselves for each, and end the process at some thousands."""
VALUES_MAX: Final = 1 << 21
"""With all that aliases stand for: `<<` copies it, and forty lines of that never end."""


def misreadings(data: bytes) -> Iterator[str]:
    """Yield one sentence for each; raises ValueError for what is no YAML, or nested too deep."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    try:
        _require_flat(yaml.parse(data, loader))
        top = yaml.compose(data, loader)
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from error
    yield from _within(top, set())


def _require_flat(events: Iterable[Any]) -> None:
    begun, sizes, values = list[tuple[str, int]](), dict[str, int](), 0
    for one in events:
        if isinstance(one, yaml.CollectionStartEvent):
            begun.append((one.anchor or "", values))
        elif isinstance(one, yaml.CollectionEndEvent):
            anchor, before = begun.pop()
            sizes[anchor] = values - before
        values += sizes.get(one.anchor or "", 1) if isinstance(one, yaml.AliasEvent) else 1
        line = one.start_mark.line + 1
        if len(begun) > DEPTH_MAX:
            raise ValueError(f"line {line}: its lists and sections are nested more than {DEPTH_MAX} deep")
        if values > VALUES_MAX:
            raise ValueError(f"line {line}: its aliases stand for more than {VALUES_MAX} values")


def _within(node: Any, seen: set[int]) -> Iterator[str]:
    """Look into a node once, however many aliases it has."""
    if node is None or id(node) in seen:
        return
    seen.add(id(node))
    if isinstance(node, yaml.MappingNode):
        lines: dict[str, int] = {}
        for key, value in node.value:
            name, line = str(key.value), key.start_mark.line + 1
            if name in lines:
                yield f"{name} is set twice, in lines {lines[name]} and {line}; keep one of them"
            lines[name] = line
            yield from _within(value, seen)
    elif isinstance(node, yaml.SequenceNode):
        for one in node.value:
            yield from _within(one, seen)
    elif node.tag.endswith(":int") and _OTHER_BASE.fullmatch(node.value):
        line, read = node.start_mark.line + 1, yaml.safe_load(node.value)
        yield f"line {line}: YAML reads {node.value} as the number {read}; write the one you mean in plain digits"


CONFIG_BYTES_MAX: Final = 1 << 20
REPLICAS_MAX: Final = 9
ROUTERS_MAX: Final = 64
LEDGER_CODE_CHARACTERS_MAX: Final = 32
HOT_WINDOW_S_MAX: Final = 3600
LEDGER_SCALE_MAX: Final = 38
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
CLUSTER_ID_PATTERN: Final = re.compile(r"[0-9a-f]{32}")
PORT_MAX: Final = 65535
_HOST: Final = re.compile(r"[\w.-]+|\[[0-9A-Fa-f:.]+(%[\w.-]+)?\]")
_VARIABLE: Final = re.compile(r"\$[\w{(]")
SEGMENT_BYTES_MAX: Final = (1 << 32) - 1
"""A place in the log is a segment's number and 32 bits: what lies behind would be written over the next segment."""
STORE_MAP_BYTES_MAX: Final = 1 << 45
"""Store and views map so much each, and a process has 2^47 bytes of addresses."""
BYTES_MAX: Final = 1 << 62
COUNT_MAX: Final = (1 << 31) - 1
"""Of whatever is counted, and of milliseconds: 24 days."""
LOOPBACK: Final = "127.0.0.1"


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A mapping of the file: an unknown key is an error, because a misspelt bound would silently not hold."""


def _bind_to_loopback(section: "ReplicaConfig | RouterConfig") -> None:
    if isinstance(section.metrics, int):
        msgspec.structs.force_setattr(section, "metrics", f"{LOOPBACK}:{section.metrics}")


class ReplicaConfig(_Section, frozen=True):
    """One replica of a group."""

    id: str
    """Its name within the group, for ever; one that lost its disk keeps it (`posting-engine replace`)."""
    peer: str
    """host:port on which the group's other replicas reach it."""
    grpc: str
    """host:port on which it serves the API."""
    folder: str
    """Its data folder; relative to the file's own folder."""
    link: str | None = None
    """host:port for posts, steps and reads of routers and recovery workers; without it they use `grpc`."""
    callers: str | None = None
    """host:port for small posts of Python clients, while it leads the only group; without it they go by a router."""
    metrics: str | int | None = None
    """host:port of its metrics for Prometheus, or a port of the loopback; without it there are none."""

    def __post_init__(self) -> None:
        """Take a bare port for one of the loopback."""
        _bind_to_loopback(self)


class GroupConfig(_Section, frozen=True):
    """One shard group."""

    group: int
    replicas: tuple[ReplicaConfig, ...]
    slots: tuple[tuple[int, int], ...] = ()
    """Ranges (first, last), both included; when no group names any, all groups get equal shares."""
    splits: int | None = None
    """Of a group that is added to a running cluster: the one whose accounts it takes a half of."""


class RouterConfig(_Section, frozen=True):
    """One router."""

    grpc: str
    """host:port on which it serves the API."""
    link: str | None = None
    """host:port at which it takes the posts of Python clients. They are told the port, and use the host by which they
    have reached `grpc`; without it, or where they cannot reach it, they use `grpc`, which costs both more."""
    metrics: str | int | None = None
    """As a replica's."""
    tokens: str | None = None
    """host:port on which a secure cluster serves callers who show no certificate, but a token (`router.tokens`)."""

    def __post_init__(self) -> None:
        """Take a bare port for one of the loopback."""
        _bind_to_loopback(self)


class LimitsConfig(_Section, frozen=True):
    """Bounds of one process. Each may differ between processes: apply never depends on them."""

    admission_queue_bytes_max: int = 64 << 20
    """Bytes of transfers that wait to be logged, live and bulk."""
    step_queue_bytes_max: int = 32 << 20
    """Bytes of steps of cross-group transactions that wait to be logged; they go before all transfers."""
    queue_age_ms_max: int = 2000
    """A queue whose oldest waiting transfer is older admits no more."""
    live_batch_transfers_max: int = 256
    """Batches up to this many transfers are live, and go before bulk."""
    log_record_bytes_target: int = LOG_RECORD_BYTES_TARGET
    log_records_in_flight_max: int = 16
    """Log records proposed and not yet answered."""
    apply_group_records_max: int = 256
    """Log records applied, answered and saved together."""
    stream_batches_in_flight_max: int = 16
    """Batches of one StreamTransfers call that wait for their answers."""
    calls_max: int = 4096
    """Calls served at a time by one process."""
    caller_calls_max: int = 400
    """One caller of a secure cluster may have so many calls under way in a process,"""
    caller_queue_bytes_max: int = 32 << 20
    """so many bytes of requests,"""
    caller_transfers_per_s_max: int = 10_000_000
    """and post so many transfers a second through it; a read counts as one."""
    read_deadline_ms_default: int = 5000
    """For reads whose caller set no deadline."""
    post_deadline_ms_default: int = 30_000
    """For posts whose caller set no deadline."""
    tick_ms: int = 100
    """How often a leader looks for due reservations."""
    courier_grace_ms: int = 2000
    """Cross-group transactions that are open for longer are driven on by leaders: a router that lives is faster, even
    under load, and then every chain that both drive costs twice."""
    drain_ms_max: int = 10_000
    """How long SIGTERM waits for what was admitted."""
    segment_bytes: int = 64 << 20
    """Size of one segment of the replicated log."""
    log_retained_bytes_min: int = 64 << 20
    """The log keeps so much below what the store has synced, for replicas that come back soon."""
    log_retained_bytes_max: int = 1 << 30
    """A replica that lacks more than this gets a snapshot instead of records."""
    store_map_bytes_max: int = 64 << 30
    """Upper bound of the store's LMDB map (address space, not disk)."""
    store_resident_bytes_max: int = 256 << 20
    """Of the store's file, so much may count as the process's memory; more is left to the system's cache."""
    disk_free_bytes_min: int = 256 << 20
    """Below this much free space writes are refused while reads go on."""
    reread_bytes_per_s: int = 1 << 20
    """So much of its old journal and log a replica reads again, to find damage before it is needed."""


class HotAccountsPolicy(Enum):
    """What to do about accounts that take much of a group's work."""

    OFF = "off"
    """Do not even measure it."""
    ADVISE = "advise"
    """Measure it, and say which accounts to split and why."""
    AUTOMATIC = "automatic"
    """Split them."""


class HotAccountsConfig(_Section, frozen=True):
    """Which accounts count as hot, and what is done about them. Apply never depends on it."""

    policy: HotAccountsPolicy | bool = HotAccountsPolicy.ADVISE
    """A bare `off` is read as OFF, though YAML takes it for a truth value."""
    window_s: int = 10
    """Hot accounts are measured in windows of this length."""
    share_percent_min: int = 10
    """A hot account takes part in at least this share of its group's transfers,"""
    transfers_per_s_min: int = 1000
    """and in at least so many a second,"""
    windows_min: int = 3
    """for at least so many windows on end."""
    accounts_max: int = 16
    """At most so many accounts of a group, the hottest, are to be split; of the cluster, by `automatic`."""

    def __post_init__(self) -> None:
        """Read YAML's false as OFF."""
        if self.policy is True:
            raise ValueError("policy is off, advise or automatic")
        if self.policy is False:
            msgspec.structs.force_setattr(self, "policy", HotAccountsPolicy.OFF)


class PlainText(Enum):
    """What becomes of plain text in a cluster with certificates: the steps by which a running one is switched over."""

    REFUSED = "refused"
    ACCEPTED = "accepted"
    """Every port also takes it; this process speaks TLS to the others, which must all accept it by now."""
    PREFERRED = "preferred"
    """Every port also takes TLS; this process speaks plain text to the others, some of which may know nothing else."""


class SecurityConfig(_Section, frozen=True):
    """TLS with certificates on both sides, on every port. Without this section no port speaks TLS."""

    folder: str = "certificates"
    """Where each process finds its certificate, its key and the authority's certificate (`posting-engine certs`);
    relative to the file's own folder."""
    plain: PlainText = PlainText.REFUSED
    """PREFERRED on one process after the other, then ACCEPTED, then REFUSED: so no caller misses an answer."""
    revoked: str | None = None
    """A file with the certificates that the authority revoked, a CRL; without it `revoked.pem` in `folder`, if any."""
    token_issuer: str | None = None
    """The exact `iss` claim that every token must have. Identity providers sign the tokens of all their tenants with
    the same keys, so a valid signature alone does not show that a token comes from this operator's tenant."""

    def __post_init__(self) -> None:
        """Refuse an empty issuer, which is usually a template variable that was never filled in."""
        if self.token_issuer is not None and not self.token_issuer.strip():
            raise ValueError("token_issuer must not be empty")


class ClusterConfig(_Section, frozen=True):
    """The whole file, checked."""

    cluster_id: str
    """32 hexadecimal digits; guards data folders and peers against mixing clusters."""
    hash_seed: int
    """u64; seeds placement and every hash table of ids. Initial setting."""
    ledgers: tuple[Ledger, ...]
    """Initial setting."""
    groups: tuple[GroupConfig, ...]
    routers: tuple[RouterConfig, ...] = ()
    limits: LimitsConfig = LimitsConfig()
    hot_accounts: HotAccountsConfig = HotAccountsConfig()
    begun: bool = False
    """Once all groups serve: one of a single replica does not begin anew with an empty data folder."""
    standby: str | None = None
    """The folder of another cluster's archive, relative to the file's own: this one follows it, until `posting-engine
    promote` takes this key away."""
    security: SecurityConfig | msgspec.UnsetType = msgspec.UNSET
    """Not None: an empty `security:` would be read as none at all, and is refused."""
    tls: object = None
    """What somebody may take for `security`: refused, as whoever writes it relies on it."""


def load_config(path: Path) -> ClusterConfig:
    """Read and check a file; raises `EngineStopped(CONFIG_INVALID)`. Relative folders become absolute."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise _invalid(f"{path} cannot be read ({error.strerror}); name the cluster's file") from error
    if len(data) > CONFIG_BYTES_MAX:
        raise _invalid(f"{path} has {len(data)} bytes, more than {CONFIG_BYTES_MAX}; is it the right file?")
    return parse_config(data, folder=folder_of(path), name=str(path))


def folder_of(path: Path) -> Path:
    """Return the folder to which those in a cluster's file are relative: that of the file itself, behind any link.

    Kubernetes links it from a hidden folder below, whose name changes with each edit: nothing is mounted in there."""
    named, real = path.parent.resolve(), path.resolve().parent
    return named if real.parent == named and real.name.startswith("..") else real


def parse_config(data: bytes, *, folder: Path, name: str = "cluster.yml") -> ClusterConfig:
    """Check the bytes of a file whose relative data folders are below `folder`; raises `EngineStopped`."""
    try:
        misread = next(misreadings(data), None)
        if misread is not None:
            raise _invalid(f"{name}: {misread}")
        config = msgspec.yaml.decode(data, type=ClusterConfig)
    except (msgspec.MsgspecError, ValueError) as error:
        remedy = "put it in quotes" if "Expected `str`" in str(error) else "correct that key"
        raise _invalid(f"{name}: {_sentence(error)}; {remedy}") from error
    problem = next(_problems(config), None)
    if problem is not None:
        raise _invalid(f"{name}: {problem}")
    return _with_absolute_folders(config, folder)


def initial_settings(config: ClusterConfig) -> Settings:
    """Return the settings that the genesis record of each group logs."""
    return Settings(
        cluster_id=config.cluster_id,
        hash_seed=config.hash_seed,
        ledgers=config.ledgers,
        slots=slot_ranges(config.groups),
        placement_hash=NEWEST_HASH,
    )


def slot_ranges(groups: tuple[GroupConfig, ...]) -> tuple[SlotRange, ...]:
    """Return the ranges that the groups name, or equal shares in the order of group numbers."""
    if any(group.slots for group in groups):
        return tuple(SlotRange(group.group, first, last) for group in groups for first, last in group.slots)
    numbers = sorted(group.group for group in groups if group.splits is None)
    bounds = [SLOTS * share // len(numbers) for share in range(len(numbers) + 1)]
    return tuple(SlotRange(number, bounds[i], bounds[i + 1] - 1) for i, number in enumerate(numbers))


def group_config(config: ClusterConfig, group: int) -> GroupConfig:
    """Return one group's section; raises `EngineStopped(CONFIG_INVALID)`."""
    for section in config.groups:
        if section.group == group:
            return section
    known = ", ".join(str(section.group) for section in config.groups)
    raise _invalid(f"cluster.yml has no group {group}; its groups are {known}")


def replica_config(config: ClusterConfig, group: int, replica: str) -> ReplicaConfig:
    """Return one replica's section; raises `EngineStopped(CONFIG_INVALID)`."""
    replicas = group_config(config, group).replicas
    for section in replicas:
        if section.id == replica:
            return section
    known = ", ".join(section.id for section in replicas)
    raise _invalid(f"cluster.yml has no replica {replica} in group {group}; its replicas are {known}")


def metrics_address(section: ReplicaConfig | RouterConfig) -> str | None:
    """Return host:port at which a process serves its metrics; None: nowhere."""
    return None if section.metrics is None else str(section.metrics)


def split_address(address: str) -> tuple[str, int]:
    """Split host:port (an IPv6 host in brackets); raises ValueError with the reason."""
    host, _, port = address.rpartition(":")
    if "://" in address:
        raise ValueError(f"{address!r} is not host:port; leave out the scheme")
    if ":" in host and not host.startswith("["):
        raise ValueError(f"{address!r} is not host:port; an IPv6 host stands in brackets, as in [::1]:7000")
    if not _HOST.fullmatch(host) or not (port.isascii() and port.isdecimal() and 0 < int(port) <= PORT_MAX):
        raise ValueError(f"{address!r} is not host:port, such as 127.0.0.1:7000")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _invalid(message: str) -> EngineStopped:
    return EngineStopped(ExitCode.CONFIG_INVALID, message)


def _sentence(error: Exception) -> str:
    """Turn a decoder's message into the first half of a sentence: one line, no full stop."""
    return " ".join(str(error).split()).rstrip(".")


def _problems(config: ClusterConfig) -> Iterator[str]:
    """Yield what the types alone cannot see."""
    if not CLUSTER_ID_PATTERN.fullmatch(config.cluster_id):
        yield "cluster_id must be 32 lower-case hexadecimal digits"
    if not 0 <= config.hash_seed < 1 << 64:
        yield "hash_seed must be a number from 0 to 2^64-1"
    if config.tls is not None:
        yield "there is no tls section: write `security: {}` instead, and make certificates by `posting-engine certs`"
    yield from _ledger_problems(config.ledgers)
    yield from _group_problems(config.groups)
    yield from _address_problems(config)
    yield from _limit_problems(config.limits)
    yield from _hot_accounts_problems(config.hot_accounts)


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
    yield from _repeated("ledgers: ledger", (ledger.ledger for ledger in ledgers))
    yield from _repeated("ledgers: code", (ledger.code for ledger in ledgers))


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
        yield from _repeated(f"group {group.group}: replica id", (replica.id for replica in group.replicas))
        if group.splits is not None and (not 0 <= group.splits < group.group or group.slots):
            yield f"group {group.group}: splits names a group of a lower number, and slots are left out beside it"
    try:
        group_of_slots(Settings(cluster_id="", hash_seed=0, ledgers=(), slots=slot_ranges(groups)))
    except ValueError as error:
        yield f"slots: {error}"


def _address_problems(config: ClusterConfig) -> Iterator[str]:
    if len(config.routers) > ROUTERS_MAX:
        yield f"routers must list at most {ROUTERS_MAX} routers"
    named_by_routers = ((one.grpc, one.link, metrics_address(one), one.tokens) for one in config.routers)
    addresses = [address for named in named_by_routers for address in named if address is not None]
    for group in config.groups:
        for replica in group.replicas:
            named = (replica.peer, replica.grpc, replica.link, replica.callers, metrics_address(replica))
            addresses += [address for address in named if address is not None]
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:
            yield f"address {error}"
    yield from _repeated("address", addresses)
    if not isinstance(config.security, SecurityConfig) and any(one.tokens for one in config.routers):
        yield "routers: tokens is for a secure cluster: write `security: {}`, as a token in plain text is anybody's"
    folders = [replica.folder for group in config.groups for replica in group.replicas]
    if isinstance(config.security, SecurityConfig):
        folders += [config.security.folder, *([config.security.revoked] if config.security.revoked else [])]
    for folder in folders:
        if _wants_shell(folder):
            yield f"folder {folder}: nothing replaces ~ or $ here; write the whole path (./~ is a folder of that name)"
    yield from _repeated("data folder", (replica.folder for group in config.groups for replica in group.replicas))


def _wants_shell(folder: str) -> bool:
    """Whether a shell would replace a part of the path; one after `./` is meant as it stands."""
    parts = folder.split("/")
    named = (part for before, part in zip(["", *parts], parts, strict=False) if before != ".")
    return folder.startswith("~") or any(_VARIABLE.search(part) for part in named)


def _limit_problems(limits: LimitsConfig) -> Iterator[str]:
    for key in limits.__struct_fields__:
        if getattr(limits, key) < 1:
            yield f"limits: {key} must be at least 1"
        if getattr(limits, key) > (most := _MOST.get(key, BYTES_MAX if "_bytes" in key else COUNT_MAX)):
            yield f"limits: {key} must be at most {most}"
    for key in ("admission_queue_bytes_max", "step_queue_bytes_max", "segment_bytes", "store_map_bytes_max"):
        if getattr(limits, key) < LOG_RECORD_BYTES_MAX:
            yield f"limits: {key} must be at least {LOG_RECORD_BYTES_MAX}, the size of the largest log record"
    if limits.log_retained_bytes_max < limits.log_retained_bytes_min:
        yield "limits: log_retained_bytes_max must be at least log_retained_bytes_min"


_MOST: Final = {
    "log_record_bytes_target": BATCH_BYTES_MAX,
    "segment_bytes": SEGMENT_BYTES_MAX,
    "store_map_bytes_max": STORE_MAP_BYTES_MAX,
}


def _hot_accounts_problems(hot: HotAccountsConfig) -> Iterator[str]:
    for key in ("window_s", "share_percent_min", "transfers_per_s_min", "windows_min", "accounts_max"):
        if not 1 <= getattr(hot, key) <= COUNT_MAX:
            yield f"hot_accounts: {key} must be at least 1, and at most {COUNT_MAX}"
    if hot.share_percent_min > 100:
        yield "hot_accounts: share_percent_min must be at most 100"
    if hot.window_s > HOT_WINDOW_S_MAX:
        yield f"hot_accounts: window_s must be at most {HOT_WINDOW_S_MAX}"


def _repeated(what: str, values: Iterable[object]) -> Iterator[str]:
    for value, count in Counter(values).items():
        if count > 1:
            yield f"{what} {value} is listed {count} times; list it once"


def _with_absolute_folders(config: ClusterConfig, folder: Path) -> ClusterConfig:
    replace = msgspec.structs.replace
    groups = tuple(
        replace(group, replicas=tuple(replace(one, folder=str(folder / one.folder)) for one in group.replicas))
        for group in config.groups
    )
    security = config.security
    if isinstance(security, SecurityConfig):
        revoked = None if security.revoked is None else str(folder / security.revoked)
        security = replace(security, folder=str(folder / security.folder), revoked=revoked)
    standby = None if config.standby is None else str(folder / config.standby)
    return replace(config, groups=groups, security=security, standby=standby)


# What cluster.yml says otherwise than the settings in the log, which hold.

ADDED_SINCE: Final = "ledgers in cluster.yml lack what was added since"
"""Nothing to mend: a reader who asks for more than the settings need not be told each time."""

ROLES_COUNT_FOR_NOTHING: Final = (
    "roles count for nothing, as no port speaks TLS: whoever reaches one may do everything, until cluster.yml has "
    "`security: {}` and `posting-engine certs` has made certificates"
)

TOKEN_ISSUER_MISSING: Final = (
    "cluster.yml does not set security.token_issuer, so tokens of your identity provider's other tenants may be "
    "accepted: set it to the `iss` claim of your tokens, then restart the routers, the nodes and the console"
)


def _accepts_tokens_without_issuer(config: ClusterConfig) -> bool:
    has_token_port = any(router.tokens for router in config.routers)
    return has_token_port and isinstance(config.security, SecurityConfig) and config.security.token_issuer is None


def settings_differences(config: ClusterConfig, logged: Settings) -> list[str]:
    """Name each initial setting of the file that differs from the logged one, and what to do about it: to be reported,
    never obeyed."""
    wanted = initial_settings(config)
    pairs = (
        ("cluster_id", wanted.cluster_id, logged.cluster_id),
        ("hash_seed", wanted.hash_seed, logged.hash_seed),
        ("slots", wanted.slots, wanted.slots if logged.cuts else logged.slots),
    )
    differing = [key for key, in_file, in_log in pairs if in_file != in_log]
    lacking = sorted({one.group for one in logged.slots} - {one.group for one in config.groups})
    goes_by_names = logged.roles.policy is not Policy.OFF and not isinstance(config.security, SecurityConfig)
    return [
        *([ROLES_COUNT_FOR_NOTHING] if goes_by_names else []),
        *([TOKEN_ISSUER_MISSING] if _accepts_tokens_without_issuer(config) else []),
        *(f"cluster.yml lacks group {one}, which has accounts: bring it up to date, and reload it" for one in lacking),
        *(f"{key} in cluster.yml differs from the cluster's logged setting, which holds" for key in differing),
        *_ledger_differences({one.ledger: one for one in wanted.ledgers}, {one.ledger: one for one in logged.ledgers}),
    ]


def _ledger_differences(in_file: dict[int, Ledger], in_log: dict[int, Ledger]) -> Iterator[str]:
    """Yield one sentence for each kind of difference."""
    if lacking := [one for number, one in in_log.items() if number not in in_file]:
        yield f"{ADDED_SINCE}: {', '.join(map(ledger_entry, lacking))}"
    if unknown := [one for number, one in in_file.items() if number not in in_log]:
        codes = ", ".join(one.code for one in unknown)
        commands = ", ".join(
            f"`posting-engine ledgers add {one.code}:{one.scale} --number {one.ledger}`" for one in unknown
        )
        yield f"ledgers in cluster.yml name {codes}, which the cluster lacks: the file adds none, use {commands}"
    if other := [one for number, one in in_file.items() if in_log.get(number, one) != one]:
        entries = ", ".join(ledger_entry(in_log[one.ledger]) for one in other)
        yield f"ledgers in cluster.yml are not those of the log, which count: {entries}"


def ledger_entry(ledger: Ledger) -> str:
    """Return a ledger as it stands in the list of a cluster.yml."""
    code = ledger.code.replace("\\", "\\\\").replace('"', '\\"')
    return f'{{ledger: {ledger.ledger}, code: "{code}", scale: {ledger.scale}}}'
