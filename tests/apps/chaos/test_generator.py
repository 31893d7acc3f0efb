"""Fails if a public kind, flag, field, method or limit is missing from the generator."""

import random
from functools import cache
from typing import get_args

import pytest

from chaos.generator import limits, operations
from chaos.generator.additions import ADDED_FEATURES, add_operations
from chaos.generator.annotations import add_annotations
from chaos.generator.features import FIRST_CONTROL_SEED, Feature, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.locks import add_locks
from chaos.generator.transfers import AccountEstimate, TransferGenerator, draw_accounts
from postingengine.v1 import account_pb2, posting_service_pb2, transfer_pb2
from tests.checker.lifecycle import histories as lifecycle_histories
from tests.checker.lifecycle.reads import CHECKS
from tests.checker.placements import histories as placement_histories
from tests.equality.play import build_account, build_update, transfers_of

OPERATIONS_BY_METHOD = {
    "CreateAccounts": operations.Opening,
    "UpdateAccounts": operations.Update,
    "PostTransfers": operations.Batch,
    "StreamTransfers": operations.Batch,
    "AnnotateTransfers": operations.Annotate,
    "GetAccounts": operations.Read,
    "GetTransfers": operations.Transfer,
    "GetTransferHistory": operations.History,
    "GetChain": operations.Legs,
    "ListEntries": operations.Statement,
    "GetBalanceAt": operations.Balance,
    "GetTransferBalances": operations.Receipt,
    "GetTotals": operations.Totals,
    "ListTransfers": operations.List,
    "ListAccounts": operations.Accounts,
    "MakeIds": operations.NearIds,
    "KeepPlace": operations.Consume,
    "Subscribe": operations.Consume,
}
METHODS_WITHOUT_OPERATION = {"ListLedgers", "ListAccountChanges", "PostPayments", "GetPayment"}
"""The method that does not depend on accounts, the one that `tests.checker.lifecycle.reports` always checks, and those
for which `tests.checker.payments` has its own commands."""
ENGINE_ACCOUNT_FLAGS = {
    account_pb2.ACCOUNT_FLAG_TRANSIT,
    account_pb2.ACCOUNT_FLAG_BUCKET,
    account_pb2.ACCOUNT_FLAG_SHARE,
}


class FixedEstimate:
    def estimate_account(self, name):
        return AccountEstimate(10, 10)

    def get_moved(self, transfer_id):
        return 5


def start_generator(seed, supported):
    rng = random.Random(seed)
    features = draw_features(rng, supported, chance=0.6)
    if Feature.SCHEMES in supported and seed % 3 == 0:
        features = features._replace(enabled=features.enabled | {Feature.SCHEMES})
    return FlowGenerator(TransferGenerator(rng, features, draw_accounts(rng, features, 2), FixedEstimate()), 2)


@cache
def generate_operations():
    supported = set(Feature) - {Feature.LARGE_REQUESTS, Feature.MISTAKES}  # Invalid requests must not count.
    histories = (start_generator(seed, supported - ADDED_FEATURES).generate_history(8) for seed in range(60))
    rng = random.Random(1)
    histories = [list(add_locks(add_operations(history, supported, rng), random.Random(2))) for history in histories]
    return [operation for history in histories for operation in add_annotations(history, rng)]


def select(kind):
    return [operation for operation in generate_operations() if isinstance(operation, kind)]


def test_history_generator_covers_every_transfer_kind_flag_and_field():
    transfers = [row for batch in select(operations.Batch) for chain in batch.chains for row in transfers_of(chain)]
    assert {transfer.kind for transfer in transfers} == set(transfer_pb2.TransferKind.values()) - {0}
    assert {flag for transfer in transfers for flag in transfer.flags} == set(transfer_pb2.TransferFlag.values()) - {0}
    fields = {field.name for transfer in transfers for field, _ in transfer.ListFields()}
    assert fields == set(transfer_pb2.Transfer.DESCRIPTOR.fields_by_name)


def test_history_generator_covers_every_account_flag_that_a_caller_can_set():
    flags = {flag for opening in select(operations.Opening) for flag in build_account(opening).flags}
    flags |= {account_pb2.ACCOUNT_FLAG_CLOSED for update in select(operations.Update) if build_update(update).closed}
    assert flags == set(account_pb2.AccountFlag.values()) - {0} - ENGINE_ACCOUNT_FLAGS


def test_history_generator_covers_every_account_control():
    histories = [lifecycle_histories.generate_scenario(FIRST_CONTROL_SEED + offset) for offset in (1, 3, 5, 7)]
    updates = [act for history in histories for act in history.commands() if isinstance(act, operations.Update)]
    fields = {field.name for update in updates for field, _ in build_update(update).ListFields()}
    assert {"debit_block", "credit_block", "balance_max", "add_balance_limit", "redact"} <= fields


def test_history_generator_covers_every_rpc_and_cluster_change():
    methods = posting_service_pb2.DESCRIPTOR.services_by_name["PostingService"].methods_by_name
    assert set(methods) == OPERATIONS_BY_METHOD.keys() | METHODS_WITHOUT_OPERATION
    assert set(map(type, generate_operations())) == set(get_args(operations.Act)) - {operations.Mark}


def test_every_generated_feature_and_read_operation_is_covered_by_a_model_checker():
    assert set(Feature) == lifecycle_histories.FEATURES | placement_histories.FEATURES
    writes = {*get_args(operations.Write), operations.Annotate, operations.Consume}
    assert set(OPERATIONS_BY_METHOD.values()) - writes <= CHECKS.keys()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", limits.FIELD_LIMITS)
def test_history_generator_produces_transfer_fields_at_and_just_above_their_size_limits(name):
    limit = limits.FIELD_LIMITS[name]
    generators = (start_generator(seed, {Feature.FIELD_LIMITS}) for seed in range(20))
    history = (operation for generator in generators for operation in generator.generate_history(6))
    sizes = {limit.measure(leg) for operation in history for leg in operations.legs_of(operation)}
    assert {limit.size_max, limit.size_max + 1} <= sizes


def test_history_generator_produces_account_fields_names_and_filters_at_and_just_above_their_limits():
    for kind, measure, size_max in (
        *((operations.Opening, limit.measure, limit.size_max) for limit in limits.ACCOUNT_FIELD_LIMITS.values()),
        (operations.Consume, lambda consume: len(consume.subscription), limits.SUBSCRIPTION_NAME_MAX),
        (operations.NearIds, lambda read: read.copies, limits.NEAR_IDS_MAX),
        (operations.List, lambda read: read.copies, limits.FILTER_CODES_MAX),
    ):
        assert {size_max, size_max + 1} <= set(map(measure, select(kind)))


@pytest.mark.long
def test_history_generator_produces_requests_at_and_just_above_their_item_limits():
    sizes = set()
    for seed in range(100):
        for operation in start_generator(seed, {Feature.LARGE_REQUESTS}).generate_history(1):
            sizes.add((type(operation), getattr(operation, "copies", 1)))
            if isinstance(operation, operations.Batch):
                sizes |= {("batch", len(operation.chains)), ("chain", len(operation.chains[0]))}
    size_limits = dict.fromkeys(("batch", "chain", operations.Read, operations.Transfer), limits.REQUEST_ITEMS_MAX)
    size_limits[operations.Receipt] = limits.RECEIPTS_MAX
    assert {(subject, limit + excess) for subject, limit in size_limits.items() for excess in (0, 1)} <= sizes
