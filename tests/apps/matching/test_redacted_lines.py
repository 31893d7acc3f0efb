"""Tests that redacting a stored statement line changes neither the reconciliation nor a repeated import."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as command
from postingengine import Account, new_id
from postingengine.testing import Engine


@pytest.mark.parametrize("is_accepted", [False, True])
def test_redacted_line_stays_matched_and_hidden(posting_engine: Engine, tmp_path: Path, is_accepted: bool) -> None:
    bank, wallet, name = new_id(), new_id(), f"Quaxworth{'x' * is_accepted}"
    days = [datetime.now(UTC) - timedelta(days=count) for count in (30, 20, 9)]
    texts = ["E2E-00001", name if is_accepted else f"E2E-00002 {name}", "E2E-00003"]
    rows = (
        f"{day:%Y-%m-%d},{text},5.00,{5 * count}.00\n"
        for count, (day, text) in enumerate(zip(days, texts, strict=True), 1)
    )
    (path := tmp_path / "bank.csv").write_text("Date,Description,Amount,Balance\n" + "".join(rows))

    def run(*words: object) -> str:
        options = ["--account", str(bank), "--server", posting_engine.address]
        return CliRunner().invoke(command, ["match", *map(str, words), *options], catch_exceptions=False).output

    with posting_engine.client() as client:

        def find_named() -> list:
            return [
                stored.transfer
                for stored in client.find_transfers(from_time=days[0])
                if stored.transfer.description.endswith(name)
            ]

        client.create_accounts([Account(bank, 1), Account(wallet, 1)]).results()
        ids = [
            client.post(bank, wallet, 500, ledger=1, reference=f"E2E-0000{number}", effective_at=day).id
            for number, day in enumerate(days, 1)
        ]
        assert "3 new lines" in run(path)
        (line,) = find_named()
        if is_accepted:
            run("accept", line.id, ids[1])
        report = run()
        assert "ambiguous" not in report and "missing" not in report
        client.redact_transfer(line.id)
        assert run() == report
        assert "0 new lines" in run(path)
        assert (run(), find_named()) == (report, [])
        assert "3 lines withdrawn" in run("--forget", path)
