"""Loads a folder's `cluster.yml`, or creates one with free local ports, a new cluster id and the given ledgers."""

import random
import re
import secrets
import socket
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from engine.config import ClusterConfig, format_ledger_entry, load_config, parse_config
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import sync_descriptor, sync_folder, sync_parent

FILE_NAME: Final = "cluster.yml"
LOOPBACK: Final = "127.0.0.1"
PORT_FIRST: Final = 20_000
PORT_LAST: Final = 30_000
"""Upper bound for chosen ports. It is below the ephemeral range, so that a restarted process finds its port free."""
PORT_TRIES_MAX: Final = 1000
REPLICA_NAMES: Final = "abcdefghi"
REPLICA_PORT_KEYS: Final = ("peer", "grpc", "link", "metrics")
"""The port keys of each replica. Replicas of a single-group cluster also get a `callers` port."""
DEFAULT_LEDGERS: Final = (Ledger(1, "EUR", 2), Ledger(2, "USD", 2))
LEDGER_PATTERN: Final = re.compile(r"([^:]{1,32}):([0-9]{1,2})")

_FILE_TEMPLATE: Final = """\
# A cluster on one machine, written by `posting-engine init`. The initial settings (cluster_id, hash_seed, ledgers) go
# into the log when the cluster first starts; from then on only the log counts, and a file that differs is reported.
cluster_id: "{cluster_id}"
hash_seed: {hash_seed}

# Currencies and assets. scale: decimal places of one whole unit. A running cluster gets more by
# `posting-engine ledgers add GBP:2`.
ledgers:
{ledgers}

# Shard groups: accounts are shared among them in equal parts. Each replica: its name, its address for the group's other
# replicas, the address of its API, the one on which routers bring it posts, the one on which it tells Prometheus of
# itself (`GET /metrics`), its data folder. `callers`: for posts of Python clients, while it leads the only group.
groups:
{groups}

# Routers serve the API for the whole cluster; all of them serve the same. `link`: for posts of Python clients.
routers:
{routers}
"""


def load_folder_config(folder: Path) -> ClusterConfig:
    """Load a folder's cluster.yml. Raises `EngineStopped` if the file is missing or invalid."""
    path = folder / FILE_NAME
    if not path.exists():
        raise EngineStopped(
            ExitCode.USAGE, f"{path} is not there: say where the cluster serves with --server, or name its --folder"
        )
    return load_config(path)


class ClusterShape(NamedTuple):
    """The size of a new cluster, and the port of its first router."""

    groups: int
    replicas: int
    """Number of replicas per group."""
    routers: int = 1
    port: int | None = None
    """Port of the first router, or None for any free port."""


class ExistingCluster(NamedTuple):
    """The settings that a new cluster.yml must keep in order to match existing data."""

    cluster_id: str
    hash_seed: int
    groups: tuple[int, ...]
    """The group numbers."""


def new_cluster_text(ledgers: Sequence[Ledger], shape: ClusterShape, existing: ExistingCluster | None = None) -> str:
    """Return the text of a cluster.yml that uses free ports on this machine."""
    existing = existing or ExistingCluster(secrets.token_hex(16), secrets.randbits(64), tuple(range(shape.groups)))
    keys = REPLICA_PORT_KEYS if shape.groups > 1 else (*REPLICA_PORT_KEYS, "callers")
    count = len(keys) * shape.groups * shape.replicas + 3 * shape.routers
    addresses = map(
        loopback_address, find_free_ports(count, () if shape.port is None else (shape.port,), after=shape.port)
    )
    requested_addresses = iter([] if shape.port is None else [loopback_address(shape.port)])
    return _FILE_TEMPLATE.format(
        cluster_id=existing.cluster_id,
        hash_seed=existing.hash_seed,
        ledgers="\n".join(f"  - {format_ledger_entry(ledger)}" for ledger in ledgers),
        groups="\n".join(
            format_group_section(group, shape.replicas, addresses, keys=keys) for group in existing.groups
        ),
        routers="\n".join(_router_line(next(requested_addresses, None), addresses) for _ in range(shape.routers)),
    )


def write_new_cluster(folder: Path, ledgers: Sequence[Ledger], shape: ClusterShape) -> ClusterConfig:
    """Write a new `cluster.yml`, creating the folder if necessary. Raises `EngineStopped` if the file exists."""
    path = folder / FILE_NAME
    text = new_cluster_text(ledgers, shape)
    config = parse_config(text.encode(), folder=folder.resolve(), name=str(path))
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with path.open("x") as file:
            file.write(text)
            file.flush()
            sync_descriptor(file.fileno(), path)  # Acknowledged data is unusable without the cluster id.
        sync_folder(folder)
        sync_parent(folder)
    except FileExistsError as error:
        raise EngineStopped(
            ExitCode.CONFIG_INVALID, f"{path} exists: start it with 'up', or name another folder"
        ) from error
    except OSError as error:
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{path} cannot be written ({error.strerror})") from error
    return config


def load_or_create_config(folder: Path, ledgers: Sequence[Ledger], shape: ClusterShape) -> ClusterConfig:
    """Load the folder's `cluster.yml`, creating it first if it does not exist."""
    path = folder / FILE_NAME
    return load_config(path) if path.exists() else write_new_cluster(folder, ledgers, shape)


def parse_ledgers(texts: Sequence[str]) -> tuple[Ledger, ...]:
    """Parse `CODE:SCALE` arguments into ledgers numbered from 1. Raises ValueError for an invalid argument."""
    ledgers = []
    for number, text in enumerate(texts, 1):
        matched = LEDGER_PATTERN.fullmatch(text)
        if matched is None:
            raise ValueError(f"{text!r} is not CODE:SCALE, such as EUR:2")
        ledgers.append(Ledger(number, matched[1], int(matched[2])))
    return tuple(ledgers)


PORT_OFFSET_MAX: Final = 100
"""Maximum distance from a requested port to the start of the range for the other ports."""


def find_free_ports(count: int, taken: Collection[int] = (), after: int | None = None) -> list[int]:
    """Return `count` consecutive ports that are currently free and not in `taken`.

    The ports are consecutive so that a cluster created while one process of this cluster is down does not fit into that
    process's ports. Ranges just above the port `after` are tried first, which makes the ports predictable. Raises
    `EngineStopped` if no range is free.
    """
    for first in () if after is None else range(after + 1, min(after + PORT_OFFSET_MAX, 65536 - count) + 1):
        if _are_free(ports := range(first, first + count), taken):
            return list(ports)
    # A random start keeps clusters that are created at the same time from trying the same ports.
    generator = random.SystemRandom()
    for _ in range(PORT_TRIES_MAX if count <= PORT_LAST - PORT_FIRST else 0):
        first = generator.randint(PORT_FIRST, PORT_LAST - count)
        if _are_free(ports := range(first, first + count), taken):
            return list(ports)
    raise EngineStopped(ExitCode.ADDRESS_IN_USE, f"no {count} ports in a row from {PORT_FIRST} to {PORT_LAST} are free")


def _are_free(ports: range, taken: Collection[int]) -> bool:
    return not any(port in ports for port in taken) and all(map(is_port_free, ports))


def is_port_free(port: int, host: str = LOOPBACK) -> bool:
    """Return whether a server could bind to the port now."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
        return True


def format_group_section(
    group: int,
    replicas: int,
    addresses: Iterator[str],
    splits: int | None = None,
    keys: Sequence[str] = REPLICA_PORT_KEYS,
) -> str:
    """Return a group's section of cluster.yml.

    `splits` is the source group for resharding (see `GroupConfig`). `keys` names the ports of each replica.
    """
    head = [f"  - group: {group}", *([] if splits is None else [f"    splits: {splits}"]), "    replicas:"]
    return "\n".join([*head, *(_replica_line(group, name, keys, addresses) for name in REPLICA_NAMES[:replicas])])


def loopback_address(port: int) -> str:
    """Return the loopback address (host:port) for a port."""
    return f"{LOOPBACK}:{port}"


def _replica_line(group: int, name: str, keys: Sequence[str], addresses: Iterator[str]) -> str:
    ports = ", ".join(f'{key}: "{next(addresses)}"' for key in keys)
    return f"      - {{id: {name}, {ports}, folder: {replica_folder(group, name)}}}"


def replica_folder(group: int, name: str) -> str:
    """Return a replica's default data folder, relative to the folder of cluster.yml."""
    return f"group-{group}/{name}"


def _router_line(grpc_address: str | None, addresses: Iterator[str]) -> str:
    return f'  - {{grpc: "{grpc_address or next(addresses)}", link: "{next(addresses)}", metrics: "{next(addresses)}"}}'
