"""Tests that `posting-engine relay webhook` delivers each event signed and in order, or lists the event as rejected."""

import json
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlunsplit

import pytest
from click.testing import CliRunner, Result

from apps.relay import command as relay_command
from apps.relay import runner, webhook
from apps.relay.runner import EventRejected
from apps.relay.state import RelayStateFile, build_dead_letter, open_dead_letters, read_dead_letters
from apps.relay.webhook import WebhookSink
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.options.events import EventFilterOptions
from postingengine import Account, Client, EventBatch, EventKind, Ledger, new_id
from postingengine.common.rows import EVENT_RECORD
from postingengine.testing import Engine, executable
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from tests.support.servers.webhook_receiver import Receiver, receiving

WAIT_S_MAX = 60.0


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    with receiving(tmp_path / "webhook.secret") as one:
        yield one


@pytest.fixture
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


class Hook:
    """A webhook that tells of one new account, and what was paid from it."""

    def __init__(self, engine: Engine, client: Client, receiver: Receiver, folder: Path) -> None:
        self.client, self.account, self.shop = client, new_id(), new_id()
        client.create_accounts([Account(self.account, 1), Account(self.shop, 1)])
        self.paid = list[object]()
        """The ids of payments."""
        self.files = ["--state", str(folder / "state"), "--secret", str(receiver.secret)]
        chosen = ["--account", str(self.account), "--from", "2020-01-01", "--attempts", "2"]
        self.command = ["relay", "webhook", receiver.url, "--server", engine.address, *self.files, *chosen]

    def pay(self, *amounts: int) -> None:
        for amount in amounts:
            paid = self.client.post(self.account, self.shop, amount, ledger=1)
            assert paid.posted
            self.paid.append(paid.id)

    def once(self, *options: str) -> str:
        return run(*self.command, "--once", *options).output


def run(*arguments: str) -> Result:
    done = CliRunner().invoke(command, arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def amounts(told: list[dict[str, Any]]) -> list[int]:
    return [int(one["data"]["amount"]) for one in told if one["type"] == "postingengine.v1.post"]


@pytest.fixture
def hook(posting_engine: Engine, client: Client, receiver: Receiver, tmp_path: Path) -> Hook:
    return Hook(posting_engine, client, receiver, tmp_path)


@pytest.mark.long
def test_webhook_events_arrive_once_in_order_with_all_api_fields(hook: Hook, receiver: Receiver) -> None:
    hook.pay(1, 2, (1 << 70) + 1)
    assert "created a signing secret" in hook.once()
    assert receiver.secret.stat().st_mode & 0o077 == 0, "nobody else reads the secret"
    hook.pay(4)
    hook.once()
    created, first, *_ = receiver.taken
    assert (created["type"], created["subject"]) == ("postingengine.v1.create_account", str(hook.account))
    assert (first["specversion"], first["subject"]) == ("1.0", first["data"]["id"])
    assert first["data"]["credit_account"] == str(hook.shop)
    assert amounts(receiver.taken) == [1, 2, (1 << 70) + 1, 4]
    assert len({one["id"] for one in receiver.taken}) == len(receiver.taken)
    cluster = run("describe", *hook.command[3:5], "--json").output
    source, of_cluster = first["source"].rpartition("/")[2], first["id"].partition("-")[0]
    assert source in cluster and source.startswith(of_cluster), "a restored cluster has other events at its positions"
    assert of_cluster


def test_relay_without_a_stored_cursor_needs_a_start(hook: Hook, receiver: Receiver, tmp_path: Path) -> None:
    asked = [*hook.command[:5], "--secret", str(receiver.secret), "--state", str(tmp_path / "new"), "--once"]
    hook.pay(1)
    with pytest.raises(EngineStopped, match="no cursor is stored for this relay: pass --from"):
        run(*asked)
    assert "starting with new events" in run(*asked, "--from", "now").output
    hook.pay(2)
    run(*asked)
    hook.pay(3)
    run(*asked, "--from", "now")
    assert amounts(receiver.taken) == [2, 3]


def test_rejected_event_is_dead_lettered_and_resent_by_relay_retry(hook: Hook, receiver: Receiver) -> None:
    asked = list[int]()

    def refuse_two(event: dict[str, Any]) -> int:
        asked.append(int(event["data"].get("amount", 0)))
        return 302 if asked[-1] == 2 else 204

    receiver.answer = refuse_two
    hook.pay(1, 2, 3)
    with pytest.raises(EngineStopped, match="refused 1 events, which are now dead letters"):
        hook.once()
    assert asked == [0, 1, 2, 2, 3], "two attempts, then it goes on"
    assert set(receiver.paths) == {"/events"}, "no redirect is followed"
    (letter,) = json.loads(run("relay", "dead", *hook.files[:2], "--json").output)
    assert letter["why"].endswith("answered 302")
    assert (letter["kind"], letter["subject"]) == ("post", str(hook.paid[1]))

    again = CliRunner().invoke(command, ["relay", "retry", receiver.url, *hook.files])
    assert isinstance(again.exception, EngineStopped)
    assert again.exception.code == ExitCode.REFUSED
    receiver.answer = lambda event: 204
    run("relay", "retry", receiver.url, *hook.files)
    assert amounts(receiver.taken) == [1, 3, 2]
    assert "Nothing was refused" in run("relay", "dead", *hook.files[:2]).output


def test_rejected_events_from_two_groups_are_both_dead_lettered(tmp_path: Path) -> None:
    class Refuses:
        target = ""

        def send(self, id: str, body: bytes) -> None:
            raise EventRejected("no")

        def close(self) -> None:
            pass

    def told(group: int) -> EventBatch:
        packed = EVENT_RECORD.pack(
            *(bytes(16),) * 3, 1, 0, bytes(16), bytes(16), 0, 1, 1, 0, 0, EventKind.POST, 0, 1, 0
        )
        place = GroupPosition(group=group, position=1, time=1)
        return EventBatch(SubscribeResponse(group=group, positions=bytes(8), next=[place]), packed, {})

    sink = WebhookSink(cast(Any, Refuses()), tmp_path / "state", 3, ignore_saved_cursor=False)
    sink.open()
    sink.source = runner.EventSource("cluster", lambda: {1: Ledger(1, "EUR", 2)})
    for _ in range(2):
        for group in (0, 1):
            with pytest.raises(EventRejected):
                sink.write(told(group))
    for group in (0, 1):
        sink.write(told(group))
    sink.close()
    with open_dead_letters(tmp_path / "state") as database:
        assert [one.id.split("-")[1] for one in read_dead_letters(database)] == ["0", "1"]


def test_dead_letters_are_committed_with_full_sync_but_cursors_are_not(tmp_path: Path) -> None:
    state, done = RelayStateFile(tmp_path / "state"), list[str]()
    state.open()
    assert state._database is not None
    state._database.set_trace_callback(done.append)
    state.save("0:1:1")
    assert not any("PRAGMA" in one for one in done), "places alone may come again"
    state.save("0:2:2", build_dead_letter("id", b"body", "refused"))
    state.close()
    aside = next(at for at, one in enumerate(done) if one.startswith("INSERT INTO dead"))
    synced = [at for at, one in enumerate(done) if "synchronous" in one]
    assert synced[0] < aside < done.index("COMMIT", aside) < synced[1]
    assert done[synced[0]].endswith("FULL")


@pytest.mark.long
def test_relay_backs_off_and_delivers_all_events_to_a_down_or_busy_receiver(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = list[float]()

    def pass_time(pause_s: float) -> None:
        pauses.append(pause_s)
        if len(pauses) == 6:
            receiver.start()

    monkeypatch.setattr(runner, "sleep", pass_time)
    receiver.answer = lambda event: 503 if len(pauses) < 9 else 204
    receiver.stop()
    hook.pay(1, 2)
    said = hook.once("--deadline", "600")
    assert said.count("is not responding") == said.count("answered 503") == 1, "each reason is told once"
    assert amounts(receiver.taken) == [1, 2]
    assert pauses == sorted(pauses)
    assert pauses[0] < pauses[-1] <= runner.BACKOFF_S_MAX


@pytest.mark.long
def test_backoff_resets_after_each_successful_delivery(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses, asked = list[float](), list[str]()
    monkeypatch.setattr(runner, "sleep", pauses.append)

    def answer(event: dict[str, Any]) -> int:
        asked.append(event["id"])
        return 503 if asked.count(event["id"]) == 1 else 204

    receiver.answer = answer
    hook.pay(*range(1, 9))
    hook.once("--deadline", "600")
    assert amounts(receiver.taken) == list(range(1, 9))
    assert len(pauses) == 9 and max(pauses[1:]) == runner.BACKOFF_S_MIN


def test_http_200_with_a_truncated_body_counts_as_delivered() -> None:
    """Else the event came again for ever."""

    class Cut(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(200)
            self.send_header("content-length", "10")
            self.end_headers()
            self.wfile.write(b"ok")

        def log_message(self, format: str, *args: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Cut) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        url = urlunsplit(("http", f"127.0.0.1:{server.server_port}", "/", "", ""))
        webhook.WebhookEndpoint(url, f"whsec_{'c2VjcmV0' * 4}").send("one", b"{}")
        thread.join()


def test_endless_response_body_is_abandoned_after_the_drain_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """As of a receiver that streams: each event would take as long."""
    monkeypatch.setattr(webhook, "BODY_DRAIN_TIMEOUT_S", 0.1)
    written = list[int]()

    class Streaming(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                while len(written) < 2 * webhook.RESPONSE_BODY_BYTES_MAX:
                    written.append(self.wfile.write(b"."))
                    time.sleep(0.002)

        def log_message(self, format: str, *args: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Streaming) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        url = urlunsplit(("http", f"127.0.0.1:{server.server_port}", "/", "", ""))
        webhook.WebhookEndpoint(url, f"whsec_{'c2VjcmV0' * 4}").send("one", b"{}")
        thread.join()
    assert len(written) < webhook.RESPONSE_BODY_BYTES_MAX


@pytest.mark.long
def test_one_shot_webhook_relay_fails_at_the_deadline_if_the_receiver_stays_down(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = list[float]()

    def pass_time(pause_s: float) -> None:
        pauses.append(pause_s)
        time.sleep(pause_s)

    monkeypatch.setattr(runner, "sleep", pass_time)
    receiver.stop()
    hook.pay(1)
    with pytest.raises(EngineStopped, match="not all events were relayed") as ended:
        hook.once("--deadline", "0.5")
    assert ended.value.code == ExitCode.UNREACHABLE
    assert sum(pauses) <= 0.5, "no pause goes past the deadline"
    receiver.start()
    hook.once()
    assert amounts(receiver.taken) == [1]


def test_full_reversal_event_has_no_requested_amount(hook: Hook, receiver: Receiver) -> None:
    hook.pay(7)
    hook.client.reverse(hook.paid[0])
    hook.once()
    assert [one["data"].get("requested") for one in receiver.taken[-2:]] == ["7", None]


def test_relay_with_a_new_state_file_resumes_from_its_subscription(
    hook: Hook, receiver: Receiver, tmp_path: Path
) -> None:
    name, said = f"hook of {hook.account}", list[bool]()
    for amount in range(1, 4):
        hook.pay(amount)
        own_file = ["--state", str(tmp_path / f"state-{amount}")]
        done = run(*hook.command, "--once", "--subscription", name, *own_file)
        said.append(f"resuming the existing subscription {name}" in done.output)
    assert said == [False, True, True]
    assert amounts(receiver.taken) == [1, 2, 3]


@pytest.mark.long
def test_adding_a_subscription_to_an_existing_relay_loses_no_events(hook: Hook, receiver: Receiver) -> None:
    asked = [one for one in hook.command if one not in ("--from", "2020-01-01")]
    name = f"later {hook.account}"
    assert "starting with new events" in run(*asked, "--once", "--from", "now").output
    for amount, options in enumerate(([], ["--subscription", name], ["--subscription", name]), 1):
        hook.pay(amount)
        assert "new events" not in run(*asked, "--once", *options).output
    assert amounts(receiver.taken) == [1, 2, 3]
    with pytest.raises(EngineStopped, match="no cursor is stored"):
        run(*asked, "--once", "--subscription", f"{name}, too", "--state", f"{hook.files[1]}-2")


def test_relay_with_a_ledger_filter_retries_until_the_engine_is_reachable(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As one of all ledgers does, where a machine starts everything at once."""
    away, whole = [EngineStopped(ExitCode.UNREACHABLE, "nobody answers")] * 2, relay_command.build_event_filter

    def asked(*given: Any) -> Any:
        if away:
            raise away.pop()
        return whole(*given)

    monkeypatch.setattr(relay_command, "build_event_filter", asked)
    hook.pay(7)
    ended = CliRunner().invoke(command, [*hook.command, "--ledger", "EUR", "--once"])
    assert str(ended.exception) == "nobody answers"
    away *= 2
    chosen = EventFilterOptions(
        begin=None, accounts=(), owners=(), ledgers=("EUR",), kinds=(), refusals=False, balances=False, entries=False
    )
    with Server(hook.command[4], WAIT_S_MAX) as server:
        assert relay_command._resolve_event_filter(server, chosen, None, once=False)["ledgers"] == [1]
    assert capsys.readouterr().err == "posting-engine relay: nobody answers; retrying\n"


@pytest.mark.long
def test_one_shot_webhook_relay_fails_if_another_instance_holds_the_subscription(
    hook: Hook, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "SUBSCRIPTION_RELEASE_S", 0.0)
    name = f"hook of {hook.account}"
    with closing(client.event_batches(subscription=name)) as batches:
        next(batches)
        with pytest.raises(
            EngineStopped, match=f"not all events were relayed.*: another instance holds the subscription {name}"
        ):
            run(*hook.command, "--once", "--subscription", name, "--deadline", "2")


@pytest.mark.long
def test_killed_relay_resumes_in_order_without_losing_events(hook: Hook, receiver: Receiver) -> None:
    hook.pay(*range(1, 40))
    for enough in (10, 20, 40):
        with subprocess.Popen([executable(), *hook.command]) as process:
            deadline_s = time.monotonic() + WAIT_S_MAX
            while len({one["id"] for one in receiver.taken}) < enough:
                assert time.monotonic() < deadline_s
            process.kill()
    told = [int(one["data"].get("amount", 0)) for one in receiver.taken]
    assert sorted(set(told)) == list(range(40))
    assert told == sorted(told), "in order; what was under way may come twice"
    assert len(told) <= 40 + 2


def test_concurrently_started_relays_share_one_signing_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, other = tmp_path / "secret", "whsec_b3RoZXI="

    def random(size: int) -> bytes:
        path.touch()  # another relay makes the file, and is about to write
        threading.Timer(0.05, path.write_text, [f"{other}\n"]).start()
        return bytes(size)

    monkeypatch.setattr(webhook.os, "urandom", random)
    assert webhook.load_or_create_secret(path) == (other, False)
    assert path.read_text() == f"{other}\n"


@pytest.mark.parametrize("url", ["ftp://127.0.0.1/x", "127.0.0.1:80/x", "HTTPS:" + "//me:word@127.0.0.1/x"])
def test_invalid_webhook_url_is_rejected_immediately(url: str, hook: Hook) -> None:
    asked = [url if one.startswith("http:") else one for one in hook.command]
    done = CliRunner().invoke(command, asked)
    assert isinstance(done.exception, EngineStopped)
    assert "must start with https: or http:, name a host" in str(done.exception)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("status", [429, 500])
def test_relay_honors_retry_after_and_stops_on_http_410(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    pauses = list[float]()
    monkeypatch.setattr(runner, "sleep", pauses.append)
    hook.pay(1)
    receiver.retry_after, receiver.answer = "7", lambda event: 204 if pauses else status
    hook.once()
    assert pauses == [7]
    hook.pay(2)
    receiver.answer = lambda event: 410
    with pytest.raises(EngineStopped, match="accepts no more events: it answered 410"):
        hook.once()
    receiver.answer = lambda event: 204
    hook.once()
    assert amounts(receiver.taken) == [1, 2]


def test_retry_after_header_is_parsed_as_seconds_or_an_http_date() -> None:
    now = datetime(2026, 12, 22, 16, tzinfo=UTC)
    said = {"120": 120, "Tue, 22 Dec 2026 16:00:30 GMT": 30, "Tue, 22 Dec 2020 16:00:30 GMT": 0, "soon": 0, "": 0}
    assert {one: webhook.parse_retry_after(one, now) for one in said} == said
    assert webhook.parse_retry_after("9" * 30, now) == webhook.RETRY_AFTER_S_MAX


def test_http_413_error_advises_raising_the_receivers_size_limit(receiver: Receiver, tmp_path: Path) -> None:
    receiver.answer = lambda event: 413
    sender = webhook.WebhookEndpoint(receiver.url, webhook.load_or_create_secret(receiver.secret)[0])
    with closing(sender), pytest.raises(EventRejected, match=r"413 \(raise the request size limit .* above 12 bytes"):
        sender.send("id", b'{"id": "id"}')


def test_retry_of_a_second_entry_does_not_resend_the_first(hook: Hook, receiver: Receiver) -> None:
    statuses = iter([204, 500, 204])
    receiver.answer = lambda _: next(statuses)
    hook.pay(5)
    hook.once("--entries", "--account", str(hook.shop))
    entries = [(event["subject"], event["data"]["entry"]["change"]) for event in receiver.taken]
    assert entries == [(str(hook.account), "-5"), (str(hook.shop), "5")]
    assert len({event["id"] for event in receiver.taken}) == 2
    printed = run("events", "--entries", "--json", "--account", str(hook.shop), *hook.command[3:5]).output
    assert json.loads(printed)["entry"]["change"] == 5


@pytest.mark.parametrize("entries", [False, True])
def test_rejected_event_is_retried_for_three_days_and_an_entry_is_never_skipped(
    hook: Hook, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, entries: bool
) -> None:
    rejected_hours = list[int]()

    def reject_first_payment(event: dict[str, Any]) -> int:
        if event["data"]["amount"] != "1" or len(rejected_hours) == 10:
            return 204
        rejected_hours.append(12 * len(rejected_hours))
        return 500

    monkeypatch.setattr(runner, "sleep", lambda _: None)
    monkeypatch.setattr(webhook, "monotonic", lambda: 3600.0 * max(rejected_hours, default=0))
    receiver.answer = reject_first_payment
    hook.pay(1, 2)
    options = ["--attempts", "2", "--entries"] if entries else []
    result = CliRunner().invoke(command, [*hook.command[:-2], *options, "--kind=post", "--once", "--deadline=600"])
    delivered = [event["data"]["amount"] for event in receiver.taken]
    if entries:
        assert (result.exit_code, delivered) == (0, ["1", "2"])
        assert receiver.taken[0]["data"]["entry"]["change_decimal"] == "-0.01"
    else:
        assert (cast(Any, result.exception).code, delivered, rejected_hours[-1]) == (ExitCode.INCOMPLETE, ["2"], 72)


def test_one_shot_relay_gives_up_at_its_deadline_without_skipping_a_rejected_event(
    hook: Hook, receiver: Receiver
) -> None:
    receiver.answer = lambda _: 500
    hook.pay(1)
    with pytest.raises(EngineStopped, match="not all events were relayed"):
        run(*hook.command[:-2], "--once", "--deadline", "2")
    receiver.answer = lambda _: 204
    hook.once()
    assert amounts(receiver.taken) == [1]


def test_a_secret_needs_the_24_bytes_that_standard_webhooks_requires() -> None:
    webhook.WebhookEndpoint("https://bank.example", f"whsec_{'A' * 32}").close()
    with pytest.raises(EngineStopped, match="at least 24 bytes; got 23"):
        webhook.WebhookEndpoint("https://bank.example", f"whsec_{'A' * 31}=")
