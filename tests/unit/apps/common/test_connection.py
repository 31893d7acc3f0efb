"""Tests that a command asks for an upgrade when the server does not implement an RPC."""

import pytest

from apps.common.connection import Server
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.admin_service_pb2 import AuditRequest
from tests.support.scripted_admin import serving


def test_a_server_of_an_earlier_version_is_to_be_upgraded() -> None:
    with serving({}) as address, Server(address, 10.0) as server, pytest.raises(EngineStopped) as stopped:
        server.ask(server.admin.Audit, AuditRequest())
    assert stopped.value.code is ExitCode.REFUSED
    assert (
        str(stopped.value)
        == f"{address} does not support this request: upgrade it or, if it is a node, connect to a router"
    )
