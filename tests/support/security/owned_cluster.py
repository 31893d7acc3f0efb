"""A secure cluster in which the caller `cards` is limited to its own accounts, next to those of another owner.

Every id and text of the other owner contains `SECRET`, and its balance is `HIDDEN_AMOUNT`.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from click.testing import CliRunner
from msgspec.structs import replace

from cli.main import posting_engine
from engine.core.roles import PER_OWNER_ROLES
from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.common.credentials import OPERATOR
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, OwnerGrant, RoleGrant
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, Node, channel_to, transfer, write_cluster
from tests.support.ports import free_address
from tests.support.security.secure_cluster import DAYS, secured, shown_by
from tests.support.security.tokens import write_keys

SECRET = "SECRET"
HIDDEN_AMOUNT = 7_654_321
CALLERS = ("cards", "mixed", "other", "north", "north-2", "south")
CARDS = spiffe_uri(CLUSTER_ID, client_name("cards"))


def make_id(text: str) -> bytes:
    return text.encode().ljust(16, b".")


CARD, OTHER_CARDS = make_id("card"), [make_id(f"card{number}") for number in range(6)]
FEES, UNOWNED, DOLLARS = make_id("fees"), make_id("unowned"), make_id("dollars")
OWN_PAYMENT, OWN_HOLD, INCOMING = make_id("payment"), make_id("hold"), make_id("incoming")


class Target(NamedTuple):
    """The ids and the text that an attempt names."""

    account: bytes
    partner: bytes
    payment: bytes
    hold: bytes
    text: str


def name_target(text: str) -> Target:
    return Target(*(make_id(f"{text}-{kind}") for kind in ("a", "b", "payment", "hold")), text)


FOREIGN, MISSING = name_target(SECRET), name_target("UNUSED")


@asynccontextmanager
async def owned_cluster(folder: Path) -> AsyncIterator[Running]:
    """Run the cluster, and yield it with the rights of an operator who may do everything."""
    config = two_groups(folder)
    groups = [replace(group, replicas=(replace(group.replicas[0], callers=free_address()),)) for group in config.groups]
    config = replace(config, groups=tuple(groups), routers=(replace(config.routers[0], tokens=free_address()),))
    config = secured(replace(config, unique_ids=True), folder)
    write_cluster(config, folder)
    issue_certificates(folder / "certificates", CLUSTER_ID, build_client_specs([OPERATOR, *CALLERS]), DAYS)
    write_keys(folder / "certificates")
    async with running(config, shown_by(config, client_name(OPERATOR)).credentials) as cluster:
        await _write_history(cluster)
        await cluster.node.admin.ChangeRoles(_build_roles())
        yield cluster


@asynccontextmanager
async def connect(cluster: Running, caller: str = "cards", address: str = "") -> AsyncIterator[Node]:
    """Connect to the router, or to `address`, with a caller's certificate."""
    address = address or cluster.node.address
    async with channel_to(address, shown_by(cluster.config, client_name(caller)).credentials) as channel:
        yield Node(address, channel)


async def grant_tenant(cluster: Running, caller: str, owner: str) -> None:
    """Give a caller the roles of a tenant, which may also pay fees."""
    name = spiffe_uri(CLUSTER_ID, client_name(caller))
    grants = [OwnerGrant(name=name, role=role, owner=owner) for role in ("read", "post", "manage", "annotate")]
    fees = OwnerGrant(name=name, role="post", owner="fees", credit_only=True)
    await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant_for_owners=[*grants, fees]))


def open_client(cluster: Running, client_type: Any, caller: str = "cards") -> Any:
    """Return a Python client with a caller's certificate."""
    files = shown_by(cluster.config, client_name(caller))
    return client_type(cluster.node.address, ca=files.ca, cert=files.cert, key=files.key, timeout_s=60)


async def run_command(cluster: Running, caller: str, *arguments: object, exit_code: int = 0) -> str:
    """Run a command with a caller's certificate, and return its output and its error."""
    files = shown_by(cluster.config, client_name(caller))
    options = "--server", cluster.node.address, "--ca", files.ca, "--cert", files.cert, "--key", files.key
    result = await asyncio.to_thread(CliRunner().invoke, posting_engine, [*map(str, (*arguments, *options))])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output + str(result.exception or "")


def pay(id: bytes, debit: bytes, credit: bytes, amount: int = 1, kind: str = "POST", **fields: Any) -> Any:
    return transfer(0, debit, credit, amount, id=id, kind=f"TRANSFER_KIND_{kind}", **fields)


async def _write_history(cluster: Running) -> None:
    make, texts = cluster.node.make_accounts, {"reference_text": SECRET, "metadata": {"tag": SECRET}}
    await make(CARD, *OTHER_CARDS, owner="cards", name="wallet:card")
    await make(FOREIGN.account, FOREIGN.partner, owner="bank", name=f"wallet:{SECRET}", description=SECRET, **texts)
    await make(FEES, owner="fees", name=f"fees:{SECRET}", description=SECRET)
    await make(UNOWNED)
    await make(DOLLARS, ledger=2, name="dollars")
    await cluster.split(FOREIGN.partner)
    foreign = FOREIGN.account, FOREIGN.partner
    outcomes = await cluster.post(
        pay(FOREIGN.payment, *foreign, HIDDEN_AMOUNT, description=SECRET, **texts),
        pay(FOREIGN.hold, *foreign, HIDDEN_AMOUNT, "RESERVE", description=SECRET),
        pay(make_id(f"{SECRET}-fee"), FOREIGN.partner, FEES, HIDDEN_AMOUNT),
        pay(OWN_PAYMENT, CARD, OTHER_CARDS[0], 500),
        pay(OWN_HOLD, CARD, OTHER_CARDS[0], 500, "RESERVE"),
        pay(INCOMING, FEES, CARD, 3),
    )
    assert outcomes == [1] * 6
    await cluster.post(
        pay(make_id(f"{SECRET}-stray"), *foreign, 1, "REVERSE", followed=OWN_PAYMENT, description=SECRET)
    )


def _build_roles() -> ChangeRolesRequest:
    operator_roles = ("admin", "read", "post", "force", "accounts", "annotate", "operate", "audit")
    mixed, other = (spiffe_uri(CLUSTER_ID, client_name(name)) for name in CALLERS[1:3])
    return ChangeRolesRequest(
        policy="enforced",
        grant=[*(RoleGrant(role=role) for role in operator_roles), RoleGrant(name=mixed, role="read", ledger=2)],
        grant_for_owners=[
            *(OwnerGrant(name=CARDS, role=role, owner="cards") for role in sorted(PER_OWNER_ROLES)),
            OwnerGrant(name=CARDS, role="post", owner="fees", credit_only=True),
            OwnerGrant(name=mixed, role="read", owner="cards", ledger=1),
            OwnerGrant(name=other, role="read", owner="bank"),
            OwnerGrant(name=other, role="post", owner="cards", ledger=2),
        ],
    )
