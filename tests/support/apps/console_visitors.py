"""Fixtures for visiting the console of a secure cluster."""

from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.common.credentials import OPERATOR
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import Running
from tests.support.clusters.running_node import CLUSTER_ID

GRANTED = {
    OPERATOR: {"admin": 0, "accounts": 0, "post": 0, "read": 0, "audit": 0},
    "reader": {"read": 1},
    "auditor": {"audit": 0},
    "dollars": {"read": 2, "audit": 2},
    "nobody": {},
}
"""Maps each client name to its roles and the ledger of each role. The console itself connects as the operator."""


async def grant_roles(cluster: Running) -> None:
    granted = [
        RoleGrant(name=spiffe_uri(CLUSTER_ID, client_name(name)), role=role, ledger=ledger)
        for name, roles in GRANTED.items()
        for role, ledger in roles.items()
    ]
    granted.append(RoleGrant(name="pay.example", role="read", ledger=1))
    await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=granted, policy="enforced"))
