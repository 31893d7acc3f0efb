"""Tests that every type and table that must declare an account setting by hand agrees with the table of settings."""

from apps.gateway import inputs, outputs
from apps.relay.postgres_tables import MIGRATIONS
from engine.core.accounts.amounts import BALANCE_MAX, VELOCITY_LIMIT_NAMES
from engine.core.accounts.metadata import NO_METADATA, list_labels
from postingengine import Account, AccountState, AccountUpdate, ControlChanges
from postingengine.common.account_settings import CONTROLS, LABELS, SETTINGS
from postingengine.v1 import account_pb2


def test_every_public_type_and_the_relay_schema_has_each_control() -> None:
    names = {setting.name for setting in CONTROLS}
    for message in (account_pb2.Account, account_pb2.AccountUpdate, account_pb2.ControlChanges):
        assert names <= set(message.DESCRIPTOR.fields_by_name), message
    for public_type in (
        Account,
        AccountUpdate,
        AccountState,
        ControlChanges,
        inputs.NewAccount,
        inputs.NewAccountUpdate,
        outputs.Account,
    ):
        assert names <= set(public_type.__annotations__), public_type
    assert not [name for name in names if f"COLUMN accounts.{name} " not in "".join(MIGRATIONS)]


def test_the_engine_stores_each_label_and_each_amount() -> None:
    assert [setting.name for setting in LABELS] == list(list_labels(NO_METADATA))
    assert [setting.name for setting in SETTINGS if setting.is_amount] == [BALANCE_MAX, *VELOCITY_LIMIT_NAMES]
