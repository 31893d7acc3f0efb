"""The former location of `engine.rpc.upgrade_gate.log_gate`."""

from engine.rpc.upgrade_gate.log_gate import UpgradeGate as UpgradeGate  # noqa: PLC0414
