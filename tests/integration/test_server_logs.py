"""Servers write only JSON to their logs, at the chosen level, and name who changed roles or sent a request."""

import json
import os
import ssl
import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx
import pytest

from engine.exit_codes import ExitCode
from engine.process.logs import LEVEL_VARIABLE, extract_message
from postingengine.testing import executable
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, gateway_cluster, wait_for
from tests.support.ports import free_address
from tests.support.security.secure_cluster import TOKEN_ISSUER
from tests.support.security.tokens import THEIRS, token, write_keys

SCRIPT = """
import logging, threading
from engine.process.logs import get_audit_logger, set_up_logs
set_up_logs({"replica": "a"})
for name in ("engine.test", "library"):
    for level in ("debug", "info", "error"):
        getattr(logging.getLogger(name), level)(f"{name} {level}")
get_audit_logger("test").info("audit")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
raise KeyError("main")
"""


def run(*command, level=""):
    environment = os.environ | {LEVEL_VARIABLE: level}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)
    return done.returncode, parse_log(done.stderr)


def parse_log(text):
    return [json.loads(line) for line in text.splitlines()]


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        ("", ["engine.test info", "engine.test error", "library info", "library error"]),
        ("DEBUG", ["engine.test debug", "engine.test info", "engine.test error", "library info", "library error"]),
        ("error", ["engine.test error", "library error"]),
    ],
)
def test_the_level_hides_neither_audit_lines_nor_uncaught_exceptions(level, expected):
    code, (*lines, in_thread, in_main) = run(sys.executable, "-c", SCRIPT, level=level)
    assert (code, [line["message"] for line in lines]) == (1, [*expected, "audit"])
    assert "ZeroDivisionError" in in_thread["exception"]
    assert (in_main["level"], in_main["replica"], "KeyError: 'main'" in in_main["exception"]) == ("critical", "a", True)


def test_an_error_before_the_start_is_one_json_line(tmp_path):
    (tmp_path / "cluster.yml").write_text("groups: 7")
    code, (line,) = run(executable(), "router", "--config", tmp_path / "cluster.yml")
    assert (code, line["exit_code"], line["level"]) == (ExitCode.CONFIG_INVALID, ExitCode.CONFIG_INVALID, "critical")
    code, (line,) = run(executable(), "gateway", "--server", free_address(), level="loud")
    assert (code, "must be one of debug, info, warning, error" in line["message"]) == (ExitCode.USAGE, True)


def test_a_supervisor_shows_the_message_of_a_json_line_and_any_other_line_whole():
    lines = ['{"message": "disk \\"a\\" is full"}', "Segmentation fault", "7", '{"mess']
    assert list(map(extract_message, lines)) == ['disk "a" is full', *lines[1:]]


@contextmanager
def serving(log, *arguments):
    with (
        log.open("wb") as errors,
        subprocess.Popen([executable(), *arguments], stdout=subprocess.DEVNULL, stderr=errors) as server,
    ):
        try:
            yield
        finally:
            server.terminate()


def get_status(http, url, bearer):
    with suppress(httpx.ConnectError):
        return http.get(url, headers={"Authorization": f"Bearer {bearer}"}).status_code
    return None


@pytest.mark.long
def test_logs_name_the_callers_of_role_changes_and_http_requests(tmp_path, monkeypatch):
    monkeypatch.setenv(LEVEL_VARIABLE, "error")
    subprocess.run([executable(), "init", "--folder", tmp_path, "--replicas", "1"], capture_output=True, check=True)
    before, _, routers = (tmp_path / "cluster.yml").read_text().rpartition("- {grpc:")
    security = f"security: {{token_issuer: '{TOKEN_ISSUER}'}}\n"
    (tmp_path / "cluster.yml").write_text(f'{before}- {{tokens: "{free_address()}", grpc:{routers}{security}')
    write_keys(tmp_path / "certificates")
    with gateway_cluster(tmp_path, "--secure") as cluster:
        cluster.run("roles", "grant", "clerk", "read", "audit")
        cluster.run("roles", "revoke", "clerk", "audit")
        claims = {"sub": "clerk", "aud": cluster.state()["cluster_id"]}
        authority = ssl.create_default_context(cafile=tmp_path / "certificates/ca.pem")
        for command, scheme, path in (("gateway", "http", "/v1/accounts"), ("console", "https", "/accounts")):
            address, log = free_address(), tmp_path / f"{command}.txt"
            url = f"{scheme}://{address}{path}?name=Secret"
            with (
                serving(log, command, "--folder", tmp_path, "--listen", address, "--log-requests"),
                httpx.Client(verify=authority, trust_env=False, timeout=WAIT_S_MAX) as http,
            ):
                wait_for(lambda http=http, url=url: get_status(http, url, token(**claims)) == 200)
                assert get_status(http, url, token(THEIRS, **claims)) == 401
            lines = [line for line in parse_log(log.read_text()) if line["logger"] == "audit.requests"]
            found = [(line["caller"], line["method"], line["path"], line["status"]) for line in lines[-2:]]
            assert found == [("clerk", "GET", path, 200), (None, "GET", path, 401)]
            assert "Secret" not in log.read_text()
    logs = [*tmp_path.glob("logs/router*.log"), *tmp_path.glob("logs/node*.log")]
    lines = [line for log in logs for line in parse_log(log.read_text()) if line["level"] == "info"]
    changes = [(line["granted"], line["revoked"]) for line in lines if line["caller"].endswith("client/operator")]
    assert (len(lines), changes) == (2, [(["clerk: audit", "clerk: read"], []), ([], ["clerk: audit"])])
