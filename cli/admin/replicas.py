"""The `replicas`, `lead` and `replace` commands, which change a group's voters, its leader or a lost data folder."""

import errno
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from engine.config import ClusterConfig, group_config, load_config, replica_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists, is_dir, is_file
from engine.rpc.sockets import open_blocking_channel
from engine.storage.files import folder_contents
from operations.common.cluster_file import FILE_NAME, find_bind_error
from operations.common.cluster_reader import groups_without_majority
from operations.common.connection import Server, format_unreachable_group
from operations.common.credentials import load_operator_credentials
from operations.common.output import print_line, print_note
from operations.local_cluster.up_state import LOGS_FOLDER, find_supervisor_pid
from operations.options.common import folder_option, process_config_option, with_server
from postingengine.v1.admin_service_pb2 import (
    ChangeReplicasRequest,
    DescribeClusterRequest,
    ReplicaDescription,
    ReplicaRole,
    TransferLeadershipRequest,
)
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from router.admin.replicas import assess_voters, collect_self_reports

POLL_INTERVAL_S: Final = 0.1
PROGRESS_INTERVAL_S: Final = 1.0


@click.command()
@click.argument("replicas", nargs=-1, required=True)
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="Number of the group.")
@with_server
def replicas(server: Server, replicas: tuple[str, ...], group: int) -> None:
    """Set the voting replicas of a group.

    Afterwards, exactly REPLICAS elect the group's leader and acknowledge its writes. Each must already be in
    cluster.yml, and its node must be running. A new voter gets its vote after it has caught up, and the others lose
    theirs one at a time while the group keeps serving.

    If the command is interrupted, run it again to continue. It is refused if too few of REPLICAS are up and have disk
    space.

    `set-voters` is an alias of `replicas`.

    Example: `posting-engine replicas a b d --group 0`
    """
    _require_majority(server, group)
    request = ChangeReplicasRequest(group=group, replicas=replicas)
    voters: tuple[str, ...] = ()
    waiter = ProgressWaiter(group, server.deadline_s)
    while True:
        change = server.call(server.admin.ChangeReplicas, request)
        if tuple(change.replicas) != voters:
            voters, waiter.last_progress_s = tuple(change.replicas), time.monotonic()
            if change.waits_for and set(voters) != set(replicas):
                print_line(f"group {group} is decided by {', '.join(voters)}")
        if not change.waits_for:
            print_line(f"group {group} is decided by {', '.join(voters)}")
            if len(voters) == 2:
                print_line("note: two replicas tolerate no failure, because both must acknowledge each write")
            return
        if not waiter.wait_for_next_poll(change.waits_for):
            message = (
                f"the change of replicas is unfinished, because group {group} waits for {change.waits_for}: fix that, "
                "then run this command again"
            )
            raise EngineStopped(ExitCode.REFUSED, message)


class ProgressWaiter:
    """Paces the polling of a leader, prints what the group is waiting for, and detects a lack of progress."""

    def __init__(self, group: int, deadline_s: float) -> None:
        self._group, self._deadline_s = group, deadline_s
        self._waits_for = self._last_printed = ""
        self.last_progress_s = time.monotonic()
        self._next_print_s = self.last_progress_s

    def wait_for_next_poll(self, waits_for: str) -> bool:
        """Sleep until the next poll of the group's leader and return True, or return False if progress has stalled.

        Progress has stalled if `waits_for`, the leader's description of what it is waiting for, has not changed within
        the deadline.
        """
        now_s = time.monotonic()
        if waits_for != self._waits_for:
            self._waits_for, self.last_progress_s = waits_for, now_s
        elif now_s + POLL_INTERVAL_S - self.last_progress_s > self._deadline_s:
            return False
        if waits_for not in {"", self._last_printed} and now_s >= self._next_print_s:
            self._last_printed, self._next_print_s = waits_for, now_s + PROGRESS_INTERVAL_S
            print_note(f"Group {self._group} waits for {waits_for}.")
        time.sleep(POLL_INTERVAL_S)
        return True


def _require_majority(server: Server, group: int) -> None:
    """Raise `EngineStopped` if the group has no majority, because waiting for a leader would then be pointless.

    The leader performs all other checks.
    """
    description = server.call(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))
    for unreachable_group in description.unreachable:
        if unreachable_group.group == group and group in groups_without_majority(description):
            raise EngineStopped(
                ExitCode.UNREACHABLE, f"nothing was changed: {format_unreachable_group(unreachable_group)}"
            )


UNRESPONSIVE_SUFFIXES: Final = (" to be up", " to answer")
"""Endings of a leader's progress message (`waits_for`) that mean that the leader cannot reach the replica."""


@click.command()
@click.argument("replica")
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="Number of the group.")
@with_server
def lead(server: Server, replica: str, group: int) -> None:
    """Transfer a group's leadership to a replica.

    Use it, for example, before maintenance on the leader's machine. REPLICA takes over within milliseconds after it is
    ready to serve. Until then, the current leader keeps serving and the command prints what it is waiting for. The
    command gives up if nothing changes for --deadline seconds.

    The transfer is refused if REPLICA is down. It is also refused if REPLICA has a full disk, a wrong clock or damaged
    data while another replica is healthy.
    """
    _require_majority(server, group)
    transfer_leadership(server, replica, group, is_starting=False)
    print_line(f"Replica {replica} leads group {group}.")


def transfer_leadership(server: Server, replica: str, group: int, *, is_starting: bool = True) -> None:
    """Transfer leadership to `replica` and wait until it leads. Raises `EngineStopped` (REFUSED) if progress stops.

    If `is_starting` is set, keep waiting while the leader cannot reach the replica.
    """
    request = TransferLeadershipRequest(group=group, replica=replica)
    waiter = ProgressWaiter(group, server.deadline_s)
    while (response := server.call(server.admin.TransferLeadership, request)).leader != replica:
        if response.waits_for.endswith(UNRESPONSIVE_SUFFIXES) and not is_starting:
            problem = (
                f"replica {replica} of group {group} did not take over, because the leader, replica {response.leader}"
            )
            raise EngineStopped(
                ExitCode.REFUSED, f"{problem}, cannot reach it: start replica {replica}, or see `describe`"
            )
        if not waiter.wait_for_next_poll(response.waits_for):
            leader_status = (
                f"replica {response.leader} is still the leader" if response.leader else "no leader is known"
            )
            reason = "check the replicas with `posting-engine describe`"
            if response.waits_for:
                reason = f"the group waits for {response.waits_for}"
            message = f"replica {replica} of group {group} did not take over, and {leader_status}: {reason}"
            raise EngineStopped(ExitCode.REFUSED, message)


PEER_STATUS_TIMEOUT_S: Final = 2.0


@click.command()
@folder_option
@process_config_option
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="Number of the group.")
@click.option("--replica", required=True, help="The replica whose data folder is lost.")
def replace(folder: Path, config_path: Path, group: int, replica: str) -> None:
    """Replace a replica's lost data folder.

    Prepares the replica's empty folder as the successor of the lost one. Use it only if the old folder is permanently
    gone and the group's other replicas are available. The old folder can never be used again after the successor has
    contacted a leader.

    The replica then joins as a learner and copies everything from the leader. It neither votes nor counts toward the
    quorum until it has caught up.

    The command refuses a folder that is not empty, unless it holds only the leftovers of a start that exited with
    DATA_MISSING. It also refuses if the other replicas report that they cannot elect a leader without this one.
    """
    config_path = _choose_config_path(folder, config_path)
    config = load_config(config_path)
    section = replica_config(config, group, replica)
    replicas = tuple(member.id for member in group_config(config, group).replicas)
    if len(replicas) == 1:
        message = f"group {group} has one replica: no other copy of its data exists, so `restore` a backup"
        raise EngineStopped(ExitCode.REFUSED, message)
    folder = Path(section.folder)
    if is_listening(section.grpc):
        problem = f"replica {replica} of group {group} is running at {section.grpc} and has its data"
        remedy = "to give it another disk, stop it, and name an empty folder there in cluster.yml; then run this again"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: it needs no replacement; {remedy}")
    contents = folder_contents(folder)
    if contents and not _is_unused(folder):
        problem = (
            f"{folder} already holds a replica's data, so the replica can start without `replace`: if the data is "
            "damaged"
        )
        raise EngineStopped(ExitCode.REFUSED, f"{problem}, name an empty folder in {config_path}, then run this again")
    _require_electable_majority(group, replica, _fetch_peer_statuses(config, group, replica))
    for entry in contents:
        shutil.rmtree(entry) if is_dir(entry) else entry.unlink()
    # Imported late so that `--help` does not load the compiled kernels.
    from engine.replication.raft.boot import ReplicaPlacement, prepare_replacement
    from engine.service.replica_identity import LOG_FOLDER

    try:
        (folder / LOG_FOLDER).mkdir(parents=True)
    except FileExistsError as error:
        message = f"another process is preparing {folder}: wait for that process to finish"
        raise EngineStopped(ExitCode.REFUSED, message) from error
    prepare_replacement(ReplicaPlacement(config.cluster_id, group, replica, replicas), folder / LOG_FOLDER)
    click.echo(f"{folder} stands in for the lost folder of replica {replica}: start the node now.")
    click.echo(f"It gets its data from the rest of group {group}: if most of that is lost, too, `restore` a backup.")


def _fetch_peer_statuses(config: ClusterConfig, group: int, replica: str) -> list[ReplicaDescription]:
    """Return the status that the group's other replicas report, omitting those that cannot be reached from here."""
    try:
        credentials = load_operator_credentials(config)
    except EngineStopped:  # A node's machine may have no operator certificate.
        return []
    addresses = [member.grpc for member in group_config(config, group).replicas if member.id != replica]
    with ExitStack() as stack:
        stubs = [
            AdminServiceStub(stack.enter_context(open_blocking_channel(address, credentials))) for address in addresses
        ]
        calls = [stub.DescribeCluster.future(DescribeClusterRequest(), timeout=PEER_STATUS_TIMEOUT_S) for stub in stubs]
        responses = {
            address: call.result() for address, call in zip(addresses, calls, strict=True) if not call.exception()
        }
    return collect_self_reports(
        group,
        {address: response for address, response in responses.items() if response.cluster_id == config.cluster_id},
    )


def _require_electable_majority(group: int, replica: str, others: list[ReplicaDescription]) -> None:
    """Raise `EngineStopped` if the group's other replicas could never elect a leader, because the replacement replica
    must copy its data from a leader.
    """
    if any(other_replica.role == ReplicaRole.REPLICA_ROLE_LEADER for other_replica in others):
        return
    voters, empty_voters = assess_voters(others)
    intact_voters = [voter for voter in voters if voter not in {replica, *empty_voters}]
    if voters and 2 * len(intact_voters) <= len(voters):
        problem = (
            f"without replica {replica}, no majority of the voters of group {group} ({', '.join(voters)}) still has "
            "its data"
        )
        remedy = "recover the replica's data folder, or `restore` a backup"
        raise EngineStopped(
            ExitCode.REFUSED, f"{problem}, so no leader can be elected to copy the data to a replacement: {remedy}"
        )


def _choose_config_path(folder: Path, config_path: Path) -> Path:
    """Choose which cluster.yml to use, given the `--config` and `--folder` options.

    An explicit option wins. Otherwise the file in the default folder is used in two cases: `up` is running that
    cluster, or the default `--config` file does not exist. The order matters because a source checkout has an example
    ./cluster.yml that names the same data folders.
    """
    context = click.get_current_context()
    if context.get_parameter_source("config_path") is not ParameterSource.DEFAULT:
        return config_path
    is_folder_explicit = context.get_parameter_source("folder") is not ParameterSource.DEFAULT
    prefers_folder = exists(folder / FILE_NAME) and (
        not exists(config_path) or find_supervisor_pid(folder / LOGS_FOLDER)
    )
    return folder / FILE_NAME if is_folder_explicit or prefers_folder else config_path


def is_listening(address: str) -> bool:
    """Return whether a process listens on a local address. The result is False for another machine's address."""
    error = find_bind_error(*split_address(address))
    return error is not None and error.errno == errno.EADDRINUSE


def _is_unused(folder: Path) -> bool:
    """Return whether a replica's data folder holds only the leftovers of a refused start: no Raft vote, no log record
    and no ledger data.
    """
    from engine.replication.inspection import is_unused
    from engine.service.replica_identity import LOG_FOLDER
    from engine.storage.folder import IDENTITY_FILE, open_existing
    from engine.storage.store import Store

    if not is_file(folder / IDENTITY_FILE) or not is_dir(folder / LOG_FOLDER):
        return False
    with open_existing(folder) as data_folder:
        if is_dir(data_folder.store):
            store = Store(data_folder.store, readonly=True)
            try:
                if store.head().log_index:
                    return False
            finally:
                store.close()
        return is_unused(folder / LOG_FOLDER)
