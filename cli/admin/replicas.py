"""`posting-engine replicas`: choose which replicas decide in a group."""

import errno
import shutil
import socket
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from apps.common.cluster_file import FILE_NAME
from apps.common.cluster_reader import without_majority
from apps.common.connection import Server, missing_sentence
from apps.common.credentials import own_credentials
from apps.common.output import say
from cli.cluster.up import LOGS_FOLDER
from cli.cluster.up_state import supervisor_of
from cli.options import folder_option, process_config_option, with_server
from engine.config import ClusterConfig, group_config, load_config, replica_config, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from engine.rpc.sockets import open_blocking_channel
from engine.storage.files import folder_contents
from postingengine.v1.admin_service_pb2 import (
    ChangeReplicasRequest,
    DescribeClusterRequest,
    ReplicaDescription,
    ReplicaRole,
    TransferLeadershipRequest,
)
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from router.replicas import electors, own_words

PAUSE_S: Final = 0.1
SAY_EVERY_S: Final = 1.0


@click.command()
@click.argument("replicas", nargs=-1, required=True)
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="The group.")
@with_server
def replicas(server: Server, replicas: tuple[str, ...], group: int) -> None:
    """Let REPLICAS, and no others, elect their group's leader and acknowledge what it logs.

    Each is in cluster.yml already, and its node runs. It gets a vote once it has what the leader has, and others lose
    theirs one by one, while the group serves. Interrupted, or ended early, it goes on when it is run again. Refused
    where too few of REPLICAS are up, or have room.
    """
    _require_majority(server, group)
    request = ChangeReplicasRequest(group=group, replicas=replicas)
    voters: tuple[str, ...] = ()
    waiting = Waiting(group, server.deadline_s)
    while True:
        change = server.ask(server.admin.ChangeReplicas, request)
        if tuple(change.replicas) != voters:
            voters, waiting.moved_s = tuple(change.replicas), time.monotonic()
            if change.waits_for and set(voters) != set(replicas):
                say(f"group {group} is decided by {', '.join(voters)}")
        if not change.waits_for:
            say(f"group {group} is decided by {', '.join(voters)}")
            if len(voters) == 2:
                say("note: two replicas are no better than one, as both must acknowledge")
            return
        if not waiting.goes_on(change.waits_for):
            message = f"group {group} waits for {change.waits_for}: see to that, then run this command again"
            raise EngineStopped(ExitCode.REFUSED, message)


class Waiting:
    """Between two questions to a leader: says what its group waits for, as long as that changes."""

    def __init__(self, group: int, deadline_s: float) -> None:
        self._group, self._deadline_s = group, deadline_s
        self._waits_for = self._said = ""
        self.moved_s = time.monotonic()
        self._say_at_s = self.moved_s

    def goes_on(self, waits_for: str) -> bool:
        """Pause, unless nothing has changed for as long as the deadline."""
        now_s = time.monotonic()
        if waits_for != self._waits_for:
            self._waits_for, self.moved_s = waits_for, now_s
        elif now_s + PAUSE_S - self.moved_s > self._deadline_s:
            return False
        if waits_for not in {"", self._said} and now_s >= self._say_at_s:
            self._said, self._say_at_s = waits_for, now_s + SAY_EVERY_S
            click.echo(as_text(f"Group {self._group} waits for {waits_for}."), err=True)
        time.sleep(PAUSE_S)
        return True


def _require_majority(server: Server, group: int) -> None:
    """Raise `EngineStopped` where it is in vain to wait for a leader. All else that is refused, the leader refuses."""
    described = server.ask(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))
    for missing in described.unreachable:
        if missing.group == group and group in without_majority(described):
            raise EngineStopped(ExitCode.UNREACHABLE, f"nothing is changed: {missing_sentence(missing)}")


# `posting-engine lead`: let another replica lead its group.

SILENT: Final = (" to be up", " to answer")
"""How `waits_for` ends where the leader does not hear the replica."""


@click.command()
@click.argument("replica")
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="The group.")
@with_server
def lead(server: Server, replica: str, group: int) -> None:
    """Let REPLICA lead its group, before its leader's machine is worked on for example.

    It takes over within milliseconds once it can serve. Until then the present leader leads on, and this command says
    what it waits for. It ends when that has not changed for as long as --deadline. Refused where REPLICA is down, or
    has a full disk, a wrong clock or damage while another one has not.
    """
    _require_majority(server, group)
    hand_over(server, replica, group, is_starting=False)
    say(f"Replica {replica} leads group {group}.")


def hand_over(server: Server, replica: str, group: int, *, is_starting: bool = True) -> None:
    """Return once a replica leads its group; raise `EngineStopped` (REFUSED) where nothing brings it nearer to that.
    is_starting: it is waited for also while its leader does not hear it."""
    request = TransferLeadershipRequest(group=group, replica=replica)
    waiting = Waiting(group, server.deadline_s)
    while (told := server.ask(server.admin.TransferLeadership, request)).leader != replica:
        if told.waits_for.endswith(SILENT) and not is_starting:
            words = f"replica {replica} of group {group} did not take over, as replica {told.leader}, which leads on"
            raise EngineStopped(ExitCode.REFUSED, f"{words}, does not hear it: start it, or see `describe`")
        if not waiting.goes_on(told.waits_for):
            who = f"replica {told.leader} leads on" if told.leader else "nobody is known to lead"
            why = f"the group waits for {told.waits_for}" if told.waits_for else "look at both with `describe`"
            message = f"replica {replica} of group {group} did not take over, and {who}: {why}"
            raise EngineStopped(ExitCode.REFUSED, message)


# `posting-engine replace`: make an empty data folder the successor of a lost replica's.

OTHERS_S_MAX: Final = 2.0


@click.command()
@folder_option
@process_config_option
@click.option("--group", type=click.IntRange(0), default=0, show_default=True, help="The group.")
@click.option("--replica", required=True, help="The replica whose data folder is lost.")
def replace(folder: Path, config_path: Path, group: int, replica: str) -> None:
    """Make the empty data folder of a replica the successor of the one that was lost.

    Only where the old folder is gone for good, and the group's other replicas are there. The replica then joins as a
    learner and gets everything from the leader; until it has it all, it neither votes nor counts. A folder that holds
    anything is refused, unless it is what a start left there that ended with DATA_MISSING. Refused, too, where the
    others say that they could never elect a leader without it. The old folder is void once the successor has run
    beside a leader.
    """
    config_path = _file_meant(folder, config_path)
    config = load_config(config_path)
    section = replica_config(config, group, replica)
    replicas = tuple(one.id for one in group_config(config, group).replicas)
    if len(replicas) == 1:
        message = f"group {group} has one replica: nothing can stand in for its data, restore the folder from a backup"
        raise EngineStopped(ExitCode.REFUSED, message)
    folder = Path(section.folder)
    if is_listening(section.grpc):
        words = f"replica {replica} of group {group} runs, at {section.grpc}, and has its data"
        mend = "to give it another disk, stop it, and name an empty folder there in cluster.yml; then run this again"
        raise EngineStopped(ExitCode.REFUSED, f"{words}: nothing is to be replaced; {mend}")
    held = folder_contents(folder)
    if held and not _is_unused(folder):
        words = f"{folder} holds data of a replica, which starts with it as it is: if it was found damaged"
        raise EngineStopped(ExitCode.REFUSED, f"{words}, name an empty folder in {config_path}, then run this again")
    _require_electors(group, replica, _others(config, group, replica))
    for one in held:
        shutil.rmtree(one) if one.is_dir() else one.unlink()
    # Imported here: `--help` must not wait for the compiled kernels.
    from engine.replication.raft.boot import Placement, prepare_replacement
    from engine.service.group_log import LOG_FOLDER

    try:
        (folder / LOG_FOLDER).mkdir(parents=True)
    except FileExistsError as error:
        message = f"somebody else prepares {folder} at this moment: let one of you go on"
        raise EngineStopped(ExitCode.REFUSED, message) from error
    prepare_replacement(Placement(config.cluster_id, group, replica, replicas), folder / LOG_FOLDER)
    click.echo(f"{folder} stands in for the lost folder of replica {replica}: start the node now.")
    click.echo(f"It gets its data from the rest of group {group}: if most of that is lost, too, `restore` a backup.")


def _others(config: ClusterConfig, group: int, replica: str) -> list[ReplicaDescription]:
    """Return what the other replicas of a group say of themselves, as far as they answer who asks from here."""
    try:
        credentials = own_credentials(config)
    except EngineStopped:  # a node's machine needs no operator's certificate
        return []
    addresses = [one.grpc for one in group_config(config, group).replicas if one.id != replica]
    with ExitStack() as stack:
        stubs = [AdminServiceStub(stack.enter_context(open_blocking_channel(one, credentials))) for one in addresses]
        asked = [one.DescribeCluster.future(DescribeClusterRequest(), timeout=OTHERS_S_MAX) for one in stubs]
        said = {address: one.result() for address, one in zip(addresses, asked, strict=True) if not one.exception()}
    return own_words(group, {address: one for address, one in said.items() if one.cluster_id == config.cluster_id})


def _require_electors(group: int, replica: str, others: list[ReplicaDescription]) -> None:
    """Raise `EngineStopped` where no leader can ever give a successor its data."""
    if any(one.role == ReplicaRole.REPLICA_ROLE_LEADER for one in others):
        return
    voters, empty = electors(others)
    left = [one for one in voters if one not in {replica, *empty}]
    if voters and 2 * len(left) <= len(voters):
        words = f"of {', '.join(voters)}, which vote in group {group}, no majority has its data without {replica}"
        mend = "bring its folder back, or `restore` a backup"
        raise EngineStopped(ExitCode.REFUSED, f"{words}, so no leader could fill a successor: {mend}")


def _file_meant(folder: Path, config_path: Path) -> Path:
    """Return the file that is named. Where none is, that of the usual folder, as for other commands, if `up` runs it or
    there is no other: a checkout has an example at the usual place of --config, with the same data folders."""
    context = click.get_current_context()
    if context.get_parameter_source("config_path") is not ParameterSource.DEFAULT:
        return config_path
    is_named = context.get_parameter_source("folder") is not ParameterSource.DEFAULT
    is_meant = (folder / FILE_NAME).exists() and (not config_path.exists() or supervisor_of(folder / LOGS_FOLDER))
    return folder / FILE_NAME if is_named or is_meant else config_path


def is_listening(address: str) -> bool:
    """Whether somebody listens at an address of this machine; of another one's nothing is known here."""
    host, port = split_address(address)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
        return False


def _is_unused(folder: Path) -> bool:
    """Whether a folder has only what a start leaves that the other replicas refuse: no vote, no record, no row."""
    from engine.replication.inspection import is_unused
    from engine.service.group_log import LOG_FOLDER
    from engine.storage.folder import IDENTITY_FILE, open_existing
    from engine.storage.store import Store

    if not (folder / IDENTITY_FILE).is_file() or not (folder / LOG_FOLDER).is_dir():
        return False
    with open_existing(folder) as opened:
        if opened.store.is_dir():
            store = Store(opened.store, readonly=True)
            try:
                if store.head().log_index:
                    return False
            finally:
                store.close()
        return is_unused(folder / LOG_FOLDER)
