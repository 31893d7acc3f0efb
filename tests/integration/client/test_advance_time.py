"""Tests that a test can advance the engine's clock and call its gateway, and that no other clock can be moved."""

import asyncio
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import freezegun
import httpx
import pytest
import time_machine
from click.testing import CliRunner

from cli.main import posting_engine as command_line
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.clock_offset import OFFSET_FILE, follow_test_clock
from postingengine import Account, AsyncClient, Client, Fault, Limits, id_of_name, new_id
from postingengine.testing import Engine
from tests.support.ports import free_address

PAYMENTS = 12
"""So many pairs of accounts include pairs within one group and pairs across both groups."""


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with Engine(groups=2, test_clock=True) as running_engine:
        yield running_engine


@pytest.mark.long
def test_reservations_expire_as_soon_as_the_clock_passes_their_deadline(engine: Engine) -> None:
    client, pairs = engine.client(), [(new_id(), new_id()) for _ in range(PAYMENTS)]
    client.create_accounts([Account(account, "EUR") for pair in pairs for account in pair])
    for payer, payee in pairs:
        assert client.reserve(payer, payee, 100, ledger="EUR", expires_after_s=3600).reserved
    engine.advance_time(timedelta(minutes=30))
    assert {client.account(payer).balance.debits_reserved for payer, _ in pairs} == {100}
    engine.advance_time(timedelta(minutes=30))
    assert {client.account(payer).balance.debits_reserved for payer, _ in pairs} == {0}

    started_ns = engine.now().timestamp() * 1e9 - 1e6
    results = [client.post(payer, payee, 1, ledger="EUR") for payer, payee in pairs]
    assert all(result.posted and result.timestamp >= started_ns for result in results)


@pytest.mark.long
def test_daily_limit_resets_after_a_day_and_the_gateway_shows_the_result(engine: Engine) -> None:
    client, card, shop = engine.client(), id_of_name("card"), id_of_name("shop")
    now = engine.now()
    engine.advance_time(now.replace(hour=12) + timedelta(days=1) - now)  # Midnight must not fall into the test.
    client.create_accounts([Account(card, "EUR", debit_limits=Limits(day_max=500)), Account(shop, "EUR")])
    assert client.post(card, shop, 500, ledger="EUR").posted
    assert not client.post(card, shop, 1, ledger="EUR").posted
    engine.advance_time(timedelta(days=1))
    assert client.post(card, shop, 500, ledger="EUR").posted
    response = httpx.get(f"{engine.gateway_url}/v1/accounts/name:shop", timeout=60, trust_env=False)
    assert response.json()["balance"] == "10.00"


@pytest.mark.parametrize("duration", [timedelta(seconds=-1), timedelta.max])
def test_time_cannot_go_back_or_overflow(duration: timedelta) -> None:
    with pytest.raises(ValueError, match="time can only move forward"):
        Engine(test_clock=True).advance_time(duration)


def test_engine_without_a_test_clock_refuses_to_advance() -> None:
    with pytest.raises(RuntimeError, match=r"Engine\(test_clock=True\)"):
        Engine().advance_time(timedelta(hours=1))


def test_existing_cluster_cannot_get_a_test_clock(tmp_path: Path) -> None:
    assert CliRunner().invoke(command_line, ["init", "--folder", str(tmp_path)]).exit_code == 0
    result = CliRunner().invoke(command_line, ["up", "--folder", str(tmp_path), "--test-clock"], standalone_mode=False)
    assert isinstance(result.exception, EngineStopped)
    assert result.exception.code == ExitCode.REFUSED
    assert not (tmp_path / OFFSET_FILE).exists()


def test_stray_offset_file_does_not_move_the_clock_of_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_clock = time.time_ns
    monkeypatch.setattr(time, "time_ns", real_clock)  # Restores the clock if this test fails.
    (tmp_path / OFFSET_FILE).write_bytes(b"\1" * 8)
    follow_test_clock("6f1d3c0a5b7e4e0c9a2f8d4b1c6e7f90", tmp_path)
    assert time.time_ns is real_clock


@pytest.mark.long
@pytest.mark.parametrize("year", [2001, 2101])
@pytest.mark.parametrize("freeze", [freezegun.freeze_time, partial(time_machine.travel, tick=False)])
def test_clients_and_the_engines_time_ignore_a_frozen_clock(engine: Engine, freeze, year: int) -> None:
    async def use_async_clients() -> None:
        async with engine.async_client(timeout_s=60) as client, AsyncClient(free_address()) as unreachable:
            assert (await client.balance(payee)).posted == 1
            with pytest.raises(Fault):
                await unreachable.balance(payee, timeout_s=0.1)

    client, payer, payee = engine.client(timeout_s=60), new_id(), new_id()
    with freeze(datetime(year, 1, 31, tzinfo=UTC)):
        engine.advance_time(timedelta(hours=1))
        client.create_accounts([Account(payer, "EUR"), Account(payee, "EUR")]).results()
        before_s = engine.now().timestamp()
        assert (
            before_s - 1 <= client.post(payer, payee, 1, ledger="EUR").timestamp / 1e9 <= engine.now().timestamp() + 1
        )
        with Client(free_address()) as unreachable, pytest.raises(Fault):
            unreachable.post(payer, payee, 1, ledger=1, timeout_s=0.1)
        asyncio.run(use_async_clients())
