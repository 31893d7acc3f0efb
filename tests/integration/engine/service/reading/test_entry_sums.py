"""Tests that SumEntries returns stable time-weighted balances, regardless of which group holds an account's entries."""

import random
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from apps.jobs.interest import InterestTerms, compute_weights
from engine.core.formats.records import Kind
from engine.storage.journal.journal import Journal
from engine.storage.sums.date_sum_cache import CACHE_FILE
from operations.common.values import day_start_ns
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import TransferFlag
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.service.business_days import close_now
from tests.support.storage.entry_sums import CODE, ask, signed

FIRST = date(2024, 2, 27)
DAYS = [FIRST, *(FIRST + timedelta(days=days) for days in (1, 2, 5))]
"""A 29 February, and a weekend in between."""
SEED = 11
LATE = [TransferFlag.TRANSFER_FLAG_LATE]


class Entry(NamedTuple):
    """One side of a transfer, as the test posted it."""

    account: bytes
    amount: int
    booked: date
    date: date
    counter: bytes


def by_account(packed: bytes) -> dict[bytes, tuple[int, int]]:
    """What all groups say of each account, added up."""
    found: dict[bytes, tuple[int, int]] = defaultdict(lambda: (0, 0))
    for at in range(0, len(packed), 64):
        weighed, paid = (
            int.from_bytes(packed[at + start : at + start + 24], "little", signed=True) for start in (16, 40)
        )
        before = found[packed[at : at + 16]]
        found[packed[at : at + 16]] = before[0] + weighed, before[1] + paid
    return {account: sums for account, sums in found.items() if any(sums)}


async def nothing(_: date) -> None:
    pass


async def some_days(
    cluster: Running, accounts: list[bytes], others: list[bytes], closed: Callable[[date], Awaitable[None]] = nothing
) -> list[Entry]:
    """Post at random over some business days, dated early, late and in advance, and close each; return what counts."""
    chance, entries = random.Random(SEED), list[Entry]()
    for day in DAYS:
        paid = []
        for _ in range(60):
            debit, credit = chance.sample([*accounts, *others], 2)
            amount = chance.choice([chance.randrange(1, 10**6), (1 << 70) + 1])
            dated = chance.choice([None, None, day + timedelta(days=chance.randrange(-9, 9))])
            given = {} if dated is None else {"effective_at": day_start_ns(dated), "flags": LATE}
            paid.append(cluster.pay(debit, credit, amount, **given))
            for account, change, counter in ((debit, -amount, credit), (credit, amount, debit)):
                entries.append(Entry(account, change, day, dated or day, counter))
        assert await cluster.post(*paid) == [Outcome.OUTCOME_POSTED] * len(paid)
        back = chance.choice([one for one in paid if one.kind == Kind.POST])
        number = paid.index(back)
        reverse = cluster.pay(back.debit_account, back.credit_account, 1, kind=Kind.REVERSE, followed=back.id)
        assert await cluster.post(reverse) == [Outcome.OUTCOME_POSTED]
        for one in entries[2 * (number - len(paid)) :][:2]:
            entries.append(Entry(one.account, 1 if one.amount < 0 else -1, day, day, one.counter))
        await close_now(cluster, time.time_ns(), day)
        await closed(day)
    return [one for one in entries if one.account in accounts]


@pytest.mark.long
async def test_time_weighted_balance_sums_match_the_entries_and_ignore_later_transfers(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    async with running(config) as cluster:
        accounts, others = [*cluster.accounts(0, 4)[:3], *cluster.accounts(1, 3)], [cluster.accounts(0, 4)[3]]
        await cluster.node.make_accounts(*accounts, code=CODE)
        await cluster.node.make_accounts(*others, code=1)
        await cluster.split(accounts[0])
        entries = await some_days(cluster, accounts, others)
        until, first = DAYS[2], FIRST - timedelta(days=3)
        weights = [1 << 40, *range(5, 0, -1)]
        asked = {"date": str(until), "first_date": str(first), "weights": weights, "paid_by": others[0]}
        wanted = dict.fromkeys(accounts, (0, 0))
        for one in entries:
            if one.date <= until:
                weight = weights[max(0, (one.date - first).days)] if one.booked <= until else 0
                weighed, paid = wanted[one.account]
                from_others = one.amount if one.counter == others[0] and one.date > first else 0
                wanted[one.account] = weighed + weight * one.amount, paid + from_others
        told = await ask(cluster, **asked, page_size=2)
        assert by_account(told.accounts) == wanted
        assert len(told.accounts) > 64 * len(accounts), "a split account is told of by both groups"
        dated = Counter[tuple[str, str]]()
        for one in entries:
            if one.booked <= until and one.date <= until:
                booked = "" if one.booked <= DAYS[0] else str(one.booked)
                dated[booked, str(max(one.date, first))] += one.amount
        asked_by_date = {"date": str(until), "first_date": str(first), "apart_from": str(DAYS[0])}
        by_date = await ask(cluster, **asked_by_date)
        found = Counter[tuple[str, str]]()
        for sum_ in by_date.dated:
            found[sum_.booked, sum_.date] += signed(sum_.sum)
        assert {key: sum_ for key, sum_ in found.items() if sum_} == {key: sum_ for key, sum_ in dated.items() if sum_}
        late = {"effective_at": day_start_ns(FIRST), "flags": LATE}
        later = [cluster.pay(accounts[1], accounts[4], 5, **late), cluster.pay(accounts[2], accounts[3], 5)]
        assert await cluster.post(*later) == [Outcome.OUTCOME_POSTED] * 2
        assert by_account((await ask(cluster, **asked)).accounts) == wanted
    async with running(config) as cluster:
        assert (await ask(cluster, **asked)).accounts == told.accounts


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Where reads of journals began."""
    positions, spans_from = list[int](), Journal.spans_from

    def noting(journal, position, end=None, **options):
        if end is not None:
            positions.append(position)
        return spans_from(journal, position, end, **options)

    monkeypatch.setattr(Journal, "spans_from", noting)
    return positions


@pytest.mark.long
async def test_cached_daily_sums_update_incrementally_and_are_rebuilt_if_corrupt(
    tmp_path: Path, begun: list[int]
) -> None:
    """The sums by date are kept, those of accounts are added up anew: all dates together, both are the same."""
    config = two_groups(tmp_path)
    files = [Path(group.replicas[0].folder) / CACHE_FILE for group in config.groups]
    async with running(config) as cluster:
        accounts, others = [*cluster.accounts(0, 2), *cluster.accounts(1, 2)], [cluster.accounts(1, 3)[2]]
        await cluster.node.make_accounts(*accounts, code=CODE)
        await cluster.node.make_accounts(*others, code=1)
        moments = [time.time_ns() + seconds * 10**9 for seconds in (-99_999, 1, 99_999)]
        timed = [cluster.pay(others[0], accounts[1], 1 << at, effective_at=at_ns) for at, at_ns in enumerate(moments)]
        for _ in range(2):  # the second time it leaves a record without rows
            assert set(await cluster.post(*timed)) == {Outcome.OUTCOME_POSTED}

        async def compare(day: date) -> None:
            first = FIRST - timedelta(days=3)
            weights = [1 << (day - date_).days for date_ in dates(first, day)]
            asked = {"date": str(day), "first_date": str(first)}
            by_day = await ask(cluster, **asked)
            total = sum(signed(one.sum) * weights[(date.fromisoformat(one.date) - first).days] for one in by_day.dated)
            found = by_account((await ask(cluster, **asked, weights=weights)).accounts)
            assert total == sum(weighed for weighed, _ in found.values()) != 0
            begun.clear()
            assert await ask(cluster, **asked) == by_day
            assert min(begun) > 0, "nothing is read from the beginning again"
            for file in files:
                file.write_bytes(file.read_bytes()[:-1] if day == FIRST else b"")
            assert await ask(cluster, **asked) == by_day, "what is damaged is made again"

        await some_days(cluster, accounts, others, compare)


@pytest.mark.long
async def test_interest_sums_for_later_days_build_on_cached_earlier_days(tmp_path: Path, begun: list[int]) -> None:
    config = two_groups(tmp_path)
    folders = [Path(group.replicas[0].folder) for group in config.groups]
    terms = [InterestTerms(FIRST, Decimal("2.5"), "ACT/365"), InterestTerms(DAYS[2], Decimal(3), "30E/360")]
    async with running(config) as cluster:
        accounts, others = [*cluster.accounts(0, 3), *cluster.accounts(1, 3)], [cluster.accounts(1, 4)[3]]
        await cluster.node.make_accounts(*accounts[1:], code=CODE)
        await cluster.node.make_accounts(*others, code=1)
        await cluster.split(accounts[4])
        kept = list[Path]()

        async def compare(day: date) -> None:
            asked = {
                "date": str(day),
                "first_date": str(FIRST),
                "weights": compute_weights(terms, day),
                "paid_by": others[0],
            }
            begun.clear()
            found = await ask(cluster, **asked)
            assert (min(begun) > 0) == bool(kept), "the journal is read from the beginning once"
            kept[:] = [file for folder in folders for file in folder.glob("account-sums-*")]
            assert len(kept) == len(folders)
            assert (await ask(cluster, **asked)).accounts == found.accounts
            was = [(file, file.read_bytes()) for file in kept]
            for damage in (lambda data: data[:-1], lambda _: b""):
                for file, data in was:
                    file.write_bytes(damage(data))
                assert (await ask(cluster, **asked)).accounts == found.accounts
            for file, data in was:
                file.write_bytes(data)
            if day == DAYS[1]:  # one more account; and an earlier day, for which that of now does not count
                await cluster.node.make_accounts(accounts[0], code=CODE)
                earlier = asked | {"date": str(FIRST), "weights": compute_weights(terms, FIRST)}
                assert by_account((await ask(cluster, **earlier)).accounts)
                assert [(file, file.read_bytes()) for file in kept] == was

        await some_days(cluster, accounts[1:], others, compare)


@pytest.mark.long
async def test_non_business_value_date_rolls_forward_except_for_interest_payments(tmp_path: Path) -> None:
    friday, sunday, monday, tuesday = (date(2024, 3, day) for day in (1, 3, 4, 5))
    async with running(two_groups(tmp_path)) as cluster:
        accounts, accrued = [*cluster.accounts(0, 1), *cluster.accounts(1, 1)], cluster.accounts(0, 2)[1]
        await cluster.node.make_accounts(*accounts, code=CODE)
        await cluster.node.make_accounts(accrued, code=1)
        await close_now(cluster, time.time_ns(), friday)
        paid = [cluster.pay(accrued, accounts[0], 1, effective_at=day_start_ns(sunday))]
        paid.append(cluster.pay(accounts[1], accrued, 4, effective_at=day_start_ns(sunday)))
        assert await cluster.post(*paid) == [Outcome.OUTCOME_POSTED] * 2
        cut_ns = time.time_ns()
        for day in (monday, tuesday):
            await close_now(cluster, cut_ns := max(cut_ns + 1, time.time_ns()), day)
            asked = {"date": str(day), "first_date": str(friday)}
            weights = [1 << 4 * (day - one).days for one in dates(friday, day)]
            for more, counted in (({}, monday), ({"paid_by": accrued}, sunday)):
                by_date = (await ask(cluster, **asked, **more)).dated
                assert {(one.date, signed(one.sum)) for one in by_date} == {(str(counted), 1), (str(counted), -4)}
                found = by_account((await ask(cluster, **asked, **more, weights=weights)).accounts)
                weight = weights[(counted - friday).days]
                assert [found[one][0] for one in accounts] == [weight, -4 * weight]


def dates(first: date, last: date) -> list[date]:
    return [first + timedelta(days=days) for days in range((last - first).days + 1)]


REFUSED = [
    ({"date": "2024-02-28"}, "DAY_NOT_CLOSED"),
    ({"date": "soon"}, "VALUE_OUT_OF_RANGE"),
    ({"first_date": "2024-02-28"}, "VALUE_OUT_OF_RANGE"),
    ({"weights": [1, 2]}, "VALUE_OUT_OF_RANGE"),
    ({"weights": [1 << 63]}, "VALUE_OUT_OF_RANGE"),
    ({"weights": [1], "paid_by": b"1"}, "ID_LENGTH_INVALID"),
    ({"weights": [1], "page_token": "0/abc"}, "PAGE_TOKEN_INVALID"),
    ({"apart_from": "2024-02-27"}, "VALUE_OUT_OF_RANGE"),
]


async def test_invalid_sum_entries_request_is_rejected_with_its_reason(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        await close_now(cluster, time.time_ns(), FIRST)
        assert not (await ask(cluster, date=str(FIRST))).dated
        for fields, reason in REFUSED:
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await ask(cluster, **{"date": str(FIRST), **fields})
            assert reason in str(failed.value.trailing_metadata()), fields
