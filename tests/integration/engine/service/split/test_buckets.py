"""Tests creating and reading a split account's buckets by RPC, on two single-replica groups without a router."""

import time
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.split.buckets import AccountPresence, build_bucket_row, is_share_id, share_id, view_bucket_states
from engine.peer.v1.peer_service_pb2 import (
    MakeBucketsRequest,
    MakeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
)
from engine.rpc.faults import FAILED_PRECONDITION, INVALID_ARGUMENT, CallFailed, Fault, Reason, fault_from_status
from engine.rpc.groups.group_client import SEARCHES_ORIGINALS, epoch_metadata
from engine.service.split import buckets
from postingengine.v1.account_pb2 import AccountFlag as AccountFlagMessage
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import transfer
from tests.support.service.peer_groups import NEVER_MS, Groups, log_index, running

HOME, AWAY = 0, 1
LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
BY_DIRECTORY = (SEARCHES_ORIGINALS, *epoch_metadata(1))


async def call(groups: Groups, group: int, method: str, request: Any) -> bytes:
    request.cluster_id, request.group = groups.config.cluster_id, group
    name = f"/engine.peer.v1.PeerService/{method}"
    return await groups.clients[group].call(name, request.SerializeToString(), time.monotonic() + 10)


async def make(groups: Groups, group: int, *rows: bytes) -> list[tuple[int, int]]:
    answer = await call(groups, group, "MakeBuckets", MakeBucketsRequest(rows=b"".join(rows), attempt=1))
    results = np.frombuffer(MakeBucketsResponse.FromString(answer).results, RESULT_DTYPE)
    return [(int(one["outcome"]), int(one["flags"])) for one in results]


async def read(groups: Groups, group: int, *ids: bytes, **options: Any) -> tuple[list[Any], ReadBucketsResponse]:
    answer = await call(groups, group, "ReadBuckets", ReadBucketsRequest(ids=b"".join(ids), **options))
    response = ReadBucketsResponse.FromString(answer)
    return list(view_bucket_states(response.buckets)), response


async def post(groups: Groups, group: int, *transfers: Any, metadata: Any = BY_DIRECTORY) -> Any:
    request = PostTransfersRequest(transfers=transfers)
    return await groups.nodes[group].posting.PostTransfers(request, metadata=metadata, timeout=10)


def row_of(account: bytes, flags: int = LIMITED, **fields: int) -> bytes:
    return build_bucket_row(account, **{"ledger": 1, "code": 0, "flags": flags, "version": 1, **fields})


async def failed(calling: Any) -> Fault:
    with pytest.raises(CallFailed) as raised:
        await calling
    return raised.value.fault


@pytest.mark.long
async def test_sub_accounts_of_a_split_account_are_created_on_each_group_and_accept_transfers(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        split, here = accounts_of(groups.config, HOME, 2)[1], groups.credit
        limited = AccountFlagMessage.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
        await groups.nodes[HOME].make_accounts(split, flags=[limited])
        response = await post(groups, AWAY, transfer(1, here, split, 5), transfer(2, here, split, 6))
        faults = [fault_from_status(result.fault) for result in response.results]
        assert [(one.code, one.reason) for one in faults if one] == [(FAILED_PRECONDITION, Reason.BUCKET_MISSING)] * 2
        for group in (HOME, AWAY):
            assert await make(groups, group, row_of(split)) == [(Outcome.BUCKET_MADE, 0)]
            assert await make(groups, group, row_of(split)) == [(Outcome.BUCKET_MADE, ResultFlag.REPLAYED)]
        response = await post(groups, AWAY, transfer(1, here, split, 5), transfer(2, here, split, 6))
        assert [result.outcome for result in response.results] == [Outcome.POSTED] * 2
        response = await post(groups, AWAY, transfer(3, split, here, 4), transfer(4, split, here, 9))
        assert [result.outcome for result in response.results] == [Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS]
        ((home,), _), ((away,), at) = await read(groups, HOME, split), await read(groups, AWAY, split)
        assert (home["presence"], away["presence"]) == (AccountPresence.BUCKET, AccountPresence.BUCKET)
        assert (away["credits_posted_low"], away["debits_posted_low"]) == (11, 4)
        assert (home["group"], away["group"], home["epoch"] > 0, away["epoch"] > 0) == (HOME, AWAY, True, True)
        assert is_share_id(away["share_id"].tobytes())
        assert at.log_index == await log_index(groups, AWAY)
        assert (home["flags"], home["version"], home["ledger"]) == (LIMITED | AccountFlag.BUCKET, 1, 1)


async def test_split_account_lookup_distinguishes_unsplit_absent_and_internal_accounts(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        found, _ = await read(groups, HOME, groups.debit, groups.credit, b"nobody's account", share_id(0, 1))
        expected = [AccountPresence.ACCOUNT, AccountPresence.ABSENT, AccountPresence.ABSENT, AccountPresence.INTERNAL]
        assert [AccountPresence(int(one["presence"])) for one in found] == expected
        assert found[1]["id"].tobytes() == groups.credit


async def test_list_of_split_accounts_is_paginated_in_split_epoch_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buckets, "BUCKETS_PAGE_MAX", 3)
    monkeypatch.setattr(buckets, "ACCOUNTS_PER_SCAN", 2)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        assert (await read(groups, AWAY))[0] == []
        accounts = accounts_of(groups.config, HOME, 7)
        await make(groups, AWAY, *(row_of(account, 0) for account in accounts[:2]))
        assert len((await read(groups, AWAY))[0]) == 2
        await make(groups, AWAY, *(row_of(account, 0) for account in accounts[2:]))
        found: list[Any] = []
        page, answer = await read(groups, AWAY)
        found += page
        while answer.next_epoch:
            page, answer = await read(groups, AWAY, from_epoch=answer.next_epoch)
            found += page
        assert [one["id"].tobytes() for one in found] == accounts
        assert [one["epoch"] for one in found] == sorted(one["epoch"] for one in found)


@pytest.mark.long
async def test_chain_stores_no_outcome_if_a_leg_uses_a_split_account_not_yet_set_up_there(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        far, here = groups.debit, groups.credit
        other = accounts_of(groups.config, AWAY, 2)[1]
        await groups.nodes[AWAY].make_accounts(other)
        before = (await groups.audits())[AWAY].next_position
        legs = transfer(1, here, other, flags=[Flag.LINKED]), transfer(2, here, far)
        response = await post(groups, AWAY, *legs, transfer(3, here, other, amount=0))
        reasons = [fault.reason for fault in (fault_from_status(one.fault) for one in response.results) if fault]
        assert reasons == [Reason.BUCKET_MISSING, Reason.BUCKET_MISSING, "AMOUNT_ZERO"]
        assert (await groups.audits())[AWAY].next_position == before
        with pytest.raises(grpc.aio.AioRpcError, match="send it to a router"):
            await post(groups, AWAY, transfer(4, here, far), metadata=())
        assert (await groups.audits())[AWAY].next_position == before


async def test_malformed_account_split_requests_are_rejected_without_a_log_write(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        event = Event(id=b"n" * 16, kind=Kind.BUCKET, debit=groups.debit, ledger=1, timeout_or_version=1)
        wrong = [
            event._replace(kind=Kind.POST, credit=groups.credit, amount=1),
            event._replace(timeout_or_version=0),
            event._replace(flags=32),
            event._replace(flags=3),
            event._replace(amount=1),
            event._replace(credit=groups.credit),
            event._replace(debit=bytes(16)),
        ]
        for one in wrong:
            fault = await failed(make(groups, HOME, pack(one)))
            assert (fault.code, fault.reason) == (INVALID_ARGUMENT, Reason.BATCH_UNREADABLE)
        for packed in (b"", b"short"):
            assert (await failed(make(groups, HOME, packed))).code == INVALID_ARGUMENT
        assert (await failed(read(groups, HOME, b"odd"))).reason == Reason.ID_LENGTH_INVALID


@pytest.mark.long
async def test_refused_split_of_an_unknown_account_succeeds_after_the_account_is_created(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        nobody = accounts_of(groups.config, HOME, 2)[1]
        refused = [row_of(nobody), row_of(share_id(0, 3)), row_of(groups.debit, ledger=99), row_of(groups.debit, 0)]
        outcomes = [Outcome.ACCOUNT_UNKNOWN, Outcome.ACCOUNT_IS_INTERNAL, Outcome.LEDGER_UNKNOWN, Outcome.BUCKET_MADE]
        assert [outcome for outcome, _ in await make(groups, HOME, *refused)] == outcomes
        await groups.nodes[HOME].make_accounts(nobody)
        assert await make(groups, HOME, row_of(nobody, 0)) == [(Outcome.BUCKET_MADE, 0)]
