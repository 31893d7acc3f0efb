"""After `erase`, no file of a cluster, its cold storage, its archive or its standby reveals the customer's texts.

The cluster runs real processes. Each field has a marker of its own, which the search must find before the erasure.
"""

import asyncio
import json
import re
import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from engine.config import load_config
from engine.storage.erasure.key_ring import KEYS_FILE
from postingengine import (
    Account,
    AccountFlag,
    AccountUpdate,
    AnnotationOutcome,
    Client,
    Flag,
    Kind,
    Part,
    Pay,
    Payment,
    ProposalState,
    Transfer,
    id_of_name,
)
from tests.support.apps.old_books import import_books
from tests.support.processes.backed_up_cluster import DEADLINE_S, back_up, restored
from tests.support.processes.cluster import START_S_MAX, Cluster, run
from tests.support.security.approval_cluster import approval_cluster
from tests.support.storage.cold_history import enable_cold_history, list_metrics_addresses, wait_for_metric
from tests.support.storage.recoverable_texts import find_markers
from tests.support.storage.text_guesses import confirm_guess

pytestmark = pytest.mark.long
BANK, SHOP, KEEPER = (id_of_name(name).bytes for name in ("bank", "shop", "keeper"))
CUSTOMERS = [id_of_name(f"customer-{index}").bytes for index in range(4)]
ACCOUNTS = [BANK, SHOP, KEEPER, *CUSTOMERS]
MARKER = rb"qz[a-z0-9-]+zq"
KEPT = {b"qzkept-namezq", b"qzkept-descriptionzq", b"qzkept-paymentzq", b"qzsharedzq", b"qzkept-notezq"}
NOTE_FIELDS = ("key", "replaced", "value", "removed", "outdated")
NOTE_OUTCOMES = [AnnotationOutcome.APPLIED, AnnotationOutcome.APPLIED, AnnotationOutcome.VERSION_DIFFERS]
ANNOTATED = ["refused-0", *(f"{name}-{index}" for name in ("top-up", "hold") for index in range(4))]
ERASURE_S_MAX = 45


def build_texts(name: str) -> dict:
    return {"description": f"qz{name}-descriptionzq", "metadata": {f"qz{name}-keyzq": f"qz{name}-valuezq"}}


def build_transfers(index: int) -> list[list[Transfer]]:
    """Return requests with a transfer of each kind for one customer, whose balance is zero afterward."""
    customer = CUSTOMERS[index]

    def build(name: str, debit, credit, amount: int, kind: Kind = Kind.POST, **fields) -> Transfer:
        fields |= {"followed": id_of_name(f"{fields['followed']}-{index}")} if "followed" in fields else {}
        fields = build_texts(f"{name}-{index}") | fields
        return Transfer(debit, credit, amount, 1, kind, id=id_of_name(f"{name}-{index}"), **fields)

    return [
        [build("top-up", BANK, customer, 100, reference=f"E2E-0000{index}")],
        [build("hold", customer, SHOP, 30, Kind.RESERVE)],
        [build("adjust", customer, SHOP, 40, Kind.ADJUST, followed="hold")],
        [build("commit", customer, SHOP, 20, Kind.COMMIT, followed="hold", flags=Flag.KEEP_REST)],
        [build("release", customer, SHOP, 0, Kind.RELEASE, followed="hold")],
        [build("leg", customer, SHOP, 10, flags=Flag.LINKED), build("last-leg", customer, KEEPER, 70)],
        [build("reversal", customer, SHOP, 5, Kind.REVERSE, followed="leg")],
        [build("refused", customer, KEEPER, 71, Kind.REVERSE, followed="last-leg")],
        [build("rest", customer, SHOP, 5, description="qzsharedzq", metadata={})],
    ]


def build_customer(index: int) -> Account:
    blocks = {"debit_block": f"qzdebit-{index}zq", "credit_block": f"qzcredit-{index}zq"}
    return Account(CUSTOMERS[index], 1, name=f"qzname-{index}zq", **build_texts(f"account-{index}"), **blocks)


def annotate(client: Client, name: str) -> list[AnnotationOutcome]:
    """Give a transfer a marker for each of `NOTE_FIELDS`, under ids that a second call repeats."""
    key, replaced, value, removed, outdated = (f"qz{name}-note-{field}zq" for field in NOTE_FIELDS)
    changes = (
        {"set": {key: replaced}},
        {"set": {key: value}, "remove": [removed]},
        {"set": {key: outdated}, "expected_version": 9},
    )
    return [
        client.annotate(id_of_name(name), id=id_of_name(f"{name}-note-{number}"), **fields).outcome
        for number, fields in enumerate(changes)
    ]


def write_history(cluster: Cluster, client: Client, folder: Path) -> None:
    keeper = Account(KEEPER, 1, name="qzkept-namezq", description="qzkept-descriptionzq")
    client.create_accounts([Account(BANK, 1), Account(SHOP, 1), keeper, *map(build_customer, range(4))]).results()
    for index, id in enumerate(CUSTOMERS):
        changes = {"name": f"qzrenamed-{index}zq", "debit_block": "", "credit_block": ""}
        assert client.update_account(client.account(id).changed(**changes, **build_texts(f"update-{index}"))).posted
        for request in build_transfers(index):
            posted = [result.posted for result in client.post_batch(request).results()]
            assert posted == [not transfer.id.name.startswith("refused") for transfer in request]
    for description in ("qzkept-paymentzq", "qzsharedzq"):
        assert client.post(SHOP, KEEPER, 1, ledger=1, description=description, id=id_of_name(description)).posted
    client.annotate(id_of_name("qzsharedzq"), {"note": "qzkept-notezq"})
    for name in ANNOTATED:
        assert annotate(client, name) == NOTE_OUTCOMES
    today = datetime.now(UTC).date()
    lines = "".join(f"{today},E2E-0000{index} qzpayer-{index}zq,1.00,{index + 1}.00\n" for index in range(4))
    (statement := folder / "bank.csv").write_text(f"Date,Description,Amount,Balance\n{lines}")
    assert "matched" in run("match", str(statement), "--account", "name:bank", "--server", cluster.router).stdout
    (payroll := folder / "payroll.csv").write_text("account,amount,description\nname:customer-0,0.07,qzsalaryzq\n")
    options = "--from", "name:shop", "--day", str(today - timedelta(days=1)), "--server", cluster.router
    paid = run("job", "run", "payroll", str(payroll), *options)
    assert paid.returncode == 0, paid.stderr
    assert client.post(CUSTOMERS[0], SHOP, 7, ledger=1, id=id_of_name("without-texts")).posted
    assert annotate(client, "without-texts") == NOTE_OUTCOMES
    payment = Payment(Pay([SHOP], [CUSTOMERS[1]]), 5, 1, **build_texts("payment"))
    assert client.post_payment(payment).posted
    onward = Pay([CUSTOMERS[1]], [Part(BANK, share=1), Part(KEEPER, share=1)], via=SHOP)
    assert client.post_payment(Payment(onward, 2, 1, **build_texts("payment"))).posted
    assert client.post(CUSTOMERS[1], SHOP, 3, ledger=1).posted
    client.create_accounts([Account(id, 1) for id in range(1, 21)]).results()
    for _ in range(4):  # These push the texts of both groups into cold storage.
        client.post_batch([Transfer(BANK, 1 + index % 20, 1, 1) for index in range(600)]).results()
    for id in CUSTOMERS:
        assert client.update_account(client.account(id).changed(closed=True)).posted


def erase(cluster: Cluster, *options: str) -> dict:
    names = [f"name:customer-{index}" for index in range(len(CUSTOMERS))]
    done = run("erase", *names, *options, "--json", "--server", cluster.router, "--deadline", DEADLINE_S)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def wait_until(condition: Callable[[], object], explain: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + ERASURE_S_MAX
    while not condition():
        assert time.monotonic() < deadline_s, explain()
        time.sleep(1.0)


def check_next_backup(cluster: Cluster, archive: Path, report: dict) -> None:
    """Check that a backup directly after `erase` holds no erased text, although two replicas are down."""
    assert report["unconfirmed_replicas"] == ["replica c of group 0", "replica c of group 1"]
    back_up(cluster, archive)
    assert find_markers([archive], MARKER, ACCOUNTS).keys() == KEPT


def read_kept_texts(client: Client, **options) -> set[bytes]:
    texts = [client.account(KEEPER, **options), *client.find_transfers(account=KEEPER, **options)]
    return set(re.findall(MARKER, repr(texts).encode()))


@pytest.mark.timeout(300)
def test_no_file_reveals_an_erased_text_and_the_earlier_hash_verifies(tmp_path: Path) -> None:
    archive, files = tmp_path / "archive", [tmp_path / name for name in ("cluster", "archive", "standby")]

    def search() -> dict[bytes, set[Path]]:
        return find_markers(files, MARKER, ACCOUNTS)

    with (
        closing(Cluster(files[0], groups=2, unique_ids=True)) as cluster,
        Client(cluster.router, timeout_s=START_S_MAX) as client,
    ):
        enable_cold_history(cluster)
        cluster.start(*cluster.nodes, *cluster.routers)
        write_history(cluster, client, tmp_path)
        asyncio.run(wait_for_metric(list_metrics_addresses(cluster), "cold_dropped_rows", 100))
        back_up(cluster, archive)
        run("standby", str(archive), "--to", str(files[2]), "--replicas", "1").check_returncode()
        audit = json.loads(run("audit", "--json", "--server", cluster.router).stdout)
        heads = {group["group"]: f"{group['log_index']}:{group['state_hash']}" for group in audit}

        planted = search()
        requests = [build_customer(index) for index in range(4)], [build_transfers(index) for index in range(4)]
        expected = {
            *re.findall(MARKER, repr(requests).encode()),
            *KEPT,
            b"qzsalaryzq",
            b"qzpayer-3zq",
            b"qzrenamed-0zq",
            *re.findall(MARKER, repr(build_texts("payment")).encode()),
            *(f"qz{name}-note-{field}zq".encode() for name in (*ANNOTATED, "without-texts") for field in NOTE_FIELDS),
        }
        assert expected - planted.keys() == set()
        assert any("cold" in path.parts for path in planted[b"qztop-up-0-descriptionzq"])
        note_paths = [planted[f"qz{name}-note-valuezq".encode()] for name in ANNOTATED]
        assert any("cold" in path.parts for paths in note_paths for path in paths)
        stores = {cluster.data_folder(name) / "store" for name in ("a", "1a")}
        assert {len(stores & {path.parent for path in paths}) for paths in note_paths} == {1, 2}  # Some are copied.
        counts = {"accounts": 4, "transfers": 44, "chain_legs": 2, "statement_lines": 4, "import_batches": None}
        assert erase(cluster, "--dry-run")["erased"] == counts
        assert client.account(CUSTOMERS[0]).name == "qzrenamed-0zq"

        cluster.kill("c")  # It misses the redactions.
        cluster.stop("1c")
        (cluster.data_folder("1c") / "store" / KEYS_FILE).write_bytes(b"damaged")
        report = erase(cluster)
        assert (report["erased"], set(report["only_hidden"].values())) == (counts, {0})
        check_next_backup(cluster, archive, report)
        assert set(erase(cluster)["erased"].values()) == {0, None}
        assert client.create_accounts([build_customer(0)]).results()[0].replayed
        assert all(result.replayed for result in client.post_batch(build_transfers(1)[5]).results())
        assert annotate(client, "hold-1") == NOTE_OUTCOMES
        assert client.annotate(id_of_name("hold-1"), {"k": "qzlatezq"}).outcome is AnnotationOutcome.TRANSFER_REDACTED

        cluster.start("c", "1c")
        follow = ["backup", str(archive), "--follow", "--server", cluster.router]
        cluster.running["backup"] = cluster.start_process("backup", follow, {})
        with closing(Cluster.of(files[2])) as standby:
            standby.start(*standby.nodes)
            wait_until(lambda: search().keys() == KEPT, lambda: search().keys() - KEPT)
        assert read_kept_texts(client) == KEPT
        cluster.kill("backup")
        assert set(cluster.stop(*cluster.routers, *cluster.nodes)) == {0}, cluster.outputs()
        for group, head in heads.items():
            folder = cluster.data_folder(cluster.replicas_of(group)[-1])
            checked = run("verify", str(folder), "--head", head, "--config", str(cluster.path))
            assert checked.returncode == 0, checked.stderr
    with restored(archive, tmp_path / "restored") as copy, Client(copy.router, timeout_s=START_S_MAX) as client:
        assert read_kept_texts(client) == KEPT
        assert find_markers([*files, copy.folder], MARKER, ACCOUNTS).keys() == KEPT


@pytest.mark.asyncio
async def test_no_file_reveals_the_proposals_of_a_redacted_account(tmp_path: Path) -> None:
    """Only a cluster with certificates accepts proposals. A decision has no text."""
    async with approval_cluster(tmp_path) as bank:
        customer = bank.cluster.accounts(1, 2)[1]
        blocks = {"debit_block": "qzdebitzq", "credit_block": "qzcreditzq"}
        commands = [
            Account(customer, "EUR", name="qznamezq", **build_texts("account")),
            Transfer(bank.payer, customer, 1, "EUR", **build_texts("transfer")),
            Payment(Pay([bank.payer], [customer]), 1, "EUR", **build_texts("payment")),
            AccountUpdate(customer, "EUR", 1, name="qzrenamedzq", **build_texts("update"), **blocks),
        ]
        reasons = [f"qzreason-{index}zq" for index in range(len(commands))]
        first = await bank.maker.propose(commands[0], reason=reasons[0])
        assert (await bank.checker.approve(first.id, first.digest)).state is ProposalState.DONE
        for command, reason in zip(commands[1:], reasons[1:], strict=True):
            last = await bank.maker.propose(command, reason=reason)
        await bank.checker.reject(last.id, last.digest)

        def search() -> set[bytes]:
            return set(find_markers([tmp_path], MARKER, [customer]))

        assert search() == set(re.findall(MARKER, repr([commands, reasons]).encode()))
        for changes in ({"closed": True}, {"redact": True}):
            state = await bank.operator.account(customer)
            assert (await bank.operator.update_account(state.changed(**changes))).posted
        await asyncio.to_thread(wait_until, lambda: not search(), search)


def test_erase_reaches_an_imported_customer_and_the_work_folder_of_the_import(tmp_path: Path) -> None:
    folder, accounts = tmp_path / "data", [BANK, SHOP, CUSTOMERS[0]]
    transfers = (
        "id,date,debit,credit,amount,description\n"
        "in,2001-01-01,bank,customer-0,5,qzinzq\n"
        "out,2001-01-02,customer-0,shop,5,qzoutzq\n"
        "other,2001-01-03,shop,bank,1,qzkeptzq\n"
    )
    import_books(folder, 2, accounts="id,name\nbank,\nshop,\ncustomer-0,qznamezq\n", transfers=transfers)

    def search() -> set[bytes]:
        return set(find_markers([folder], MARKER, accounts))

    with closing(Cluster.of(folder)) as cluster, Client(cluster.router, timeout_s=START_S_MAX) as client:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        assert search() == {b"qzinzq", b"qzoutzq", b"qzkeptzq", b"qznamezq"}
        assert client.update_account(client.account(CUSTOMERS[0]).changed(closed=True)).posted
        done = run("erase", "name:customer-0", "--json", "--folder", str(folder), "--deadline", DEADLINE_S)
        assert done.returncode == 0, done.stderr
        report = json.loads(done.stdout)
        counts = {"accounts": 1, "transfers": 2, "chain_legs": 0, "statement_lines": 0, "import_batches": 1}
        assert (report["erased"], report["unconfirmed_replicas"]) == (counts, [])
        assert set(report["only_hidden"].values()) == {0}
        assert search() == {b"qzkeptzq"}


def test_no_hash_or_index_confirms_the_texts_of_an_erased_payment(tmp_path: Path) -> None:
    """The customer and a voucher pay a shop and a fee. The voucher's part is refunded with the same texts."""
    archive, voucher, wallet, note = tmp_path / "archive", CUSTOMERS[0], CUSTOMERS[1], {"caller": "qznotezq"}
    with (
        closing(Cluster(tmp_path / "cluster", groups=2, unique_ids=True)) as cluster,
        Client(cluster.router, timeout_s=START_S_MAX) as client,
    ):
        cluster.start(*cluster.nodes, *cluster.routers)
        limited = [Account(id, 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for id in (voucher, wallet)]
        client.create_accounts([*limited, *(Account(id, 1) for id in (BANK, SHOP, KEEPER))]).results()
        for name, sources in (("erased", [voucher, wallet]), ("redacted", [voucher, BANK])):
            assert client.post(BANK, voucher, 50 if name == "erased" else 49, ledger=1).posted
            assert name != "erased" or client.post(BANK, wallet, 150, ledger=1).posted
            pay, id = Pay(sources, [Part(SHOP, share=9), Part(KEEPER, share=1)]), id_of_name(name)
            assert client.post_payment(Payment(pay, 200, 1, id=id, **build_texts(name))).posted
            assert client.annotate(id, note).applied
            first_leg = client.chain(id)[0].transfer
            refund = Transfer(voucher, first_leg.credit, 1, 1, Kind.REVERSE, followed=id, **build_texts(name))
            assert client.post_transfer(refund).posted
        back_up(cluster, archive)
        assert len(find_markers([tmp_path], MARKER, ACCOUNTS)) == 7

        run("transfers", "redact", "name:redacted", "--server", cluster.router).check_returncode()
        assert client.update_account(client.account(wallet).changed(closed=True)).posted
        done = run("erase", "name:customer-1", "--json", "--server", cluster.router, "--deadline", DEADLINE_S)
        report = json.loads(done.stdout)
        assert (report["kept_legs"], report["rows_with_text_hashes"]) == ([], 0)
        assert [(copy["kind"], copy["name"].partition(":")[2]) for copy in report["out_of_reach"]] == [
            ("archive", str(archive))
        ]
        back_up(cluster, archive)
        assert find_markers([tmp_path], MARKER, ACCOUNTS) == {}
        seed = load_config(cluster.path).hash_seed
        for name in ("erased", "redacted"):
            assert client.payment(id_of_name(name)).description == ""
            assert (
                confirm_guess([tmp_path], seed, **build_texts(name), annotations={id_of_name(name).bytes: note})
                == set()
            )
