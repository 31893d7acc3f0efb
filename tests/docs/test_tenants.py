"""Runs the recipe for tenants, and then the commands and the Python recipes as one of its tenants."""

import re
import shlex
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click
import httpx
import pytest

import postingengine
from cli.main import posting_engine
from engine.config import load_config
from engine.rpc.security.certificates import client_name
from postingengine import Account, AccountFlag, Client
from tests.support.manual.example_cluster import COMMAND_S_MAX, ExampleCluster
from tests.support.manual.examples import Example, read_examples, run_examples
from tests.support.manual.shell import run_line
from tests.support.paths import ROOT
from tests.support.security.secure_cluster import shown_by

pytestmark = pytest.mark.long

RECIPE = ROOT / "docs/recipes/tenants.md"
VARIABLES = dict(re.findall(r'^(\w+)="(.*)"$', RECIPE.read_text(), re.MULTILINE))
TODAY = datetime.now(UTC).date()
PAYROLL = f"job run payroll pay.csv --from key:acme~shop --day {TODAY}"
RECIPES_WITH_FORCE = ("card", "dispute", "refund")
TENANT_COMMANDS = [
    "accounts create key:acme~cy --ledger EUR --limit debits --owner acme",
    "accounts update key:acme~cy --description Cy",
    "accounts show key:acme~cy",
    "accounts history key:acme~cy",
    "accounts list",
    "post key:acme~shop key:acme~cy 5 --id key:acme~one",
    "post key:acme~shop key:acme~cy 2 --id key:acme~hold-1 --reserve",
    "post key:acme~shop key:acme~cy 2 --id key:acme~hold-2 --reserve",
    "holds key:acme~shop",
    "commit key:acme~hold-1 1",
    "release key:acme~hold-2",
    "pay 1 --from key:acme~shop --to key:acme~cy",
    "refund 1 key:acme~one",
    "annotate key:acme~one --set case=7",
    "transfer key:acme~one",
    "chain key:acme~one",
    "transfers --owner acme",
    "transfers redact key:acme~one",
    "balance key:acme~cy",
    "statement key:acme~cy",
    "totals",
    "events",
    "subscriptions list",
    "relay parquet books --once",
    "day list",
    "describe",
    "groups list",
    f"{PAYROLL} --dry-run",
    PAYROLL,
    PAYROLL,
]


class TenantCluster(ExampleCluster):
    """The cluster of the recipe."""

    def run(self, line: str, tenant: str = "") -> tuple[int, str]:
        """Run a command as the bank or as a tenant, and return its exit code and output."""
        words = shlex.join([*shlex.split(line), *VARIABLES.get(tenant, "").split()])
        done = run_line(f"posting-engine {words}", self.working_directory, self.environment, COMMAND_S_MAX)
        return done.returncode, done.stdout + done.stderr

    def require(self, line: str, tenant: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        code, output = self.run(line, tenant)
        assert code == 0, f"{line}\n{output}"
        return output

    def find_credentials(self, caller: str):
        """Return the certificate files of a caller."""
        return shown_by(load_config(self.working_directory / "data/cluster.yml"), client_name(caller))

    def find_client_options(self, caller: str) -> dict[str, Path]:
        """Return the arguments with which a client shows a caller's certificate."""
        folder = self.working_directory / "data/certificates"
        return {
            "ca": folder / "ca.pem",
            "cert": folder / f"client-{caller}.pem",
            "key": folder / f"client-{caller}.key",
        }

    def count_denials(self) -> float:
        """Return the router's count of denied calls."""
        address = load_config(self.working_directory / "data/cluster.yml").routers[0].metrics
        context = self.find_credentials("operator").context
        text = httpx.get(f"https://{address}/metrics", verify=context, trust_env=False).text
        return sum(map(float, re.findall(r"^posting_engine_denied_total\S* (\S+)", text, re.MULTILINE)))

    def wait_until(self, line: str, tenant: str, *, succeeds: bool) -> None:
        """Wait until a change of roles has reached the router."""
        deadline_s = time.monotonic() + COMMAND_S_MAX
        while (self.run(line, tenant)[0] == 0) != succeeds:
            assert time.monotonic() < deadline_s, line


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[TenantCluster]:
    cluster = TenantCluster(tmp_path_factory.mktemp("tenants"))
    try:
        with (cluster.working_directory / "data/cluster.yml").open("a") as config:
            config.write("security: {}\n")
        cluster.require("certs --client acme --client bolt")
        cluster.start()
        for example in read_examples(RECIPE):
            differences = run_examples([example], cluster, VARIABLES)
            assert not differences, "\n".join(differences)
            if "policy enforced" in example.code:
                cluster.wait_until("roles list", "ACME", succeeds=False)
        yield cluster
    finally:
        cluster.stop()


def list_commands(command: click.Command, *path: str) -> Iterator[str]:
    if not isinstance(command, click.Group):
        yield " ".join(path)
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        if (child := command.get_command(context, name)) is not None and not child.hidden:
            yield from list_commands(child, *path, name)


def test_the_reference_says_for_every_command_who_may_run_it() -> None:
    table = (ROOT / "docs/reference/roles.md").read_text().partition("### Commands for tenants\n\n")[2]
    listed = re.findall(r"`(.*?)`", table.partition("\n\n")[0])
    for command in list_commands(posting_engine):
        assert sum(f"{command} ".startswith(f"{name} ") for name in listed) == 1, command


def test_a_tenant_runs_its_commands_without_a_denial(cluster: TenantCluster) -> None:
    (cluster.working_directory / "pay.csv").write_text("account,amount\nkey:acme~cy,3.00\n")
    denied = []
    for line in TENANT_COMMANDS:
        denials = cluster.count_denials()
        cluster.require(line, "ACME")
        denied += [line] * (cluster.count_denials() != denials)
    assert denials and not denied
    cluster.require(PAYROLL)
    assert "9.00" in cluster.require("balance key:acme~cy"), "the payroll was paid once"
    (cluster.working_directory / "pay.csv").write_text("account,amount\nkey:bolt~bob,4.00\n")
    cluster.require(PAYROLL.replace("acme", "bolt"), "BOLT")


def test_a_tenant_matches_its_own_account_and_the_bank_sees_the_same_lines(cluster: TenantCluster) -> None:
    cluster.require("ledgers add EUR-STATEMENTS:2")
    cluster.require("roles grant client/bolt accounts --owner bolt --ledger EUR-STATEMENTS")
    cluster.wait_until("accounts create key:bolt~test --ledger EUR-STATEMENTS --owner bolt", "BOLT", succeeds=True)
    cluster.require("accounts create key:bolt~cash --ledger EUR --owner bolt")
    cluster.require("post key:bolt~cash key:bolt~bob 7 --reference INV-7", "BOLT")
    (cluster.working_directory / "bank.csv").write_text(f"date,amount,reference\n{TODAY},7.00,INV-7\n")
    denials = cluster.count_denials()
    for caller in ("BOLT", "BOLT", ""):
        assert re.search(r"matched +1 +1", cluster.require("match bank.csv --account key:bolt~cash", caller))
    assert cluster.count_denials() == denials


def list_python_recipes() -> list[pytest.param]:
    recipes = {page.stem: read_examples(page) for page in sorted(ROOT.glob("docs/recipes/*.md"))}
    return [
        pytest.param(name, examples, id=name)
        for name, examples in recipes.items()
        if name not in RECIPES_WITH_FORCE and all(example.language == "python" for example in examples)
    ]


@pytest.mark.parametrize(("name", "examples"), list_python_recipes())
def test_a_tenant_runs_a_recipe_while_the_bank_opens_the_accounts_that_may_go_negative(
    cluster: TenantCluster, monkeypatch: pytest.MonkeyPatch, name: str, examples: list[Example]
) -> None:
    class Tenant(Client):
        def __init__(self, address: str) -> None:
            super().__init__(address, **cluster.find_client_options("acme"))

        def create_account(self, account: Account):
            return self._choose_opener([account]).create_account(account)

        def create_accounts(self, accounts: list[Account]):
            return self._choose_opener(accounts := list(accounts)).create_accounts(accounts)

        def _choose_opener(self, accounts: list[Account]):
            limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
            is_bounded = all(account.flags & limit and not account.overdraft_limit for account in accounts)
            return super() if is_bounded else bank

    id_of_name = postingengine.id_of_name
    monkeypatch.setattr(postingengine, "Client", Tenant)
    monkeypatch.setattr(postingengine, "Account", partial(Account, owner="acme"))
    monkeypatch.setattr(postingengine, "id_of_name", lambda text, key=None: id_of_name(text, key=f"{name}/{key}"))
    with Client(cluster.address, **cluster.find_client_options("operator")) as bank:
        differences = run_examples(examples, cluster, {})
    assert not differences, "\n".join(differences)
