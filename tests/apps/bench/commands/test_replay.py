"""Tests `posting-engine bench replay`."""

import json
from pathlib import Path
from unittest.mock import Mock
from uuid import UUID

import pytest
from click.testing import CliRunner, Result
from google.protobuf.descriptor import Descriptor

from bench.harness.flows.replay import ACCOUNT_FIELDS, PAYMENT_FIELDS, Replay
from cli.main import posting_engine as cli
from engine.exit_codes import ExitCode
from postingengine import id_of_name
from postingengine.testing import Engine
from postingengine.v1.payment_pb2 import Payment

PAY = {"sources": ["name:buyer"], "destinations": [{"account": "name:fees", "cap": "1"}, {"account": "key:a~shop"}]}
ORDER = [
    {"id": "name:hold", "ledger": "EUR", "amount": "10.00", "metadata": {"id": "x"}, "pay": PAY | {"reserve": True}},
    {"id": "name:capture", "amount": "8.00", "commit": {"payment": "name:hold"}},
    {"id": "name:refund", "amount": "2.00", "refund": {"payment": id_of_name("hold").bytes.hex()}},
]
OTHER_TEXT_FIELDS = {
    *("ledger", "amount", "reference", "description", "key", "value", "effective_at", "share", "percent", "cap"),
    *("expected_total", "refunded_before", "at_least", "at_most", "fixed"),
}


def write(folder: Path, *payments: object) -> Path:
    (path := folder / "payments.jsonl").write_text("".join(json.dumps(payment) + "\n" for payment in payments))
    return path


def replay(*arguments: object) -> Result:
    return CliRunner().invoke(cli, ["bench", "replay", *map(str, arguments)], standalone_mode=False)


def list_text_fields(message: Descriptor) -> set[str]:
    nested = (list_text_fields(field.message_type) for field in message.fields if field.message_type)
    return {field.name for field in message.fields if field.type == field.TYPE_STRING}.union(*nested)


def test_every_field_that_can_name_an_account_or_a_payment_is_replaced() -> None:
    assert list_text_fields(Payment.DESCRIPTOR) - ACCOUNT_FIELDS - PAYMENT_FIELDS <= OTHER_TEXT_FIELDS


def test_copies_keep_their_placement_keys_and_later_requests_wait_for_their_payment(tmp_path: Path) -> None:
    payments = Replay(write(tmp_path, *ORDER), "run", "BENCH")
    assert [(step.action, step.predecessors) for step in payments.steps] == [
        ("reserve", []),
        ("commit", [0]),
        ("refund", [1]),
    ]
    copy, original = UUID(list(payments.accounts)[-1]).bytes, id_of_name("shop", key="a").bytes
    assert copy != original and copy[4:9] == original[4:9]
    assert payments.check(Mock(balances=lambda ids: [Mock(posted=1) for _ in ids])).status == "failed"


@pytest.mark.parametrize("line", [[], 1, {"id": "name:a"}, {"unknown": 1}, ORDER[1] | {"id": "x"}])
def test_invalid_line_is_reported_before_anything_starts(tmp_path: Path, line: object) -> None:
    error = replay(write(tmp_path, ORDER[0], line)).exception
    assert (error.code, "payments.jsonl, line 2: " in str(error)) == (ExitCode.USAGE, True)


@pytest.mark.long
def test_replay_posts_each_line_once_and_reports_rejected_lines(posting_engine: Engine, tmp_path: Path) -> None:
    options = ("--server", posting_engine.address, "--yes", "--json")
    run = replay(write(tmp_path, *ORDER, ORDER[1]), *options)
    assert run.exception is None
    result = json.loads(run.stdout)
    assert (result["check"]["status"], result["mixes"][0]["refused_share"]) == ("passed", 0)
    counts = {name: flow["completed"] for name, flow in result["mixes"][0]["flows"].items()}
    assert counts == {"reserve": 1, "commit": 2, "refund": 1}
    run = replay(write(tmp_path, ORDER[0], ORDER[1] | {"amount": "0.001"}), *options, "--rate", 100)
    result = json.loads(run.stdout)
    assert (run.exception.code, result["check"]["status"]) == (ExitCode.REFUSED, "passed")
    assert "INVALID_ARGUMENT, as in payment 2: " in next(iter(result["mixes"][0]["failures"]))
