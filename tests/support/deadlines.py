"""Lets a test see the response that a server sends just before a deadline."""

import pytest

from engine.rpc.grpc.calls import ServerCall

CALLER_TIMEOUT_S = 100_000


def fake_timeout(monkeypatch: pytest.MonkeyPatch, timeout_s: float) -> float:
    """Return a gRPC timeout that the servers of this process take for `timeout_s`, although the caller waits longer.

    A server responds a quarter of a second before a real deadline, so a stall of that length would hide its response.
    """

    def time_remaining(call: ServerCall, read=ServerCall.time_remaining) -> float | None:
        left_s = read(call)
        return timeout_s if left_s is not None and left_s > CALLER_TIMEOUT_S / 2 else left_s

    monkeypatch.setattr(ServerCall, "time_remaining", time_remaining)
    return CALLER_TIMEOUT_S
