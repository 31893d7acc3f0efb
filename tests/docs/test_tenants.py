"""Runs the recipe for tenants, and then the commands and the other recipes as one of its tenants."""

import json
import random
import re
import shlex
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from uuid import UUID

import click
import httpx
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

import postingengine
from cli.main import posting_engine
from engine.config import load_config
from engine.rpc.tls.certificates import client_name
from postingengine import Account, AccountFlag, Client, Flag, Transfer, as_id
from postingengine.testing import executable
from tests.support.manual.example_cluster import COMMAND_S_MAX, ExampleCluster
from tests.support.manual.examples import Example, read_examples, run_examples
from tests.support.manual.shell import run_line
from tests.support.paths import ROOT
from tests.support.security.secure_cluster import shown_by
from tests.support.servers.nats_server import NatsServer
from tests.support.servers.postgres_server import postgres_server
from tests.support.servers.webhook_receiver import receiving

pytestmark = pytest.mark.long

RECIPE = ROOT / "docs/recipes/tenants.md"
VARIABLES = dict(re.findall(r'^(\w+)="(.*)"$', RECIPE.read_text(), re.MULTILINE))
TODAY = datetime.now(UTC).date()
PAYROLL = f"job run payroll pay.csv --from key:acme~shop --day {TODAY}"
SESSION_RECIPES = ("back-office", "events-to-database", "month-end")
"""The recipes whose commands need a cluster of their own. `migration` builds a cluster, so it is for operators."""
BANK_STEPS = {
    "card": {"open", "force"},
    "dispute": {"open", "force"},
    "refund": {"open", "force"},
    "lending": {"open", "chart"},
}
"""The steps that a Python recipe leaves to the bank, if it does more than open accounts that may go negative."""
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
    "transfers",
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

    def __init__(self, working_directory: Path) -> None:
        super().__init__(working_directory)
        with (working_directory / "data/cluster.yml").open("a") as config:
            config.write("security: {}\n")
        self._earlier_denials = 0.0

    def start(self) -> None:
        """Start the cluster with certificates that are valid by its clock."""
        if not (self.working_directory / "data/certificates").exists():
            self.require("certs --client acme --client bolt")
        super().start()

    def restart_at(self, now: datetime) -> None:
        """Restart the cluster at another time, and keep its count of denials."""
        self._earlier_denials = self.count_denials() if self.address else 0.0
        super().restart_at(now)

    def follow_recipe(self, *, only_roles: bool = False) -> None:
        """Run the recipe for tenants, or only its grants."""
        for example in read_examples(RECIPE):
            differences = run_examples([example], self, VARIABLES)
            assert not differences, "\n".join(differences)
            if "policy enforced" in example.code:
                self.wait_until("roles list", "ACME", succeeds=False)
                if only_roles:
                    return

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
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # The cluster's clock may be years off.
        text = httpx.get(f"https://{address}/metrics", verify=context, trust_env=False).text
        counts = re.findall(r"^posting_engine_denied_total\S* (\S+)", text, re.MULTILINE)
        return self._earlier_denials + sum(map(float, counts))

    def wait_until(self, line: str, tenant: str, *, succeeds: bool) -> None:
        """Wait until a change of roles has reached the router."""
        deadline_s = time.monotonic() + COMMAND_S_MAX
        while (self.run(line, tenant)[0] == 0) != succeeds:
            assert time.monotonic() < deadline_s, line


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[TenantCluster]:
    cluster = TenantCluster(tmp_path_factory.mktemp("tenants"))
    try:
        cluster.start()
        cluster.follow_recipe()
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


def read_command_table() -> list[list[str]]:
    """Return the commands of tenants, of the bank and of operators, as the reference lists them."""
    table = (ROOT / "docs/reference/roles.md").read_text().partition("### Commands for tenants\n\n")[2]
    return [re.findall(r"`(.*?)`", row) for row in table.partition("\n\n")[0].splitlines()[2:]]


def test_the_reference_says_for_every_command_who_may_run_it() -> None:
    listed = [name for row in read_command_table() for name in row]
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
    cluster.require("post key:bolt~cash key:bolt~bob 11 --id key:bolt~unnamed", "BOLT")
    (cluster.working_directory / "bank.csv").write_text(
        f"date,amount,reference\n{TODAY},7.00,INV-7\n{TODAY},11.00,TRANSFER\n{TODAY},-0.50,FEE\n"
    )
    denials = cluster.count_denials()
    for caller in ("BOLT", "", "BOLT"):
        report = cluster.run("match bank.csv --account key:bolt~cash", caller)[1]
        assert re.search(r"matched +1 +1", report), report
    line, fee = (re.search(rf"^.*{text}.*$", report, re.MULTILINE)[0] for text in ("TRANSFER", "FEE"))
    line, fee = (re.search(r"[0-9a-f-]{36}", row)[0] for row in (line, fee))
    cluster.require(f"match accept {line} key:bolt~unnamed --account key:bolt~cash", "BOLT")
    cluster.require(f"match repair {fee} --account key:bolt~cash --to key:bolt~bob", "BOLT")
    for caller in ("BOLT", ""):
        assert re.search(r"matched +3 +3", cluster.run("match bank.csv --account key:bolt~cash", caller)[1])
    assert cluster.count_denials() == denials


def test_a_dry_run_does_not_refuse_a_payee_that_the_tenant_may_only_credit(cluster: TenantCluster) -> None:
    (cluster.working_directory / "out.csv").write_text("account,amount\nname:bank,1.00\n")
    payroll = f"job run payroll out.csv --from key:acme~ann --day {TODAY} --name out"
    cluster.require("accounts update key:acme~ann --unblock-debits")
    preview = cluster.require(f"{payroll} --dry-run", "ACME")
    assert "1 would be paid" in preview and "1 of the payees could not be checked" in preview
    assert "1 paid" in cluster.require(payroll, "ACME")


def test_a_denied_payment_advises_only_a_grant_to_credit_the_payee(cluster: TenantCluster) -> None:
    assert "post --credit-only --owner OWNER" in cluster.run("post key:acme~shop key:bolt~bob 1", "ACME")[1]
    assert "post --owner OWNER" in cluster.run("post key:bolt~bob key:acme~shop 1 --ledger EUR", "ACME")[1]


def test_a_denied_forced_transfer_advises_no_grant(cluster: TenantCluster) -> None:
    code, output = cluster.run("post key:acme~shop key:acme~ann 1 --force", "ACME")
    assert code and "Do not grant force to a tenant" in output and "roles grant" not in output


def test_a_denied_release_of_the_banks_reservation_advises_no_grant(cluster: TenantCluster) -> None:
    cluster.require("post key:acme~shop name:bank 1 --reserve --id name:lien")
    code, output = cluster.run("release name:lien", "ACME")
    assert code and "ask that side to end the reservation" in output and "roles grant" not in output


def test_a_tenants_brokers_receive_its_events_and_no_others(cluster: TenantCluster, tmp_path: Path) -> None:
    denials, options = cluster.count_denials(), "--from 2020-01-01 --once --kind post"
    expected = sorted(re.findall(r" id (\S+)", cluster.require("events --kind post --owner bolt")))
    assert 0 < len(expected) < cluster.require("events --kind post").count(" id ")
    with ExitStack() as stack:
        (nats := NatsServer(tmp_path)).start()
        stack.callback(nats.stop)
        nats.add("bolt")
        cluster.require(f"relay nats {nats.url} --subject bolt {options}", "BOLT")
        assert sorted(event["subject"] for _, event in nats.told("bolt")) == expected
        mock = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1})
        (broker,) = (
            f"{item.host}:{item.port}" for item in mock.list_topics("bolt", timeout=COMMAND_S_MAX).brokers.values()
        )
        cluster.require(f"relay kafka {broker} --topic bolt {options}", "BOLT")
        consumer = stack.enter_context(closing(Consumer({"bootstrap.servers": broker, "group.id": "test"})))
        numbers = consumer.list_topics("bolt", timeout=COMMAND_S_MAX).topics["bolt"].partitions
        partitions = [TopicPartition("bolt", number, OFFSET_BEGINNING) for number in numbers]
        consumer.assign(partitions)
        count = sum(consumer.get_watermark_offsets(partition, timeout=COMMAND_S_MAX)[1] for partition in partitions)
        assert sorted(json.loads(item.value())["subject"] for item in consumer.consume(count, 60)) == expected
    assert cluster.run("subscriptions forget nats", "ACME")[0]
    cluster.require("subscriptions forget nats", "BOLT")
    listed = cluster.require("subscriptions list", "BOLT")
    assert "kafka" in listed and "nats" not in listed and cluster.count_denials() == denials


def test_one_webhook_relay_follows_a_large_tenant_while_it_opens_accounts_and_a_group_is_added(tmp_path: Path) -> None:
    cluster, rng, expected = TenantCluster(tmp_path), random.Random(1), list[bytes]()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.follow_recipe(only_roles=True)
        bank, tenant = (
            stack.enter_context(Client(cluster.address, timeout_s=COMMAND_S_MAX, **cluster.find_client_options(caller)))
            for caller in ("operator", "acme")
        )

        def open_accounts(client: Client, owner: str, count: int) -> list[bytes]:
            flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if client is tenant else AccountFlag(0)
            accounts = [Account(rng.randbytes(16), "EUR", flags=flags, owner=owner) for _ in range(count)]
            assert not any(result.refused for result in client.create_accounts(accounts).results())
            return [as_id(account.id) for account in accounts]

        def open_and_pay() -> None:
            wallets.extend(opened := open_accounts(tenant, "acme", 10))
            payees = opened + rng.sample(wallets, 40)
            deposits = [Transfer(rng.choice(foreign), payee, 5, "EUR") for payee in payees]
            payments = [Transfer(payee, rng.choice(wallets[:1000]), 2, "EUR") for payee in opened]
            others = [Transfer(*rng.sample(foreign, 2), 1, "EUR") for _ in range(50)]
            for client, transfers in ((bank, deposits + others), (tenant, payments)):
                assert all(result.posted for result in client.post_batch(transfers).results())
            expected.extend(opened + [as_id(transfer.id) for transfer in deposits + payments])

        def start(line: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen([executable(), *shlex.split(line)], cwd=tmp_path, env=cluster.environment)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        wallets = [account for _ in range(20) for account in open_accounts(tenant, "acme", 5000)]
        foreign = open_accounts(bank, "bolt", 20) + open_accounts(bank, "", 20)
        receiver = stack.enter_context(receiving(tmp_path / "webhook.secret"))
        relay = start(f"relay webhook {receiver.url} --from {datetime.now(UTC).isoformat()} {VARIABLES['ACME']}")

        def pay_and_wait_for_events() -> None:
            open_and_pay()
            deadline_s = time.monotonic() + COMMAND_S_MAX
            while not set(expected) <= {UUID(event["subject"]).bytes for event in [*receiver.taken]}:
                assert relay.poll() is None and time.monotonic() < deadline_s
                time.sleep(0.1)

        pay_and_wait_for_events()
        adding = start("groups add --wait")
        while adding.poll() is None:
            open_and_pay()
            time.sleep(0.5)
        assert adding.returncode == 0
        pay_and_wait_for_events()
    subjects = {event["id"]: UUID(event["subject"]).bytes for event in receiver.taken}
    assert sorted(subjects.values()) == sorted(expected)
    assert {event_id.split("-")[1] for event_id in subjects} == {"0", "1", "2"}


@pytest.fixture
def run_as_tenant(monkeypatch: pytest.MonkeyPatch):
    """Return a function that runs a recipe as `acme`, and returns the kinds of Python steps that the bank has done."""

    def run(cluster: TenantCluster, examples: list[Example], environment: dict[str, str]) -> set[str]:
        bank_steps = set[str]()

        class Tenant(Client):
            def __init__(self, address: str) -> None:
                super().__init__(address, **cluster.find_client_options("acme"))

            def create_account(self, account: Account):
                return self._choose("open", not is_bounded(account)).create_account(account)

            def create_accounts(self, accounts: list[Account]):
                return self._choose("open", not all(map(is_bounded, accounts))).create_accounts(accounts)

            def post(self, *arguments, **options):
                return self._choose("force", options.get("flags", 0) & Flag.FORCE).post(*arguments, **options)

            def post_chain(self, legs):
                return self._choose("force", any(leg.flags & Flag.FORCE for leg in legs)).post_chain(legs)

            def commit(self, *arguments, **options):
                return self._choose("force", options.get("force")).commit(*arguments, **options)

            def post_payment(self, payment, **options):
                return self._choose("force", payment.flags & Flag.FORCE).post_payment(payment, **options)

            def set_chart(self, codes):
                return self._choose("chart", True).set_chart(codes)

            def _choose(self, step: str, needs_bank: object):
                bank_steps.update([step] if needs_bank else [])
                return stack.enter_context(Client(cluster.address, **operator)) if needs_bank else super()

        monkeypatch.setattr(postingengine, "Client", Tenant)
        monkeypatch.setattr(postingengine, "Account", partial(Account, owner="acme"))
        denials, operator = cluster.count_denials(), cluster.find_client_options("operator")
        with ExitStack() as stack:
            differences = run_examples([*map(adapt_command, examples)], cluster, environment)
        assert not differences, "\n".join(differences)
        assert cluster.count_denials() == denials
        return bank_steps

    return run


def is_bounded(account: Account) -> bool:
    return bool(account.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) and not account.overdraft_limit


def adapt_command(example: Example) -> Example:
    """Give a new account to the tenant, and let the tenant run every command that is not the bank's."""
    command, mark, comment = example.code.partition("  # ")
    if example.language != "console" or not command.startswith("posting-engine "):
        return example
    is_tenants = command.startswith(tuple(f"posting-engine {name} " for name in read_command_table()[0]))
    if " accounts create " in command:
        command, is_tenants = f"{command} --owner acme", "--limit debits" in command and "--overdraft" not in command
    if is_tenants and "--force" not in command:
        command += f" {VARIABLES['ACME']}"
    return Example("console", command + mark + comment, example.output.replace("name: ida;", "name: ida; owner: acme;"))


def list_python_recipes() -> list[str]:
    names = {page.stem for page in ROOT.glob("docs/recipes/*.md")}
    return sorted(names - {*SESSION_RECIPES, "migration", RECIPE.stem})


@pytest.mark.parametrize("name", list_python_recipes())
def test_a_tenant_runs_a_python_recipe_except_for_the_banks_steps(
    cluster: TenantCluster, monkeypatch: pytest.MonkeyPatch, run_as_tenant, name: str
) -> None:
    id_of_name = postingengine.id_of_name
    monkeypatch.setattr(postingengine, "id_of_name", lambda text, key=None: id_of_name(text, key=f"{name}/{key}"))
    examples = [example for example in read_examples(RECIPE.with_stem(name)) if example.language == "python"]
    assert run_as_tenant(cluster, examples, {}) == BANK_STEPS.get(name, {"open"})


@pytest.mark.parametrize("name", SESSION_RECIPES)
def test_a_tenant_runs_a_console_session_except_for_the_banks_commands(
    tmp_path: Path, run_as_tenant, name: str
) -> None:
    cluster, examples = TenantCluster(tmp_path), read_examples(RECIPE.with_stem(name))
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        if examples[0].language == "clock":
            cluster.restart_at(datetime.fromisoformat(examples.pop(0).code))
        else:
            cluster.start()
        cluster.follow_recipe(only_roles=True)
        needs_database = any("DATABASE_URL" in example.code for example in examples)
        environment = {"DATABASE_URL": stack.enter_context(postgres_server()).url} if needs_database else {}
        run_as_tenant(cluster, examples, environment)
