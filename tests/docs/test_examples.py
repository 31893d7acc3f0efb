"""The examples in the README, the tutorial, the concept pages, the client guide and the recipes work as printed."""

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final
from uuid import UUID

import pytest
from google.protobuf import json_format

import postingengine
from postingengine import Account, Client, id_of_name
from postingengine.common.ids import NameId
from postingengine.v1 import payment_pb2
from tests.support.clients.typescript_client import build_client, run
from tests.support.manual.example_cluster import ExampleCluster
from tests.support.manual.examples import (
    PRINTED_ADDRESS,
    PRINTED_HTTP_ADDRESS,
    Example,
    output_matches,
    read_examples,
    run_examples,
)
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.processes.cluster import run as run_command
from tests.support.seeds import seeds
from tests.support.servers.postgres_server import postgres_server

CLIENT_GUIDE: Final = ROOT / "docs/clients.md"
MIGRATION_RECIPE: Final = ROOT / "docs/recipes/migration.md"
RECIPES: Final = sorted(set(ROOT.glob("docs/recipes/*.md")) - {MIGRATION_RECIPE, ROOT / "docs/recipes/tenants.md"})
OTHER_PAGES: Final = [
    ROOT / "README.md",
    ROOT / "client/README.md",
    ROOT / "docs/http.md",
    ROOT / "docs/reference/bulk-load.md",
    CLIENT_GUIDE,
    *(page for page in sorted(ROOT.glob("docs/concepts/*.md")) if read_examples(page)),
]
CUSTOMER_CODE: Final = 200
PLACEMENTS: Final = 8
"""How many other assignments of accounts to groups each Python recipe is tried with, per seed."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ExampleCluster]:
    example_cluster = ExampleCluster(tmp_path)
    try:
        yield example_cluster
    finally:
        example_cluster.stop()


def page_name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def read_totals(cluster: ExampleCluster) -> dict[bytes, tuple[int, ...]]:
    """Return the posted and reserved debits and credits of every account."""
    with Client(cluster.address) as client:
        return {account.id: account.balance[:4] for account in client.find_accounts()}


def list_customers_without_a_placement_key(cluster: ExampleCluster) -> list[str]:
    with Client(cluster.address) as client:
        customers = client.find_accounts(codes=[CUSTOMER_CODE])
        return [account.name for account in customers if account.id == id_of_name(account.name)]


def start_for(cluster: ExampleCluster, examples: list[Example]) -> None:
    """Start the cluster with `posting-engine up`, unless the examples use only the Python client."""
    if all(example.language == "python" for example in examples):
        cluster.start_without_supervisor()
    else:
        cluster.start()


def salted_id(salt: int, name: str, key: str | None = None) -> UUID:
    return NameId(id_of_name(f"{salt}/{name}", key=key and f"{salt}/{key}").bytes, name)


@pytest.mark.long
@pytest.mark.parametrize("page", OTHER_PAGES, ids=page_name)
def test_documentation_examples_print_the_documented_output(page: Path, cluster: ExampleCluster) -> None:
    examples = read_examples(page)
    assert any(example.output for example in examples)
    if any(PRINTED_HTTP_ADDRESS in example.code for example in examples):
        if shutil.which("curl") is None:
            pytest.skip("curl is not installed: `make debian` installs it")
        cluster.serves_http = True
    start_for(cluster, examples)
    differences = run_examples(examples, cluster, {})
    assert not differences, "\n".join(differences)


@pytest.mark.long
@pytest.mark.parametrize("step", [1, -1], ids=["forwards", "backwards"])
def test_tutorial_and_recipes_continue_on_the_cluster_of_the_readme(tmp_path: Path, step: int) -> None:
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed: `make debian` installs it")
    cluster = ExampleCluster(tmp_path, groups=1)
    cluster.serves_http = True
    try:
        cluster.start()
        recipes = [page for page in RECIPES[::step] if page.stem != "month-end"]
        with postgres_server() as postgres:
            differences = [
                f"{page.name}: {difference}"
                for page in (ROOT / "README.md", ROOT / "docs/tutorial.md", *recipes)
                for difference in run_examples(read_examples(page), cluster, {"DATABASE_URL": postgres.url})
            ]
    finally:
        cluster.stop()
    assert not differences, "\n".join(differences)


@pytest.mark.long
def test_mapping_example_matches_the_bank_file(cluster: ExampleCluster) -> None:
    page = (ROOT / "docs/operating/matching.md").read_text()
    section = page.partition("## A bank's CSV file")[2].partition("\n#")[0]
    statement, mapping, command = re.findall(r"```[a-z]+\n(.*?)```", section, re.DOTALL)
    (cluster.working_directory / "bank.csv").write_text(statement)
    (cluster.working_directory / "bank.toml").write_text(mapping)
    cluster.start_without_supervisor()
    with Client(cluster.address) as client:
        nostro, customer = id_of_name("nostro"), id_of_name("customer")
        client.create_accounts([Account(nostro, "EUR"), Account(customer, "EUR")]).results()
        value_date = datetime(2026, 12, 16, tzinfo=UTC)
        assert client.post(nostro, customer, 25000, ledger="EUR", reference="INV-1041", effective_at=value_date).posted
    report = "...\nmatched 1 1\n...\nmissing here 2026-12-17 -4.90 ...\n"
    differences = run_examples([Example("console", command.strip(), report)], cluster, {})
    assert not differences, "\n".join(differences)


@pytest.mark.long
@pytest.mark.parametrize("page", RECIPES, ids=page_name)
def test_cookbook_example_prints_the_documented_output_and_a_rerun_moves_no_money(
    page: Path, cluster: ExampleCluster
) -> None:
    examples = read_examples(page)
    assert any(example.output for example in examples)
    if examples[0].language != "clock":
        start_for(cluster, examples)
    with ExitStack() as stack:
        environment = {}
        if "$DATABASE_URL" in page.read_text():
            environment["DATABASE_URL"] = stack.enter_context(postgres_server()).url
        differences = run_examples(examples, cluster, environment)
        assert not differences, "\n".join(differences)

        totals = read_totals(cluster)
        assert totals
        assert list_customers_without_a_placement_key(cluster) == []
        # Balances printed along the way differ in a second run, because the later steps have already happened.
        run_examples([example for example in examples if example.language != "clock"], cluster, environment)
        assert read_totals(cluster) == totals


EDITS_AFTER_IMPORT = {
    "back-office": {
        # The order of the two accounts depends on the random hash seed, so a second command checks the frozen one.
        "ida (...)  EUR     ...600.00": "...\nida (...)  EUR     ...600.00",
        "$ posting-engine accounts list --overdrawn": (
            "$ posting-engine accounts list --status frozen\naccount  ...\nname:old-b  EUR  ...frozen...\n"
            "$ posting-engine accounts list --overdrawn"
        ),
    },
}
"""The changes to the recipes that read a complete cluster, and so see the imported accounts."""


@pytest.mark.long
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=[pytest.mark.extra_seed] * (page.stem != "month-end")) for page in RECIPES],
    ids=page_name,
)
def test_cookbook_example_prints_the_same_output_after_an_import(page: Path, cluster: ExampleCluster) -> None:
    folder, text = cluster.working_directory, page.read_text()
    for old, new in EDITS_AFTER_IMPORT.get(page.stem, {}).items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (folder / page.name).write_text(text)
    examples = read_examples(folder / page.name)
    (folder / "old-accounts.csv").write_text(
        "id,ledger,code,status\nold-a,EUR,900,\nold-b,EUR,900,frozen\nold-c,EUR,900,\n"
    )
    lines = "".join(f"J1,2019-03-04,old-{line}\n" for line in ("a,3,", "b,,2", "c,,1"))
    (folder / "old-entries.csv").write_text("entry,date,account,debit,credit\n" + lines)
    shutil.rmtree(folder / "data")
    files = [f"--{kind}={folder}/old-{kind}.csv" for kind in ("accounts", "entries")]
    shape = ["--ledger=EUR:2", "--ledger=USD:2", "--groups=2", "--replicas=1", f"--port={free_port()}"]
    run_command("import", "history", f"--to={folder}/data", *shape, *files).check_returncode()
    if examples[0].language != "clock":
        start_for(cluster, examples)
    with ExitStack() as stack:
        uses_database = "$DATABASE_URL" in page.read_text()
        environment = {"DATABASE_URL": stack.enter_context(postgres_server()).url} if uses_database else {}
        differences = run_examples(examples, cluster, environment)
    assert not differences, "\n".join(differences)


@pytest.mark.long
def test_migration_recipe_moves_the_books_out_of_postgresql_and_back(cluster: ExampleCluster) -> None:
    examples = read_examples(MIGRATION_RECIPE)
    start = max(index for index, example in enumerate(examples, 1) if "import history" in example.code)
    (old_books,) = re.findall(r"```sql\n(.*?)```", MIGRATION_RECIPE.read_text(), re.DOTALL)
    (mapping,) = re.findall(r"```toml\n(.*?)```", MIGRATION_RECIPE.read_text(), re.DOTALL)
    (cluster.working_directory / "keys.toml").write_text(mapping)
    shutil.rmtree(cluster.working_directory / "data")
    with postgres_server() as postgres, postgres.connect() as connection:
        connection.execute(old_books)
        differences = run_examples(examples[:start], cluster, {"DATABASE_URL": postgres.url})
        cluster.start_without_supervisor()
        differences += run_examples(examples[start:], cluster, {"DATABASE_URL": postgres.url})
    assert not differences, "\n".join(differences)


@pytest.mark.long
@pytest.mark.parametrize(
    ("heading", "names", "total"),
    [
        ("A core banking export", ["customers.csv", "movements.csv", "core.toml", "own.csv"], "1850.00"),
        ("A general ledger", ["chart.csv", "journal.csv", "ledger.toml"], "3000.00"),
    ],
)
def test_import_reference_maps_other_exports(tmp_path: Path, heading: str, names: list[str], total: str) -> None:
    section = (ROOT / "docs/reference/import.md").read_text().partition(f"### {heading}")[2].partition("\n#")[0]
    *files, command = re.findall(r"~~~[a-z]+\n(.*?)~~~", section, re.DOTALL)
    for name, text in zip(names, files, strict=True):
        (tmp_path / name).write_text(text)
    words = [str(tmp_path / word) if word in (*names, "core", "ledger") else word for word in command.split()]
    result = run_command(*(word for word in words[1:] if word != "\\"), "--dry-run")
    assert f"total of the new transfers: {total} EUR" in result.stdout, result.stderr


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 3))
def test_python_cookbook_examples_print_the_same_output_for_any_group_placement(
    cluster: ExampleCluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    recipes = [read_examples(page) for page in RECIPES]
    recipes = [examples for examples in recipes if all(example.language == "python" for example in examples)]
    assert recipes
    cluster.start_without_supervisor()
    for salt, examples in enumerate(recipes * PLACEMENTS, seed * len(recipes) * PLACEMENTS):
        monkeypatch.setattr(postingengine, "id_of_name", partial(salted_id, salt))
        differences = run_examples(examples, cluster, {})
        assert not differences, f"salt {salt}: " + "\n".join(differences)


@pytest.mark.long
def test_typescript_example_prints_the_documented_output(cluster: ExampleCluster, tmp_path: Path) -> None:
    package = build_client(tmp_path)
    cluster.start_without_supervisor()
    example = read_examples(ROOT / "client/typescript/README.md")[0]
    (package / "example.mjs").write_text(example.code.replace(PRINTED_ADDRESS, cluster.address))
    output = run(package, "node", "example.mjs")
    assert output_matches(example.output, output), output


def test_grpcurl_example_is_a_valid_request() -> None:
    command = re.search(r"grpcurl .*?-d '(.*?)' \S+ (\S+)/(\w+)", (ROOT / "docs/grpc.md").read_text())
    assert command
    service = payment_pb2.DESCRIPTOR.services_by_name["PaymentService"]
    assert command[2] == service.full_name
    request = getattr(payment_pb2, service.methods_by_name[command[3]].input_type.name)()
    assert json_format.Parse(command[1], request).ListFields()


def test_make_targets_in_the_readme_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    named = set(re.findall(r"(?:^|`)make ([a-z-]+)", (ROOT / "README.md").read_text(), re.MULTILINE))
    assert "test" in named
    assert named <= targets


def test_docs_parser_extracts_code_examples_with_their_expected_output(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "```sh\nskipped\n```\n\n<!-- clock: 2026-11-30T09:00Z -->\n```console\n$ a \\\n  b\nout\n$ c\n```\n\n"
        "```python\nprint(1)\n```\n\n```text\n1\n```\n\n```python\npass\n```\n"
    )
    assert read_examples(page) == [
        Example("clock", "2026-11-30T09:00Z"),
        Example("console", "a \\\n  b", "out\n"),
        Example("console", "c"),
        Example("python", "print(1)\n", "1\n"),
        Example("python", "pass\n"),
    ]


@pytest.mark.parametrize(
    ("expected", "actual", "matches"),
    [
        ("alice 1.00\n", "alice    1.00  \n", True),
        ("alice 1.00\n", "alice 1.01\n", False),
        ("alice 1.00\n", "alice 1.00\nbob 2.00\n", False),
        ("", "unexpected\n", False),
        ("...: POSTED\n", "1234: POSTED\n", True),
        ("...: POSTED\n", "1: REFUSED\n2: POSTED\n", False),
        ("...\nend\n", "a\nb\nend\n", True),
    ],
)
def test_docs_example_output_comparison_ignores_whitespace_and_allows_ellipses(
    expected: str, actual: str, matches: bool
) -> None:
    assert output_matches(expected, actual) is matches


def test_lending_recipe_has_fewer_than_80_lines_of_code() -> None:
    code = "".join(example.code + "\n" for example in read_examples(ROOT / "docs/recipes/lending.md"))
    assert 0 < sum(map(bool, code.splitlines())) < 80
