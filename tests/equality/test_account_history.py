"""Tests an account's changes and declined payments, and its statement with the newest entry first."""

from itertools import product

import pytest

from engine.rpc.faults import Reason
from engine.storage.migrations import migrate_views
from engine.storage.views.index.run_store import ViewStore
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import AccountChange, ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, UpdateAccountsRequest
from postingengine.v1.types_pb2 import BASIS_BOOKED, BASIS_VALUE
from tests.equality.cluster import Layout
from tests.equality.play import Player, day_ns, id_of, name_of, number
from tests.equality.reports import call, iterate_pages, play, read_reason, run, store_runs

LAYOUT = Layout(2, (("a", 0), ("b", 1), ("hot", 0)), grows=(0,))
ACCOUNTS = """
account a limit=debits overdraft=50 label=Ann meta=tier:gold most=40/-/-
account b
account hot limit=debits overdraft=50
account c limit=debits overdraft=50
account d limit=debits overdraft=50
account e limit=debits overdraft=50
"""
UPDATES = (
    "update # id=#1 version=1 overdraft=50 frozen",
    "update # id=#x version=1 overdraft=1 => ACCOUNT_VERSION_DIFFERS",
    "update # id=#2 version=2 overdraft=60 frozen label=Anna",
    "update # id=#3 version=3 overdraft=60 label=Anne description=Moved meta=tier:basic",
)
CHANGED_FIELDS = [[], ["frozen"], ["overdraft_limit", "name"], ["frozen", "name", "description", "metadata"]]
PAYMENTS = """
post a hot 3 id=p# day=-1 + post hot b 2 id=q# day=-1
post b hot 5 id=r# ; post b a 4 id=s# day=-2
post hot a 1 id=t#
"""


async def read_changes(player: Player, name: str, **fields) -> list[AccountChange]:
    request = ListAccountChangesRequest(account=id_of(name), **fields)
    return [change async for page in iterate_pages(player, request) for change in page.changes]


@pytest.mark.long
def test_history_lists_each_change_once_in_both_orders_after_splits_and_resharding():
    names = ("a", "hot", "c", "d", "e")

    async def test(player: Player) -> None:
        for update, change in zip(UPDATES, ("", "split hot", "grow 0", ""), strict=True):
            await play(player, "\n".join((*(update.replace("#", name) for name in names), change)))
            if change:
                store_runs(player)
        groups = set[int]()
        for name in names:
            changes = await read_changes(player, name)
            assert [(change.version, change.changed_fields) for change in changes] == [*enumerate(CHANGED_FIELDS, 1)]
            assert [name_of(change.update.id) for change in changes] == ["", *(name + number for number in "123")]
            assert [change.update.name for change in changes] == ["", "", "Anna", "Anne"]
            assert await read_changes(player, name, page_size=1) == changes
            assert await read_changes(player, name, page_size=3, newest_first=True) == changes[::-1]
            groups.add(changes[-1].group)
        assert 2 in groups, "no account has moved"
        created, *_, last = await read_changes(player, "a")
        account = created.created
        assert (account.name, dict(account.metadata), account.flags) == ("Ann", {"tier": "gold"}, [1])
        assert (number(account.overdraft_limit), number(account.debit_limits.payment_max)) == (50, 40)
        assert (last.update.description, dict(last.update.metadata)) == ("Moved", {"tier": "basic"})
        assert last.asked_by and last.timestamp > created.timestamp
        assert await read_reason(player, ListAccountChangesRequest(account=id_of("x"))) == Reason.ACCOUNT_NOT_FOUND
        assert await read_reason(player, ListAccountChangesRequest(account=b"x")) == Reason.ID_LENGTH_INVALID

    run(LAYOUT, ACCOUNTS, test)


def test_history_returns_an_update_as_it_was_sent():
    update = AccountUpdate(id=id_of("u"), account=id_of("a"), ledger=1, expected_version=1, reference=id_of("case"))
    update.frozen = False
    update.code, update.clear_metadata, update.limits_time_zone = 7, True, "Europe/Berlin"
    update.overdraft_limit.low, update.credit_limits.day_max.low, update.description = 50, 900, ""

    async def test(player: Player) -> None:
        await call(player, UpdateAccountsRequest(updates=[update]))
        _, change = await read_changes(player, "a")
        assert change.update == update
        assert change.changed_fields == ["credit_limits", "limits_time_zone", "description", "clear_metadata"]

    run(Layout(1), ACCOUNTS, test)


def test_history_shows_controls_and_hides_all_texts_after_a_redaction():
    script = """
    account z label=Zoe description=Private meta=tier:gold debit_block=Fraud balance_max=70
    update z id=u1 version=1 label=Zed debit_block=none credit_block=Court balance_max=80 limit=debits
    """

    async def test(player: Player) -> None:
        created, blocked = await read_changes(player, "z")
        assert (created.created.debit_block, number(created.created.balance_max)) == ("Fraud", 70)
        update = blocked.update
        assert (update.debit_block, update.credit_block, number(update.balance_max)) == ("", "Court", 80)
        assert blocked.changed_fields == ["name", "debit_block", "credit_block", "balance_max", "add_balance_limit"]
        await play(player, "update z id=u2 version=2 closed redact => ACCOUNT_UPDATED")
        changes = await read_changes(player, "z")
        assert [change.changed_fields for change in changes] == [[], blocked.changed_fields, ["closed", "redact"]]
        assert not [text for text in ("Zoe", "Zed", "Private", "gold", "Fraud", "Court") if text in str(changes)]
        created, update = changes[0].created, changes[1].update
        assert {created.name, created.debit_block, update.name, update.credit_block} == {"(redacted)"}
        assert update.HasField("debit_block") and not update.debit_block, "a lifted block must still read as lifted"

    run(Layout(1), script, test)


def test_history_spans_the_runs_of_an_earlier_release_after_their_migration(monkeypatch):
    async def test(player: Player) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(ViewStore, "write_account_updates", lambda *_: None)
            for update in ("", *UPDATES):
                await play(player, update.replace("#", "a"))
                store_runs(player)
        (node,) = player.cluster.begun
        node._models.suspend()
        migrate_views(node._models._folder, node.replica.machine.store, node.replica.machine.ledger_state)
        node._models.resume()
        assert node._models.run_on_views(lambda views: views.run_count) > len(UPDATES)
        assert [change.changed_fields for change in await read_changes(player, "a")] == CHANGED_FIELDS

    run(Layout(1), ACCOUNTS, test)


@pytest.mark.long
def test_only_declined_payments_are_listed():
    async def test(player: Player) -> None:
        for turn, change in enumerate(("split hot", "grow 0", "")):
            declines = "post a b 41 id=a# => DEBIT\npost hot b 999 id=h# => INSUFF\npost hot a 999 id=b# => INSUFF"
            await play(player, f"{PAYMENTS}{declines}\n{change}".replace("#", str(turn)))
        for (name, ids), page_size in product((("a", "a0 b0 a1 b1 a2 b2"), ("hot", "h0 b0 h1 b1 h2 b2")), (0, 1)):
            request = ListTransfersRequest(account=id_of(name), only_refusals=True, page_size=page_size)
            pages = [page async for page in iterate_pages(player, request)]
            assert [name_of(stored.transfer.id) for page in pages for stored in page.transfers] == ids.split()
            assert all(page.has_only_refusals for page in pages)

    run(LAYOUT, ACCOUNTS, test)


@pytest.mark.long
def test_newest_first_statement_is_the_reversed_statement_with_the_same_balances():
    async def read_entries(player: Player, **fields):
        pages = [page async for page in iterate_pages(player, ListEntriesRequest(**fields))]
        assert {page.is_newest_first for page in pages} == {fields.get("newest_first", False)}
        return [entry for page in pages for entry in page.entries]

    async def test(player: Player) -> None:
        times = []
        for turn, change in enumerate(("", "split hot", "grow 0", "")):
            store_runs(player)
            await play(player, f"{PAYMENTS}{change}".replace("#", str(turn)))
            times.append(player.cluster.now_ns())
        periods = (BASIS_BOOKED, 0, 0), (BASIS_BOOKED, times[0], times[2]), (BASIS_VALUE, 0, 0)
        for name, (basis, start, end) in product(("a", "hot"), (*periods, (BASIS_VALUE, day_ns(-1), times[1]))):
            fields = {"account": id_of(name), "basis": basis, "from_time": start, "to_time": end}
            expected = (await read_entries(player, **fields))[::-1]
            assert len(expected) > 5
            for page_size in (0, 2):
                assert await read_entries(player, newest_first=True, page_size=page_size, **fields) == expected

    run(LAYOUT, ACCOUNTS, test)


@pytest.mark.long
@pytest.mark.parametrize(("basis", "is_split_first"), [(BASIS_BOOKED, False), (BASIS_VALUE, True)])
def test_newest_first_statement_omits_what_is_booked_between_its_pages(basis, is_split_first):
    async def test(player: Player) -> None:
        await play(player, ("split hot" * is_split_first + PAYMENTS).replace("#", "0"))
        request = ListEntriesRequest(account=id_of("hot"), basis=basis)
        expected, entries = (await call(player, request)).entries[::-1], []
        request.newest_first, request.page_size = True, 1
        async for page in iterate_pages(player, request):
            entries += page.entries
            change = {1: "" if is_split_first else "split hot", 2: "grow 0"}.get(len(entries), "")
            await play(player, f"{change}{PAYMENTS}".replace("#", str(player.cluster.now_ns() % 10**9)))
        assert entries == expected

    run(LAYOUT, ACCOUNTS, test)
