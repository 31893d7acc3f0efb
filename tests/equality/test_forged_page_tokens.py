"""Tests that a page token with a valid checksum and arbitrary contents gets a page or INVALID_ARGUMENT."""

import base64

import grpc
import msgspec
import pytest

from engine.reading import page_tokens
from engine.rpc.faults import CallFailed
from postingengine.v1.admin_service_pb2 import ListOpenRequest, ListOpenResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.posting_service_pb2 import (
    ListEntriesRequest,
    ListEntriesResponse,
    ListLedgersRequest,
    ListLedgersResponse,
)
from tests.equality.play import id_of
from tests.support.router.paging import TWO, lived

CHECKSUM = bytes(8)
NESTED = msgspec.Raw(b"\x91" * 14_000 + b"\0")
HISTORY = """
split h
post a h 1 id=t1
post a h 2 id=t2
post b h 3 id=t3
reserve a stays 1 id=r1
reserve a stays 2 id=r2
"""
LISTS = [
    (ListAccountsRequest(), ListAccountsResponse),
    (ListAccountsRequest(name="*"), ListAccountsResponse),
    (ListAccountsRequest(metadata={"tier": "gold"}), ListAccountsResponse),
    (ListTransfersRequest(account=id_of("a")), ListTransfersResponse),
    (ListTransfersRequest(account=id_of("h"), newest_first=True), ListTransfersResponse),
    (ListTransfersRequest(from_time=1), ListTransfersResponse),
    (ListEntriesRequest(account=id_of("a")), ListEntriesResponse),
    (ListEntriesRequest(account=id_of("a"), basis="BASIS_VALUE"), ListEntriesResponse),
    (ListEntriesRequest(account=id_of("a"), packed=True), ListEntriesResponse),
    (ListEntriesRequest(account=id_of("h")), ListEntriesResponse),
    (ListLedgersRequest(), ListLedgersResponse),
    (ListOpenRequest(), ListOpenResponse),
]


def forge_values(value):
    """Yield replacements for one value of a token."""
    yield from (None, [], NESTED)
    if isinstance(value, list):
        yield from (value[:-1], value * 2)
        for index, item in enumerate(value):
            yield from ([*value[:index], forged, *value[index + 1 :]] for forged in forge_values(item))
    elif isinstance(value, bytes):
        yield from (b"", bytes(len(value)), b"\x7f" * len(value), b"\xff" * len(value), b"n" * 600)
    elif isinstance(value, str):
        yield from forge_tokens(value) if len(value) > len(CHECKSUM) else ("x", "9" * 39, "9" * 5000)
    else:
        yield from (-2, -1, 0, 1024, page_tokens.TOKEN_INTEGER_MAX, (1 << 64) - 1)


def forge_tokens(token):
    group, separator, encoded = token.rpartition("/")
    if separator:
        yield from (f"{'9' * 5000}/{encoded}", f"{'9' * 5000}:{token}")
    for state in forge_values(msgspec.msgpack.decode(base64.urlsafe_b64decode(encoded)[len(CHECKSUM) :])):
        yield group + separator + base64.urlsafe_b64encode(CHECKSUM + msgspec.msgpack.encode(state)).decode()


@pytest.mark.parametrize("token", ["kZGR" * 14_000, page_tokens.make_token((), (NESTED,))], ids=["random", "forged"])
def test_deeply_nested_page_token_is_rejected_as_invalid(token):
    with pytest.raises(CallFailed, match="page_token is invalid"):
        page_tokens.read_token(token, ())


@pytest.mark.long
def test_forged_page_tokens_never_cause_a_server_error(monkeypatch):
    monkeypatch.setattr(page_tokens, "_checksum", lambda *_: CHECKSUM)

    async def list_server_errors(caller):
        await caller.update("a", "stays", name="wallet", metadata={"tier": "gold"})
        errors = []
        for template, response_type in LISTS:
            request = type(template)(page_size=1)
            request.MergeFrom(template)
            for token in forge_tokens((await caller.ask(request, response_type)).next_page_token):
                request.page_token = token
                try:
                    await caller.ask(request, response_type)
                except grpc.aio.AioRpcError as error:
                    if error.code() != grpc.StatusCode.INVALID_ARGUMENT:
                        errors.append(f"{type(request).__name__} {token[:100]}: {error.details()}")
        return errors

    errors = lived(TWO, HISTORY, list_server_errors)
    assert not errors, "\n".join(errors)
