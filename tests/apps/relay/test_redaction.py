"""No relay prints, stores or shows a secret that is part of its address."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from apps.relay import postgres, webhook
from apps.relay.kafka import KafkaSink, read_properties
from apps.relay.nats import NatsSink
from apps.relay.runner import SinkUnavailable
from apps.relay.state import RelayStateFile, build_dead_letter, open_dead_letters, read_dead_letters
from cli.main import posting_engine
from engine.exit_codes import EngineStopped
from engine.redaction import redact_address
from tests.support.ports import free_address

SECRET = "hunter2"


@pytest.fixture
def unused() -> str:
    """A loopback address on which nothing listens."""
    return free_address()


@pytest.mark.parametrize(
    ("address", "redacted"),
    [
        ("nats://a:4222,nats://b:4222", "nats://a:4222,nats://b:4222"),
        ("nats://me:hunter2@a:4222", "nats://***@a:4222"),
        ("nats://hunter2@a,tls://me:hunter2@b", "nats://***@a,tls://***@b"),
        ("me:hunter2@a:4222", "***@a:4222"),
        ("nats://me:hun/t,e@r2@a", "nats://***@a"),
        ("nats://me:hun#ter2@a", "nats://***"),
        ("https://bank.example/", "https://bank.example/"),
        ("https://bank.example/hooks/hunter2", "https://bank.example/***"),
        ("https://bank.example?token=hunter2", "https://bank.example?***"),
        ("https://bank.example/?mail=a@b&next=1,https://c.example&token=hunter2", "https://***"),
        ("postgresql://db/books?password=hunter2", "postgresql://db/books?***"),
        ("host=db password = 'hun ter2'", "host=db password =***"),
    ],
)
def test_url_redaction_keeps_the_host_and_removes_credentials(address: str, redacted: str) -> None:
    assert redact_address(address) == redacted
    assert redact_address(redacted) == redacted


@pytest.mark.parametrize("template", ["nats://me:{}@{}", "nats://{}@{}", "{}@{}", "other://me:{}@{}"])
def test_nats_errors_name_the_server_without_its_secret(template: str, unused: str) -> None:
    with (
        closing(NatsSink(template.format(SECRET, unused), "bank", None)) as sink,
        pytest.raises(SinkUnavailable) as error,
    ):
        sink.open()
    assert unused in str(error.value)
    assert SECRET not in str(error.value)


@pytest.mark.parametrize("template", ["http://{1}/?token={0}", "http://{1}/{0}", "http://me:{0}@{1}", "ftp://{0}@{1}"])
def test_webhook_errors_name_the_receiver_without_its_secret(template: str, unused: str) -> None:
    with pytest.raises((SinkUnavailable, EngineStopped)) as error:
        webhook.WebhookEndpoint(template.format(SECRET, unused), f"whsec_{'c2VjcmV0' * 4}").send("id", b"{}")
    assert unused in str(error.value)
    assert SECRET not in str(error.value)


@pytest.mark.parametrize(
    "template",
    [
        "postgresql://me:{}%zz@{}/books",
        "postgresql://me:{}@[{}/books",
        "postgres:/me:{}@{}/books",
        "postgresql://{1}/books?password=a&{0}",
        "postgresql://127.0.0.1:{}/x@{}/books",
        "password=a {} host={}",
    ],
)
def test_postgres_errors_do_not_quote_a_malformed_password(template: str, unused: str) -> None:
    with pytest.raises((SinkUnavailable, EngineStopped)) as error:
        postgres.connect(postgres.parse_connection_url(template.format(SECRET, unused)))
    assert SECRET not in str(error.value)


def test_kafka_refuses_credentials_in_its_address(unused: str) -> None:
    with pytest.raises(EngineStopped, match="--properties") as error:
        KafkaSink(f"me:{SECRET}@{unused}", "bank", None, by_reference=False)
    assert SECRET not in str(error.value)


@pytest.mark.parametrize("line", [f"sasl.password {SECRET}", f"sasl.password: {SECRET}=="])
def test_a_malformed_kafka_property_is_reported_by_line_number(line: str, tmp_path: Path) -> None:
    (tmp_path / "properties").write_text(f"# brokers\n{line}\n")
    with pytest.raises(EngineStopped, match="line 2 of") as error:
        read_properties(tmp_path / "properties")
    assert SECRET not in str(error.value)


def test_relay_usage_error_does_not_print_a_token_from_the_url(unused: str) -> None:
    result = CliRunner().invoke(posting_engine, ["relay", "dead", f"http://{unused}/?token={SECRET}"])
    assert "unexpected extra argument" in result.output
    assert SECRET not in result.output


def test_relay_redacts_and_then_erases_a_secret_in_a_dead_letter_stored_by_an_earlier_version(tmp_path: Path) -> None:
    path = tmp_path / "state"
    with closing(RelayStateFile(path)) as state:
        state.open()
        state.save("cursor", build_dead_letter("id", b"{}", f"https://bank.example/?token={SECRET} answered 500"))
    with open_dead_letters(path) as database:
        assert [letter.why for letter in read_dead_letters(database)] == ["https://bank.example/*** answered 500"]
    with closing(RelayStateFile(path)) as state:
        assert state.open() == "cursor"
        assert not any(SECRET.encode() in file.read_bytes() for file in tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads the command line from /proc")
def test_relay_redacts_the_url_token_from_its_process_command_line(tmp_path: Path, unused: str) -> None:
    program = (
        "import atexit; atexit.register(lambda: print(open('/proc/self/cmdline').read()));"
        "from cli.main import main; main()"
    )
    files = ["--state", str(tmp_path / "state"), "--secret", str(tmp_path / "secret")]
    command = [sys.executable, "-c", program, "relay", "retry", f"http://{unused}/?token={SECRET}", *files]
    title = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout
    assert f"relay retry http://{unused}/***" in title
    assert SECRET not in title
