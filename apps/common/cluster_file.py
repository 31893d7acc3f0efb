"""Making a new `cluster.yml`: free ports on this machine, a cluster id of its own, the ledgers asked for."""

import random
import re
import secrets
import socket
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from engine.config import ClusterConfig, ledger_entry, load_config, parse_config
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.files import sync_descriptor, sync_folder, sync_parent

FILE_NAME: Final = "cluster.yml"
LOOPBACK: Final = "127.0.0.1"
PORT_FIRST: Final = 20_000
PORT_LAST: Final = 30_000
"""Below the range that kernels draw outgoing ports from: the port of a killed process stays free for its successor."""
PORT_TRIES_MAX: Final = 1000
REPLICA_NAMES: Final = "abcdefghi"
PORTS: Final = ("peer", "grpc", "link", "metrics")
"""Of each replica; where there is one group alone, also `callers`."""
DEFAULT_LEDGERS: Final = (Ledger(1, "EUR", 2), Ledger(2, "USD", 2))
LEDGER_PATTERN: Final = re.compile(r"([^:]{1,32}):([0-9]{1,2})")

_HEAD: Final = """\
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


def config_of(folder: Path) -> ClusterConfig:
    """Read a folder's cluster.yml; raises `EngineStopped`."""
    path = folder / FILE_NAME
    if not path.exists():
        raise EngineStopped(
            ExitCode.USAGE, f"{path} is not there: say where the cluster serves with --server, or name its --folder"
        )
    return load_config(path)


class Shape(NamedTuple):
    """How large a new cluster is."""

    groups: int
    replicas: int
    """Of each group."""
    routers: int = 1
    port: int | None = None
    """Of the first router; None: any that is free."""


class Known(NamedTuple):
    """What a cluster's file must say where its data is there already."""

    cluster_id: str
    hash_seed: int
    groups: tuple[int, ...]
    """Their numbers."""


def new_cluster_text(ledgers: Sequence[Ledger], shape: Shape, known: Known | None = None) -> str:
    """Write the text of a new cluster on free ports of this machine."""
    known = known or Known(secrets.token_hex(16), secrets.randbits(64), tuple(range(shape.groups)))
    keys = PORTS if shape.groups > 1 else (*PORTS, "callers")
    count = len(keys) * shape.groups * shape.replicas + 3 * shape.routers
    addresses = map(loopback, free_ports(count, () if shape.port is None else (shape.port,), after=shape.port))
    wanted = iter([] if shape.port is None else [loopback(shape.port)])
    return _HEAD.format(
        cluster_id=known.cluster_id,
        hash_seed=known.hash_seed,
        ledgers="\n".join(f"  - {ledger_entry(ledger)}" for ledger in ledgers),
        groups="\n".join(group_lines(group, shape.replicas, addresses, keys=keys) for group in known.groups),
        routers="\n".join(_router_line(next(wanted, None), addresses) for _ in range(shape.routers)),
    )


def write_new_cluster(folder: Path, ledgers: Sequence[Ledger], shape: Shape) -> ClusterConfig:
    """Write `cluster.yml` into a folder (made if missing); raises `EngineStopped` rather than overwrite one."""
    path = folder / FILE_NAME
    text = new_cluster_text(ledgers, shape)
    config = parse_config(text.encode(), folder=folder.resolve(), name=str(path))
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with path.open("x") as file:
            file.write(text)
            file.flush()
            sync_descriptor(file.fileno(), path)  # data that is acknowledged needs the cluster's id
        sync_folder(folder)
        sync_parent(folder)
    except FileExistsError as error:
        raise EngineStopped(
            ExitCode.CONFIG_INVALID, f"{path} exists: start it with 'up', or name another folder"
        ) from error
    except OSError as error:
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{path} cannot be written ({error.strerror})") from error
    return config


def open_or_make(folder: Path, ledgers: Sequence[Ledger], shape: Shape) -> ClusterConfig:
    """Load the folder's `cluster.yml`, or write a new one."""
    path = folder / FILE_NAME
    return load_config(path) if path.exists() else write_new_cluster(folder, ledgers, shape)


def parse_ledgers(texts: Sequence[str]) -> tuple[Ledger, ...]:
    """Read `CODE:SCALE` texts as ledgers numbered from 1; raises ValueError with one sentence."""
    ledgers = []
    for number, text in enumerate(texts, 1):
        matched = LEDGER_PATTERN.fullmatch(text)
        if matched is None:
            raise ValueError(f"{text!r} is not CODE:SCALE, such as EUR:2")
        ledgers.append(Ledger(number, matched[1], int(matched[2])))
    return tuple(ledgers)


BEHIND_MAX: Final = 100
"""How far behind the port that was asked for the others may begin."""


def free_ports(count: int, taken: Collection[int] = (), after: int | None = None) -> list[int]:
    """Return ports in a row, none of `taken` among them, that nobody listens on at this moment; raises `EngineStopped`
    where there are not enough.

    In a row, so that another cluster, made while a process of this one is down, would have to fit into the gap. after:
    the first rows to try are those behind this port, so that whoever names one knows where all are.
    """
    for first in () if after is None else range(after + 1, min(after + BEHIND_MAX, 65536 - count) + 1):
        if _are_free(row := range(first, first + count), taken):
            return list(row)
    # Not the ids' kind of randomness: it only keeps clusters that start together from trying the same ports.
    draw = random.SystemRandom()
    for _ in range(PORT_TRIES_MAX if count <= PORT_LAST - PORT_FIRST else 0):
        first = draw.randint(PORT_FIRST, PORT_LAST - count)
        if _are_free(row := range(first, first + count), taken):
            return list(row)
    raise EngineStopped(ExitCode.ADDRESS_IN_USE, f"no {count} ports in a row from {PORT_FIRST} to {PORT_LAST} are free")


def _are_free(row: range, taken: Collection[int]) -> bool:
    return not any(one in row for one in taken) and all(map(is_free, row))


def is_free(port: int, host: str = LOOPBACK) -> bool:
    """Whether something may listen there at this moment."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
        return True


def group_lines(
    group: int, replicas: int, addresses: Iterator[str], splits: int | None = None, keys: Sequence[str] = PORTS
) -> str:
    """Write a group's section; splits: see `GroupConfig`; keys: of each replica's ports."""
    head = [f"  - group: {group}", *([] if splits is None else [f"    splits: {splits}"]), "    replicas:"]
    return "\n".join([*head, *(_replica_line(group, name, keys, addresses) for name in REPLICA_NAMES[:replicas])])


def loopback(port: int) -> str:
    """Return host:port of this machine alone."""
    return f"{LOOPBACK}:{port}"


def _replica_line(group: int, name: str, keys: Sequence[str], addresses: Iterator[str]) -> str:
    ports = ", ".join(f'{key}: "{next(addresses)}"' for key in keys)
    return f"      - {{id: {name}, {ports}, folder: {folder_of_replica(group, name)}}}"


def folder_of_replica(group: int, name: str) -> str:
    """Return where a new cluster.yml has the data of a replica, relative to its own folder."""
    return f"group-{group}/{name}"


def _router_line(wanted: str | None, addresses: Iterator[str]) -> str:
    return f'  - {{grpc: "{wanted or next(addresses)}", link: "{next(addresses)}", metrics: "{next(addresses)}"}}'
