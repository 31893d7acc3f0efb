"""A secure cluster of two groups in which `maker` needs approval for everything, and `checker` may approve."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from engine.core.roles import NEEDING_APPROVAL
from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.common.credentials import OPERATOR
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Account, AsyncClient, id_of_name
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, write_cluster
from tests.support.ports import free_address
from tests.support.security.owned_cluster import open_client
from tests.support.security.secure_cluster import DAYS, secured, shown_by
from tests.support.security.tokens import write_keys

GRANTS = {
    OPERATOR: [(role, 0) for role in ("admin", "read", "post", "accounts", "audit", "operate")],
    "maker": [("read", 0), *((role, 0) for role in NEEDING_APPROVAL.values())],
    "checker": [("approve", 0), ("read", 0)],
    "both": [("approve", 0), ("post:needs-approval", 0)],
    "teller": [("post:needs-approval", 1), ("read", 0)],
    "dollar-checker": [("approve", 2)],
    "shop": [("read", 0), ("post", 0)],
}
DOLLARS, MORE_DOLLARS = id_of_name("dollars"), id_of_name("more-dollars")


def name_caller(caller: str) -> str:
    return spiffe_uri(CLUSTER_ID, client_name(caller))


def grant(caller: str, role: str, ledger: int = 0) -> RoleGrant:
    return RoleGrant(name=name_caller(caller), role=role, ledger=ledger)


class Bank:
    """The cluster with a client for each caller. The accounts `payer` and `payee` are in different groups."""

    def __init__(self, cluster: Running, clients: dict[str, AsyncClient], folder: Path) -> None:
        self.cluster, self.clients, self.folder = cluster, clients, folder
        self.maker, self.checker, self.operator = clients["maker"], clients["checker"], clients[OPERATOR]
        (self.payer,), (self.payee,) = cluster.accounts(0), cluster.accounts(1)

    async def change_roles(self, **fields: object) -> None:
        await self.cluster.node.admin.ChangeRoles(ChangeRolesRequest(**fields))


@asynccontextmanager
async def approval_cluster(folder: Path) -> AsyncIterator[Bank]:
    """Run the cluster. Its operator can still change roles alone."""
    config = two_groups(folder)
    config = replace(config, routers=(replace(config.routers[0], tokens=free_address()),), unique_ids=True)
    config = secured(config, folder)
    write_cluster(config, folder)
    issue_certificates(folder / "certificates", CLUSTER_ID, build_client_specs(GRANTS.keys() - {"shop"}), DAYS)
    write_keys(folder / "certificates")
    async with (
        running(config, shown_by(config, client_name(OPERATOR)).credentials) as cluster,
        AsyncExitStack() as stack,
    ):
        grants = [grant(caller, role, ledger) for caller, roles in GRANTS.items() for role, ledger in roles]
        await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=grants, policy="enforced"))
        clients = {name: open_client(cluster, AsyncClient, name) for name in GRANTS}
        for client in clients.values():
            stack.push_async_callback(client.close)
        bank = Bank(cluster, clients, folder)
        await bank.operator.create_accounts(
            [
                Account(bank.payer, "EUR"),
                Account(bank.payee, "EUR"),
                Account(DOLLARS, "USD"),
                Account(MORE_DOLLARS, "USD"),
            ]
        )
        yield bank
