"""Tests that gRPC's native refusal logs become rate-limited, readable messages and that other output is preserved."""

import json
import signal
import subprocess
import sys

import pytest

from engine.process import logs as refused
from engine.process.logs import RefusedConnectionLog, filter_native_line

EXPIRED = "CERTIFICATE_VERIFY_FAILED: certificate has expired"
ASSERTION = "mdb.c:1: Assertion 'mp->mp_pgno' failed"


def written(reason: str) -> bytes:
    """As gRPC writes it."""
    failed = "Handshake failed with error SSL_ERROR_SSL: error:1000007d:SSL routines:OPENSSL_internal"
    return f"I1220 17:32:14.990987   20784 ssl_transport_security.cc:2563] {failed}:{reason}\n".encode()


@pytest.mark.parametrize(
    ("reason", "sentence"),
    [
        (EXPIRED, "its certificate has expired"),
        (
            "CERTIFICATE_VERIFY_FAILED: unable to get local issuer certificate",
            "its certificate is not signed by a trusted CA",
        ),
        ("PEER_DID_NOT_RETURN_A_CERTIFICATE: Invalid certificate verification context", "it presented no certificate"),
        ("HTTP_REQUEST: Invalid certificate verification context", "it does not use TLS"),
        ("NO_SHARED_CIPHER: ", "the TLS handshake failed (no shared cipher)"),
    ],
)
def test_native_handshake_refusal_is_logged_as_a_readable_message(
    reason: str, sentence: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.process.logs.REFUSED_CONNECTIONS", RefusedConnectionLog())
    assert filter_native_line(written(reason)) == b""
    assert caplog.messages == [f"a connection was refused: {sentence}"]
    assert filter_native_line(b"anything else\n") == b"anything else\n"


def test_logs_of_refused_connections_are_rate_limited_and_report_the_suppressed_count(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = RefusedConnectionLog()
    for _ in range(500):
        told.report("it speaks no TLS")
    told.report("it showed no certificate")
    assert caplog.messages == [
        f"a connection was refused: {one}" for one in ("it speaks no TLS", "it showed no certificate")
    ]
    monkeypatch.setattr(refused, "REFUSAL_LOG_INTERVAL_S", 0.0)
    told.report("it speaks no TLS")
    assert caplog.messages[-1] == "a connection was refused: it speaks no TLS (499 more since this was last logged)"


def test_last_native_library_output_is_preserved_when_the_process_dies() -> None:
    script = f"""
import logging, os, resource, signal
from engine.process.logs import set_up_logs
from engine.process.logs import start_stderr_filter
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
set_up_logs({{"replica": "a"}})
start_stderr_filter()
for _ in range(100):
    os.write(2, {written(EXPIRED)!r})
logging.getLogger("here").info("python's own")
os.write(2, {ASSERTION.encode()!r})
os.abort()
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == -signal.SIGABRT
    logged = [json.loads(line) for line in done.stderr.splitlines() if line.startswith("{")]
    assert {(one["message"], one["replica"]) for one in logged} == {
        ("python's own", "a"),
        ("a connection was refused: its certificate has expired", "a"),
    }
    assert len(logged) == 2
    assert done.stderr.endswith(ASSERTION)
