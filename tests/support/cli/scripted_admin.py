"""A fake AdminService with canned responses, for testing how commands present them."""

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
from click.testing import CliRunner
from google.protobuf.message import Message
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ReplicaRole,
    UnreachableGroup,
)
from postingengine.v1.types_pb2 import Ledger
from tests.support.ports import free_address

SERVICE = "postingengine.v1.AdminService"


def leader(group: int, **fields: object) -> GroupDescription:
    """Describe a group whose only replica is its leader."""
    own = ReplicaDescription(
        replica="a", address=f"h{group}:1", role=ReplicaRole.REPLICA_ROLE_LEADER, term=3, applied_index=15, version="1"
    )
    return GroupDescription(group=group, leader="a", replicas=[own], **fields)  # type: ignore[arg-type]


def described(*groups: GroupDescription, missing: tuple[UnreachableGroup, ...] = ()) -> DescribeClusterResponse:
    """Describe a cluster with the given groups and one ledger, EUR."""
    ledgers = [Ledger(ledger=1, code="EUR", scale=2)]
    return DescribeClusterResponse(cluster_id="c", groups=groups, ledgers=ledgers, unreachable=missing)


def run(command: str, answers: Mapping[str, Message], *options: str) -> tuple[str, ExitCode]:
    """Run a command against canned responses, keyed by RPC name, and return its output and exit code."""
    with serving(answers) as address:
        done = CliRunner().invoke(posting_engine, [command, "--server", address, *options], standalone_mode=False)
    if isinstance(done.exception, EngineStopped):
        return done.stdout, done.exception.code
    if done.exception is not None:
        raise done.exception
    return done.stdout, ExitCode.OK


@contextmanager
def serving(answers: Mapping[str, Message]) -> Iterator[str]:
    """Yield the address of a server that implements only the given AdminService RPCs."""

    def handler(answer: Message) -> grpc.RpcMethodHandler[bytes, bytes]:
        return grpc.unary_unary_rpc_method_handler(lambda _, __: answer.SerializeToString())

    handlers = {rpc: handler(answer) for rpc, answer in answers.items()}
    server, address = grpc.server(ThreadPoolExecutor(4)), free_address()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    alive = health.HealthServicer()
    alive.set("", health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(alive, server)
    server.add_insecure_port(address)
    server.start()
    try:
        yield address
    finally:
        server.stop(0).wait()
