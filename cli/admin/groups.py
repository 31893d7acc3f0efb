"""`posting-engine groups`: the shard groups of a cluster, and one more."""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import click
import msgspec

from apps.common.cluster_file import FILE_NAME, REPLICA_NAMES, config_of, free_ports, group_lines, loopback
from apps.common.cluster_reader import ClusterReader, cluster_reader, reader_of
from apps.common.connection import Server, require_complete
from apps.common.event_stream import client_of, events_until_now, explained
from apps.common.output import json_option, print_json, print_table, say
from apps.common.target import Target
from apps.common.values import NS_PER_S, id_text, time_text
from cli.admin.ledgers import unfinished
from cli.cluster.kernels import compile_in_sight
from cli.cluster.up_state import write_atomically
from cli.options import TIME, server_options, with_cluster, with_server
from cli.security.certs import certify_new_groups
from engine.config import ClusterConfig, folder_of, group_config, load_config, parse_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, Client, EventKind, Unavailable
from postingengine.following import Wanted
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    GroupDescription,
    ReadSettingsRequest,
    UnreachableGroup,
)

# Which accounts make transfers cross groups, and what would spare that.

PARTNERS_MAX: Final = 100
"""More of them than that would make one group's work of what many share: such an account is split."""


class Crossing(NamedTuple):
    """What one account has part in."""

    account: bytes
    transfers: int
    """All of its own."""
    crossing: int
    """Those between groups, but for those that stand with an account named before."""
    partners: int
    """Accounts of other groups with which it has them."""

    @property
    def is_split_better(self) -> bool:
        """Whether a bucket in each group spares more than new accounts beside it."""
        return self.partners > PARTNERS_MAX


class Counted(NamedTuple):
    """All that was looked at."""

    transfers: int
    crossing: int
    accounts: list[Crossing]
    """Those that make most of them cross, first."""


def count(pairs: Iterable[tuple[bytes, bytes]], group_of: Callable[[bytes], int], most: int) -> Counted:
    """Count transfers, by their accounts; `most`: accounts to tell of."""
    together = Counter(pairs)
    apart = {pair: times for pair, times in together.items() if group_of(pair[0]) != group_of(pair[1])}
    found, left, own = list[Crossing](), dict(apart), _by_account(together)
    while left and len(found) < most:
        crossings = _by_account(left)
        account, crossing = max(crossings.items(), key=lambda one: (one[1], own[one[0]], one[0]))
        its = [pair for pair in left if account in pair]
        partners = {one for pair in its for one in pair} - {account}
        found.append(Crossing(account, own[account], crossing, len(partners)))
        for pair in its:
            del left[pair]
    return Counted(together.total(), sum(apart.values()), found)


def _by_account(pairs: Mapping[tuple[bytes, bytes], int]) -> Counter[bytes]:
    found = Counter[bytes]()
    for pair, times in pairs.items():
        for account in set(pair):
            found[account] += times
    return found


# One more shard group in a cluster.yml: its section is written where the others are, and all else stays as it is.

PORTS_A_REPLICA: Final = 4
_PORT: Final = re.compile(r":[ \t]*(\d+)")
_GROUPS: Final = re.compile(r"^groups:[ \t]*(#.*)?$", re.MULTILINE)
_NEXT_KEY: Final = re.compile(r"^[^\s#-]", re.MULTILINE)
_BETWEEN: Final = re.compile(r"(\n[ \t]*(#.*)?)*\n?$")
"""Blank lines and comments before a key belong to it."""


def add_group(path: Path, splits: int, replicas: int) -> int:
    """Write a new group into a cluster's file; return its number: `write_group`, with the next one."""
    group = len(load_config(path).groups)
    write_group(path, group, replicas, splits)
    return group


def write_group(path: Path, group: int, replicas: int, splits: int | None = None) -> None:
    """Write one more group, on free ports of this machine behind those that it has, into a cluster's file.

    splits: the group whose accounts it takes a half of; None: it has some. Raises `EngineStopped`, the file as it was.
    """
    config, text = load_config(path), path.read_text()
    taken = {int(number) for number in _PORT.findall(text)}  # nobody may listen there at this moment
    last = split_address(config.groups[-1].replicas[-1].grpc)[1]
    while last + 1 in taken:
        last += 1
    addresses = map(loopback, free_ports(PORTS_A_REPLICA * replicas, taken, after=last))
    section = group_lines(group, replicas, addresses, splits)
    new = _inserted(text, section)
    if new is None or not _is_added(config, new, path):
        words = f"{path} is not written as `posting-engine init` does: put this into its groups yourself"
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}:\n{section}")
    write_atomically(path, new)


def _inserted(text: str, section: str) -> str | None:
    """Return the file with a section behind its last group; None where that cannot be found."""
    begins = _GROUPS.search(text)
    if begins is None:
        return None
    following = _NEXT_KEY.search(text, begins.end())
    end = len(text) if following is None else following.start()
    between = _BETWEEN.search(text, begins.end(), end)
    end = end if between is None else between.start()
    return f"{text[:end]}\n{section}{text[end:] or chr(10)}"


def _is_added(before: ClusterConfig, text: str, path: Path) -> bool:
    """Whether a text says what the file did, and one group more."""
    try:
        after = parse_config(text.encode(), folder=folder_of(path), name=str(path))
    except EngineStopped:
        return False
    return msgspec.structs.replace(after, groups=after.groups[:-1]) == before


HOUR_NS: Final = 3600 * NS_PER_S
ACCOUNTS_MAX: Final = 10
IDS_MAX: Final = 8190
NUMBERS: Final = ("transfers", "crossing", "with accounts")


@click.group()
def groups() -> None:
    """List the shard groups, or add one to the running cluster."""


@groups.command("list")
@json_option
@with_cluster
def listed(cluster: ClusterReader, as_json: bool) -> None:
    """Show how many accounts each group has, and its share of all places for them."""
    found, silent = cluster.description.groups, {one.group for one in cluster.lacking}
    counts = [None if one.group in silent else one.accounts for one in found]
    if as_json:
        told = zip(found, counts, strict=True)
        print_json([{"group": one.group, "accounts": accounts, "slots": _slots(one)} for one, accounts in told])
    else:
        rows = [
            (str(one.group), "" if accounts is None else str(accounts), str(_slots(one)))
            for one, accounts in zip(found, counts, strict=True)
        ]
        print_table(["group", "accounts", "slots"], rows, numbers=["group", "accounts", "slots"])
        for one in found:
            for replica in one.replicas:
                if replica.copying:
                    say(f"replica {replica.replica} of group {one.group} {replica.copying}")
    require_complete(cluster.lacking)


@groups.command()
@click.option(
    "--replicas",
    type=click.IntRange(1, len(REPLICA_NAMES)),
    help="Replicas of the new group; without it, as many as the one that it splits has.",
)
@click.option("--split", type=click.IntRange(0), help="The group to take accounts of; without it, the one with most.")
@server_options
def add(target: Target, replicas: int | None, split: int | None) -> None:
    """Add a group to the running cluster: it takes over half of another one's accounts while both serve.

    Its section goes into the folder's cluster.yml, with ports of this machine: correct them first if its replicas run
    elsewhere. Then `posting-engine up --reload`; without `up`, give each router and node the new file, then the signal
    SIGUSR1, and start the new group's. It takes the accounts once all know it.
    """
    config = config_of(target.folder)
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        source = _source(config, cluster, split)
    replicas = replicas or len(group_config(config, source).replicas)
    group = add_group(target.folder / FILE_NAME, source, replicas)
    say(f"group {group} is in {target.folder / FILE_NAME}, and will take over half of group {source}'s accounts")
    certify_new_groups(config, target.folder)
    say(f"now run `posting-engine up --reload --folder {target.folder}`")
    say(f"`posting-engine groups list --folder {target.folder}` shows when it has them")


@groups.command()
@click.option("--from", "begin", type=TIME, help="Look at transfers since then.  [default: an hour ago]")
@click.option("--transfers", "most", type=click.IntRange(1), default=100_000, show_default=True, help="At most.")
@json_option
@with_server
def advise(server: Server, begin: int | None, most: int, as_json: bool) -> None:
    """Say which accounts make transfers cross groups, where they cost three times as much, and what would spare that.

    Accounts stay where they are. New ones can be made to live with another one, by the clients' `ids_near`; one that
    pays many is better split.
    """
    begin = time.time_ns() - HOUR_NS if begin is None else begin
    kinds, away = [EventKind.POST, EventKind.RESERVE], list[UnreachableGroup]()
    cluster = reader_of(server).wait_for_late()
    with explained(server), client_of(server) as client:
        with closing(events_until_now(client, cluster, begin, Wanted(kinds=kinds), away)) as told:
            pairs = [(bytes(one.debit), bytes(one.credit)) for one in islice(told, most)]
        counted = _count(client, pairs, _places(server))
    if as_json:
        print_json({**counted._asdict(), "accounts": [_crossing_json(one) for one in counted.accounts]})
    else:
        rows = [(id_text(one.account), *map(str, one[1:]), _advice(one)) for one in counted.accounts]
        print_table(["account", "transfers", "crossing", "with accounts", "advice"], rows, numbers=NUMBERS)
        say(
            f"of {counted.transfers} transfers since {time_text(begin)}, {counted.crossing} were between accounts"
            " that live in different groups now"
        )
    require_complete(away)


def _count(client: Client, pairs: list[tuple[bytes, bytes]], group_of: Callable[[bytes], int]) -> Counted:
    """Count without the transfers of split accounts, which cross no groups."""
    busiest = Counter(account for pair in pairs if group_of(pair[0]) != group_of(pair[1]) for account in pair)
    asked = [account for account, _ in busiest.most_common(IDS_MAX)]
    try:
        states = client.accounts(asked) if asked else []
    except Unavailable as fault:
        raise EngineStopped(ExitCode.UNREACHABLE, f"which accounts are split is not known: {fault}") from fault
    split = {bytes(one.id) for one in states if one is not None and AccountFlag.BUCKET in one.flags}
    counted = count([one for one in pairs if split.isdisjoint(one)], group_of, ACCOUNTS_MAX)
    return counted._replace(transfers=len(pairs))


def _places(server: Server) -> Callable[[bytes], int]:
    """Return what tells the group of an account."""
    compile_in_sight()
    from engine.core.placement import slot_of

    settings = {one.name: one.value for one in server.ask(server.admin.ReadSettings, ReadSettingsRequest()).settings}
    seed, placed_by = int(settings["hash_seed"]), int(settings["placement_hash"])
    described = server.ask(server.admin.DescribeCluster, DescribeClusterRequest())
    parts = [(one.group, part) for one in described.groups for part in one.slots]
    owners = {slot: group for group, part in parts for slot in range(part.first, part.last + 1)}
    return cache(lambda account: owners.get(slot_of(account, seed, placed_by), -1))


def _advice(one: Crossing) -> str:
    return "split it" if one.is_split_better else "make new accounts near it"


def _crossing_json(one: Crossing) -> dict[str, object]:
    return {**one._asdict(), "account": id_text(one.account), "advice": "split" if one.is_split_better else "near"}


def _source(config: ClusterConfig, cluster: ClusterReader, wanted: int | None) -> int:
    """Return the group to split; raises `EngineStopped` if none may be now."""
    described = {one.group: one for one in cluster.description.groups}
    if cluster.lacking:
        raise unfinished("no group is added", cluster.lacking)
    if cluster.description.cluster_id != config.cluster_id:
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, "the server is of another cluster than the folder's cluster.yml")
    if not config.routers:
        words = "only routers know which group has an account: add one to cluster.yml, and let callers use it"
        raise EngineStopped(ExitCode.REFUSED, words)
    if config.standby is not None:
        raise EngineStopped(
            ExitCode.REFUSED, "a standby has the groups of the cluster that it follows: promote it first"
        )
    waiting = [one.group for one in config.groups if one.group not in described or not described[one.group].slots]
    if waiting:
        words = f"group {waiting[0]} of cluster.yml has no accounts yet: wait until `groups list` shows some"
        raise EngineStopped(ExitCode.REFUSED, words)
    if wanted is not None and wanted not in described:
        known = ", ".join(map(str, described))
        raise EngineStopped(ExitCode.USAGE, f"the cluster has no group {wanted}; it has {known}")
    return max(described.values(), key=lambda one: one.accounts).group if wanted is None else wanted


def _slots(group: GroupDescription) -> int:
    return sum(one.last - one.first + 1 for one in group.slots)
