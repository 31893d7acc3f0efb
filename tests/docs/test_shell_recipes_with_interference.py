"""Runs the recipes that are shell sessions with payments of several legs, retries and concurrent changes.

A disturbed session must have the exit codes that its page states, and end with the accounts of an undisturbed session.
A recipe that copies the books to a database must end with the engine's balances.
"""

import re
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from postingengine import Account, AccountFlag, Client, Condition, Id, Transfer, id_for, id_of_name, with_conditions
from tests.support.manual.example_cluster import ExampleCluster
from tests.support.manual.examples import Example, read_examples, run_examples
from tests.support.paths import ROOT
from tests.support.servers.postgres_server import postgres_server

pytestmark = pytest.mark.long

PAY: Final = re.compile(r"posting-engine pay (?P<amount>\S+) --from (?P<source>\S+) --to (?P<destination>\S+) .*")
WRITE: Final = re.compile(r"posting-engine (post|pay|accounts (create|update)|day close|job run) ")
VOUCHER: Final = Account(id_of_name("voucher"), "EUR", 999, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)


def add_leg(command: str) -> str:
    """Give a payment an empty first source, and a forced transfer a condition."""
    if PAY.fullmatch(command):
        return command.replace(" --from ", " --from name:voucher --from ")
    return command.replace(" --force ", " --if 'name:voucher:balance<=0' --force ")


def change_everything(cluster: ExampleCluster, number: int) -> None:
    """Give every account and transfer a new version, as a nightly job might."""
    with Client(cluster.address) as client:
        client.create_account(VOUCHER)
        for state in list(client.find_accounts(ledger="EUR")):
            assert not client.update_account(state.changed(metadata={"reviewed": str(number)})).refused
            for leg in list(client.find_transfers(account=state.id)):
                assert client.annotate(leg.transfer.id, {"reconciled": str(number)}).applied


def disturb(examples: list[Example], cluster: ExampleCluster) -> Iterator[Example]:
    """Yield each write twice, and change everything before each attempt."""
    for number, example in enumerate(examples):
        if not WRITE.match(example.code):
            yield example
            continue
        for attempt in range(2):
            change_everything(cluster, 2 * number + attempt)
            yield example._replace(code=add_leg(example.code))


def run_session(page: Path, folder: Path, *, is_disturbed: bool) -> dict[bytes, object]:
    """Run a page on a new cluster, and return the totals and blocks of its accounts."""
    folder.mkdir()
    cluster, examples = ExampleCluster(folder), read_examples(page)
    try:
        if examples[0].language != "clock":
            cluster.start_without_supervisor()
        for example in disturb(examples, cluster) if is_disturbed else examples:
            run_examples([example], cluster, {})
        with Client(cluster.address) as client:
            states = [state for state in client.find_accounts(ledger="EUR") if state.id != VOUCHER.id]
        return {state.id: (state.balance[:4], state.debit_block, state.credit_block) for state in states}
    finally:
        cluster.stop()


@pytest.mark.parametrize("name", ["back-office", "month-end"])
def test_disturbed_session_ends_like_an_undisturbed_one(name: str, tmp_path: Path) -> None:
    page = ROOT / f"docs/recipes/{name}.md"
    expected = run_session(page, tmp_path / "calm", is_disturbed=False)
    assert len(expected) >= 3
    assert run_session(page, tmp_path / "disturbed", is_disturbed=True) == expected


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ExampleCluster]:
    example_cluster = ExampleCluster(tmp_path)
    try:
        yield example_cluster
    finally:
        example_cluster.stop()


def pay_with_chains(cluster: ExampleCluster, payer: Id, payee: Id) -> None:
    """Pay 3.00 in chains that have legs of zero, and have a further chain refused. Send each chain twice."""
    with Client(cluster.address) as client:
        client.create_account(VOUCHER)
        for _ in range(2):
            client.post_from([VOUCHER.id, payer], payee, 100, ledger="EUR", id=id_for(payer, "sources"))
            client.post_to(payer, [VOUCHER.id, payee], 100, ledger="EUR", id=id_for(payer, "destinations"))
            for bound in (700, 10**6):
                fee = Transfer(payer, payee, 100, "EUR", id=id_for(payer, f"fee {bound}"))
                client.post_chain(with_conditions([Condition(payer, at_least=bound)], [fee]))


def test_mirror_and_consumer_copy_chains_once(cluster: ExampleCluster) -> None:
    payments, relay, _, compare, consumer = read_examples(ROOT / "docs/recipes/events-to-database.md")
    finn, cafe = id_of_name("wallet:finn", key="finn"), id_of_name("merchant:cafe")
    cluster.start_without_supervisor()
    run_examples([payments], cluster, {})
    with postgres_server() as postgres, postgres.connect() as connection:
        for number in range(2):
            run_examples([relay], cluster, {"DATABASE_URL": postgres.url})
            pay_with_chains(cluster, finn, cafe)
            change_everything(cluster, number)
        run_examples([relay, compare], cluster, {"DATABASE_URL": postgres.url})
        query = "SELECT sum(amount) * 100 FROM posting_engine.movements WHERE name = 'wallet:finn'"
        assert connection.execute(query).fetchone() == (5200,)
    # The three posted chains add four legs to Finn's events, because a condition has none. The consumer resumes
    # before each.
    code = consumer.code.replace("consume(1)", "for _ in range(5): consume(1)")
    assert not run_examples([payments, Example("python", code, "(5200,)\n")], cluster, {})


def test_way_back_copies_each_movement_of_a_chain_once(cluster: ExampleCluster) -> None:
    page = ROOT / "docs/recipes/migration.md"
    examples, blocks = read_examples(page), dict(re.findall(r"```(sql|toml)\n(.*?)```", page.read_text(), re.DOTALL))
    imports = [index for index, example in enumerate(examples) if "import history" in example.code]
    way_back = next(index for index, example in enumerate(examples) if "relay postgres" in example.code)
    (cluster.working_directory / "keys.toml").write_text(blocks["toml"])
    shutil.rmtree(cluster.working_directory / "data")
    with postgres_server() as postgres, postgres.connect() as connection:
        connection.execute(blocks["sql"])
        environment = {"DATABASE_URL": postgres.url}
        run_examples([*examples[: imports[-1] + 1], examples[imports[-1]]], cluster, environment)
        cluster.start_without_supervisor()
        run_examples(examples[imports[-1] + 1 : way_back] * 2, cluster, environment)
        pay_with_chains(cluster, id_of_name("alice", key="alice"), id_of_name("bank", key="bank"))
        for number in range(2):
            change_everything(cluster, number)
            run_examples(examples[way_back:], cluster, environment)
        debits = connection.execute("SELECT amount FROM payments WHERE debit = 'alice' ORDER BY booked_at").fetchall()
        assert [amount for (amount,) in debits] == [30, 5, 1, 1, 1]
        assert connection.execute("SELECT balance FROM accounts WHERE id = 'alice'").fetchone() == (62,)


def test_tenants_session_has_the_same_balances_with_chains_retries_and_changes(cluster: ExampleCluster) -> None:
    page = ROOT / "docs/recipes/tenants.md"
    variables = dict(re.findall(r'^(\w+)="(.*)"$', page.read_text(), re.MULTILINE))
    with (cluster.working_directory / "data/cluster.yml").open("a") as config:
        config.write("security: {}\n")
    run_examples([Example("console", "posting-engine certs --client acme --client bolt")], cluster, {})
    cluster.start()
    balances = Counter[str]()
    for example in read_examples(page):
        if pay := PAY.fullmatch(example.code):
            chain = example._replace(code=f"{example.code} --if '{pay['source']}:balance<=1000'")
            change = Example("console", f"posting-engine accounts update {pay['source']} --description reviewed")
            run_examples([chain, change, chain], cluster, variables)
            balances.update({pay["source"]: -int(pay["amount"]), pay["destination"]: int(pay["amount"])})
        elif "--block-debits" in example.code:
            break
        else:
            run_examples([example], cluster, variables)
    assert len(balances) >= 4
    for name, balance in balances.items():
        reading = Example("console", f"posting-engine balance {name}", f"...\n...EUR {balance}.00 ...\n")
        assert not run_examples([reading], cluster, {})
