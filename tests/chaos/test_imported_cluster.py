"""Tests that an imported cluster reads, grows and restores as if it had booked its history itself."""

import json
import time
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped
from engine.process.new_groups import RELOAD_SIGNAL
from postingengine import Client, Outcome, id_of_name
from tests.support.apps.old_books import ACCOUNTS, CUSTOMERS, START, format_payments, generate_payments, import_books
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import WAIT_S_MAX

pytestmark = pytest.mark.long

PAYMENTS = generate_payments(200)
HOLDS = "id,date,debit,credit,amount,expires_at\n" + "".join(
    f"hold-{name},1994-02-01,bank,{name},1,2100-01-01\n" for name in CUSTOMERS
)
REFUNDS = "id,date,debit,credit,amount,reverses\n" + "".join(
    f"sale-{name},2001-01-01,bank,{name},5,\nrefund-{name},2001-01-01,{name},bank,3,sale-{name}\n" for name in CUSTOMERS
)


def succeed(*arguments: object) -> str:
    result = run(*map(str, arguments))
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def check_history(client: Client) -> None:
    for name in CUSTOMERS:
        account, payments = id_of_name(name), [row for row in PAYMENTS if name in (row.debit, row.credit)]
        entries = list(client.statement(account, to_time=START.replace(year=2000)))
        assert [(int.from_bytes(entry.transfer_id), entry.booked_at, entry.description) for entry in entries] == [
            (row.id, row.booked_at, row.description) for row in payments
        ]
        assert (client.account(account).name, client.account(account).created_at // 10**9) == (name, START.timestamp())
        for end in (START + timedelta(days) for days in range(3, 180, 15)):
            amounts = (row.amount_minor * (1 if row.credit == name else -1) for row in payments if row.booked_at < end)
            assert client.balance_at(account, end).posted == sum(amounts)


def check_ids_and_refunds(client: Client) -> None:
    bank = id_of_name("bank")
    for row in PAYMENTS[::4]:
        others = [id_of_name(name) for name in CUSTOMERS if name not in (row.debit, row.credit)]
        reuse = client.post(others[row.id % 5], others[-1], 1, ledger=1, id=row.id)
        assert reuse.outcome is Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT
    for name in CUSTOMERS:
        reverse = partial(client.reverse, id_of_name(f"sale-{name}"), bank, id_of_name(name), ledger=1)
        retry = reverse(300, id=id_of_name(f"refund-{name}"))
        assert (retry.outcome, retry.replayed) == (Outcome.POSTED, True)
        assert [reverse(amount).outcome for amount in (201, 200)] == [Outcome.AMOUNT_EXCEEDS_ORIGINAL, Outcome.POSTED]


def test_imported_cluster_serves_its_history_after_growth_and_a_restore(tmp_path: Path) -> None:
    folder, bank = tmp_path / "data", id_of_name("bank")
    import_books(folder, 3, unique_ids=True, accounts=ACCOUNTS, transfers=format_payments(PAYMENTS[:150]))
    import_books(folder, transfers=format_payments(PAYMENTS[150:]), holds=HOLDS)
    import_books(folder, transfers=REFUNDS)
    with closing(Cluster.of(folder)) as cluster, Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        check_history(client)
        succeed("groups", "add", "--folder", folder)
        cluster.read()
        for process in cluster.running.values():
            process.send_signal(RELOAD_SIGNAL)
        cluster.start("3a")
        deadline_s, slots = time.monotonic() + WAIT_S_MAX, []
        while len(slots) < 4 or not all(slots):
            assert time.monotonic() < deadline_s, cluster.outputs()
            time.sleep(0.5)
            listed = run("groups", "list", "--server", cluster.router, "--json")
            slots = [] if listed.returncode else [group["slots"] for group in json.loads(listed.stdout)]
        check_ids_and_refunds(client)
        for row in reversed(PAYMENTS[-20:]):
            accounts = id_of_name(row.debit), id_of_name(row.credit)
            retry = client.post(*accounts, row.amount_minor, ledger=1, id=row.id, description=row.description)
            assert (retry.outcome, retry.replayed) == (Outcome.POSTED, True)
            assert client.reverse(row.id).outcome is Outcome.POSTED
        for name in CUSTOMERS:
            assert client.commit(id_of_name(f"hold-{name}"), bank, id_of_name(name), ledger=1).outcome is Outcome.POSTED
        succeed("reconcile", "--server", cluster.router)
        succeed("backup", tmp_path / "archive", "--folder", folder)
        cluster.stop(*cluster.running)
        assert cluster.verify(cluster.nodes) == []
    with pytest.raises(EngineStopped, match="has been started"):
        import_books(folder, accounts="id\nlate\n")
    succeed("restore", tmp_path / "archive", "--to", tmp_path / "restored", "--replicas", 1)
    with closing(Cluster.of(tmp_path / "restored")) as cluster, Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        check_history(client)
