"""Tests that the protobuf API matches the engine's constants, is documented and is checked for breaking changes."""

import importlib.util
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

from engine.core import scheme_options
from engine.core.formats.records import CALLER_TRANSFER_KINDS, AccountFlag, Flag
from engine.core.outcomes import Outcome
from postingengine.v1 import account_pb2, outcome_pb2, payment_pb2, posting_service_pb2, transfer_pb2
from postingengine.v1.outcomes import Outcome as ClientOutcome
from tests.support.paths import ROOT


def load_contract_tool() -> ModuleType:
    spec = importlib.util.spec_from_file_location("contract_tool", ROOT / "proto" / "contract.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


contract = load_contract_tool()


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A copy of the .proto files that a test may spoil."""
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    return tmp_path / "proto"


def spoil(copy: Path, file: str, old: str, new: str) -> None:
    (path,) = copy.rglob(file)
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


PUBLIC_OUTCOMES = [outcome for outcome in Outcome if outcome not in (Outcome.SECURED, Outcome.WITHDRAWN)]
"""SECURED and WITHDRAWN appear only in journals."""


def numbers(enum: EnumTypeWrapper, prefix: str) -> dict[str, int]:
    return {name.removeprefix(prefix): number for name, number in enum.items() if number}


@pytest.mark.long
def test_protobuf_api_passes_all_contract_checks() -> None:
    contract.check()


@pytest.mark.long
def test_the_generated_go_code_is_current() -> None:
    if missing := contract.find_missing_go_plugins():
        pytest.skip(f"{missing[0]} is not installed")
    committed = {path.name: path.read_text() for path in contract.GO_FOLDER.iterdir()}
    generated = contract.generate_go(contract.PROTO)
    stale = sorted(name for name in committed | generated if committed.get(name) != generated.get(name))
    assert not stale, "run 'make proto'"


def test_protobuf_outcome_numbers_match_the_engine() -> None:
    assert numbers(outcome_pb2.Outcome, "OUTCOME_") == {
        member.name: member.value for member in PUBLIC_OUTCOMES if member
    }


def test_client_outcome_numbers_match_the_engine() -> None:
    assert {member.name: member.value for member in ClientOutcome} == {
        member.name: member.value for member in PUBLIC_OUTCOMES
    }


def test_unknown_outcome_number_becomes_a_placeholder_enum_member() -> None:
    assert ClientOutcome(9999).name == "OUTCOME_9999"
    assert ClientOutcome(9999) is ClientOutcome(9999)


def test_protobuf_transfer_kinds_match_the_engine() -> None:
    assert numbers(transfer_pb2.TransferKind, "TRANSFER_KIND_") == {
        kind.name: kind.value for kind in CALLER_TRANSFER_KINDS
    }


def test_protobuf_transfer_flags_match_the_engine() -> None:
    flags = numbers(transfer_pb2.TransferFlag, "TRANSFER_FLAG_")
    # A row has eight bits for flags, so it encodes each of these options with another flag's bit.
    options = {name for name, value in flags.items() if value > 0xFF}
    assert options <= vars(scheme_options).keys()
    assert {name: flags[name] for name in flags.keys() - options} == {flag.name: flag.value for flag in Flag}


def test_protobuf_account_flags_match_the_engine() -> None:
    assert numbers(account_pb2.AccountFlag, "ACCOUNT_FLAG_") == {flag.name: flag.value for flag in AccountFlag}


def messages(file: FileDescriptor) -> Iterator[Descriptor]:
    yield from file.message_types_by_name.values()


def test_times_are_fixed64_nanoseconds_everywhere() -> None:
    times = {"timestamp", "effective_at", "created_at", "as_of", "deadline", "from_time", "to_time", "time"}
    files = [posting_service_pb2.DESCRIPTOR, *posting_service_pb2.DESCRIPTOR.dependencies]
    files.remove(payment_pb2.DESCRIPTOR)  # Its times are texts.
    found = {field.name: field.type for file in files for message in messages(file) for field in message.fields}
    assert {found[name] for name in times & found.keys()} == {6}, "6 is fixed64"


def test_client_dependency_versions_match_its_generated_code() -> None:
    generated = ROOT / "client" / "postingengine" / "v1"
    grpc_version = re.search(
        r"GRPC_GENERATED_VERSION = '(.+)'", (generated / "posting_service_pb2_grpc.py").read_text()
    )
    checked = re.search(r"Domain\.PUBLIC,\s+(\d+),\s+(\d+),\s+(\d+),", (generated / "types_pb2.py").read_text())
    assert grpc_version is not None
    assert checked is not None
    asked = tomllib.loads((ROOT / "client" / "pyproject.toml").read_text())["project"]["dependencies"]
    assert f"grpcio>={grpc_version[1]}" in asked
    assert any(one.startswith(f"protobuf>={'.'.join(checked.groups())},") for one in asked)


@pytest.mark.long
def test_stale_generated_client_code_is_detected(copy: Path) -> None:
    spoil(copy, "types.proto", "string code = 2;", "string code = 2;\n  // Its name.\n  string name = 9;")
    assert contract.find_stale_files(copy, ROOT) == ["types_pb2.py", "types_pb2.pyi"]


@pytest.mark.long
def test_stale_generated_peer_code_is_detected(copy: Path) -> None:
    path = copy / "engine" / "peer" / "v1" / "peer_service.proto"
    path.write_text(path.read_text().replace("uint64 log_index = 2;", "fixed64 log_index = 2;"))
    assert contract.find_stale_files(copy, ROOT) == ["peer_service_pb2.py"]


@pytest.mark.long
def test_lint_rejects_a_protobuf_field_without_a_comment(copy: Path) -> None:
    spoil(copy, "types.proto", "  // The ledger's number. Range 1 to 2^32 - 1.\n", "")
    with pytest.raises(contract.ContractError, match=r"types\.proto.*should have a non-empty comment"):
        contract.lint(copy)


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "old", "new", "told"),
    [
        ("outcome.proto", "OUTCOME_POSTED = 1;", "OUTCOME_POSTED = 9;", "enum value"),
        ("transfer.proto", "Uint128 amount = 4;", "Uint128 amount = 40;", "was deleted"),
        ("transfer.proto", "uint32 timeout_s = 11;", "uint64 timeout_s = 11;", "changed type"),
        ("posting_service.proto", "bytes packed = 2;", "bytes packet = 2;", "changed name"),
        ("admin_service.proto", "rpc Audit(AuditRequest)", "rpc Auditing(AuditRequest)", "was deleted"),
        ("admin_service.proto", "rpc ListOpen(ListOpenRequest)", "rpc ListAll(ListOpenRequest)", "was deleted"),
        ("peer_service.proto", "rpc Step(StepRequest)", "rpc Stepping(StepRequest)", "was deleted"),
    ],
)
def test_compatibility_check_rejects_a_breaking_change(copy: Path, file: str, old: str, new: str, told: str) -> None:
    spoil(copy, file, old, new)
    with pytest.raises(contract.ContractError, match=told):
        contract.check_compatibility(copy)


@pytest.mark.long
def test_compatibility_check_accepts_an_added_field(copy: Path) -> None:
    spoil(copy, "types.proto", "string code = 2;", "string code = 2;\n  // Its name.\n  string name = 9;")
    contract.check_compatibility(copy)


def test_exported_protos_compile_standalone_and_omit_internal_files(copy: Path, tmp_path: Path) -> None:
    whole, compiled = tmp_path / "whole", tmp_path / "compiled"
    contract.export(copy, whole)
    files = sorted(str(path) for path in whole.rglob("*.proto"))
    contract.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{whole}", f"--descriptor_set_out={compiled}", *files])
    found = {file.name for file in FileDescriptorSet.FromString(compiled.read_bytes()).file}
    assert found >= {
        "google/rpc/status.proto",
        "google/rpc/error_details.proto",
        "postingengine/v1/posting_service.proto",
    }
    assert not [name for name in found if name.startswith("engine/")]
