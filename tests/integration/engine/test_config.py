from pathlib import Path

import msgspec
import pytest

from engine.config import (
    ClusterConfig,
    SecurityConfig,
    initial_settings,
    load_config,
    parse_config,
    replica_config,
    settings_differences,
    slot_ranges,
    split_address,
)
from engine.core.roles import Policy, Roles
from engine.core.settings import Ledger, SlotCutover, list_slot_owners
from engine.exit_codes import EngineStopped, ExitCode
from tests.support.clusters.running_cluster import two_groups
from tests.support.paths import ROOT

SAMPLE = ROOT / "cluster.yml"
TEXT = SAMPLE.read_text()


def parse(text: str) -> ClusterConfig:
    return parse_config(text.encode(), folder=Path("/base"))


def refused(text: str) -> str:
    with pytest.raises(EngineStopped) as stopped:
        parse(text)
    assert stopped.value.code is ExitCode.CONFIG_INVALID
    assert "\n" not in str(stopped.value)
    return str(stopped.value)


def test_sample_cluster_config_is_valid() -> None:
    config = load_config(SAMPLE)
    assert config.groups[0].replicas[0].folder == str(SAMPLE.parent / "data/group-0/a")
    assert set(list_slot_owners(initial_settings(config))) == {0, 1}


@pytest.mark.parametrize("key", ["cluster_id", "hash_seed", "ledgers", "groups"])
def test_config_error_names_a_missing_key(key: str) -> None:
    tree = msgspec.yaml.decode(TEXT)
    del tree[key]
    assert f"missing required field `{key}`" in refused(msgspec.yaml.encode(tree).decode())


def test_config_error_names_a_missing_replica_key_and_its_path() -> None:
    message = refused(TEXT.replace(', grpc: "127.0.0.1:7201"', ""))
    assert "`grpc`" in message
    assert "groups" in message


def test_unsupported_tls_section_is_rejected_not_ignored() -> None:
    asked = "tls: {certificate: node.pem, key: node.key, authority: authority.pem}"
    assert "`tls` is not a valid section: write `security: {}` instead" in refused(f"{TEXT}\n{asked}\n")


def test_exponentially_expanding_yaml_aliases_are_rejected() -> None:
    merged = (f"a{n}: &a{n} {{<<: [*a{n - 1}, *a{n - 1}]}}" for n in range(1, 20))
    assert "YAML aliases expand to more than" in refused("\n".join(["a0: &a0 {x: 1}", *merged]))


def test_yaml_that_is_too_deep_for_the_scanner_is_rejected_without_crashing() -> None:
    assert "exceeded maximum nesting depth" in refused("a: " + "[" * 100_000)


@pytest.mark.parametrize("deep", ["a: " + "[" * 500, "- " * 100_000 + "a", "{a: " * 100_000])
def test_deeply_nested_yaml_is_rejected_without_crashing(deep: str) -> None:
    assert "line 1: lists and sections are nested more than 32 deep" in refused(deep)


def test_config_error_names_an_unknown_key() -> None:
    assert "`segment_byte`" in refused(TEXT.replace("segment_bytes", "segment_byte"))


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("cluster_id: 6f", "cluster_id: zz", "cluster_id"),
        ("hash_seed: 1", "hash_seed: -1", "hash_seed"),
        ("ledger: 2", "ledger: 1", "ledger 1 is listed 2 times"),
        ("code: USD", "code: EUR", "code EUR"),
        ("scale: 2", "scale: 39", "scale"),
        ("group: 0", "group: 1", "numbered 0"),
        ("7201", "7101", "address 127.0.0.1:7101 is listed 2 times"),
        ("127.0.0.1:7201", "127.0.0.1", "is not host:port"),
        ("queue_age_ms_max: 2000", "queue_age_ms_max: 0", "queue_age_ms_max"),
        ("segment_bytes: 67108864", "segment_bytes: 4294967296", "segment_bytes must be at most 4294967295"),
        (
            "store_map_bytes_max: 35184372088832",
            "store_map_bytes_max: 70368744177664",
            "store_map_bytes_max must be at most",
        ),
        (
            "log_record_bytes_target: 131072",
            "log_record_bytes_target: 1048577",
            "log_record_bytes_target must be at most 1048576",
        ),
        ("queue_age_ms_max: 2000", "tick_ms: 2147483648", "tick_ms must be at most 2147483647"),
        (
            "queue_age_ms_max: 2000",
            "log_retained_bytes_max: 9223372036854775807",
            "log_retained_bytes_max must be at most",
        ),
        ("- group: 0", "- group: 0\n    slots: [[0, 4000]]", "slot 4001"),
        ("- group: 0", "- group: 0\n    slots: [[0, 4095], [7, 7]]", "slot 7"),
        ("ledgers:", "ledgers: [", "ledgers"),
        ("scale: 2}", "scale: 2, scale: 3}", "scale is set twice, in lines 14 and 14"),
        ("hash_seed: 1", "hash_seed: 2\nhash_seed: 1", "hash_seed is set twice, in lines 10 and 11"),
        ("ledger: 1,", "ledger: 036,", "line 14: YAML reads 036 as the number 30"),
        ("queue_age_ms_max: 2000", "queue_age_ms_max: 1:30", "YAML reads 1:30 as the number 90"),
        ("code: EUR", "code: NO", "put it in quotes"),
        ("folder: data/group-0/a", "folder: ~/a", "folder ~/a: ~ and $ are not expanded"),
        ("folder: data/group-0/a", 'folder: "${HOME}/a"', "folder ${HOME}/a: ~ and $ are not expanded"),
        ('"127.0.0.1:7000"', '"tcp://127.0.0.1:7000"', "leave out the scheme"),
        ('"127.0.0.1:7000"', '"::1:7400"', "put an IPv6 host in brackets"),
    ],
)
def test_config_error_identifies_an_invalid_value(old: str, new: str, told: str) -> None:
    assert old in TEXT
    message = refused(TEXT.replace(old, new))
    assert told in message or old == "ledgers:"


def test_folder_path_may_contain_a_literal_tilde_or_dollar_after_dot_slash() -> None:
    config = parse(TEXT.replace("data/group-0/a", "./~/a").replace("data/group-0/b", '"x/./$b"'))
    assert [one.folder for one in config.groups[0].replicas[:2]] == ["/base/~/a", "/base/x/$b"]


def test_missing_config_file_fails_with_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="cannot be read") as stopped:
        load_config(tmp_path / "none.yml")
    assert stopped.value.code is ExitCode.CONFIG_INVALID


def test_slots_are_divided_equally_among_groups_by_default() -> None:
    replicas = "replicas: [{id: b, peer: 'h:1', grpc: 'h:2', folder: x}]"
    config = parse(TEXT.replace("\n# Routers", f"\n  - {{group: 2, {replicas}}}\n# Routers"))
    shares = [(part.group, part.first, part.last) for part in slot_ranges(config.groups)]
    assert shares == [(0, 0, 1364), (1, 1365, 2729), (2, 2730, 4095)]


def test_config_differences_from_logged_settings_are_reported_by_key() -> None:
    config = parse(TEXT)
    logged = initial_settings(config)
    assert settings_differences(config, logged) == []
    changed = parse(TEXT.replace("scale: 2", "scale: 3"))
    assert [line.split()[0] for line in settings_differences(changed, logged)] == ["ledgers"]
    assert logged.ledgers[0] == Ledger(1, "EUR", 2)


def test_ledger_missing_from_config_or_log_is_reported_with_the_fix() -> None:
    config = parse(TEXT)
    more = msgspec.structs.replace(config, ledgers=(*config.ledgers, Ledger(9, "GBP", 2)))
    (lacks,), (unknown,) = (
        settings_differences(config, initial_settings(more)),
        settings_differences(more, initial_settings(config)),
    )
    assert lacks.endswith('{ledger: 9, code: "GBP", scale: 2}')
    assert unknown.endswith("does not add a ledger, so run `posting-engine ledgers add GBP:2 --number 9`")
    turned = msgspec.structs.replace(config, ledgers=config.ledgers[::-1])
    assert settings_differences(turned, initial_settings(config)) == []


def test_enforced_roles_without_tls_are_reported_as_not_enforced() -> None:
    config = parse(TEXT)
    enforced = msgspec.structs.replace(initial_settings(config), roles=Roles(1, Policy.ENFORCED))
    (told,) = settings_differences(config, enforced)
    assert told.startswith("roles are not enforced")
    assert settings_differences(msgspec.structs.replace(config, security=SecurityConfig()), enforced) == []


def test_unknown_replica_or_group_error_lists_the_known_ones() -> None:
    with pytest.raises(EngineStopped, match="its replicas are a"):
        replica_config(parse(TEXT), 0, "z")
    with pytest.raises(EngineStopped, match="its groups are 0"):
        replica_config(parse(TEXT), 5, "a")


def test_addresses_split_into_host_and_port() -> None:
    assert split_address("[::1]:80") == ("::1", 80)
    for wrong in ("host", "host:0", "host:70000", ":1", "host:x", "::1:7400", "tcp://host:80", "a b:80", "[host]:80"):
        with pytest.raises(ValueError, match="host:port"):
            split_address(wrong)


def test_config_missing_a_group_that_has_accounts_is_reported(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    cut = msgspec.structs.replace(initial_settings(config), cuts=(SlotCutover(0, 1, ((2048, 4095),)),))
    (told,) = settings_differences(msgspec.structs.replace(config, groups=config.groups[:1]), cut)
    assert "is missing group 1, which has accounts" in told
    assert settings_differences(config, cut) == []


@pytest.mark.parametrize(("real", "relative_to"), [("..2026_12_25", ""), ("elsewhere", "elsewhere")])
def test_relative_folders_resolve_from_the_real_file_or_its_kubernetes_symlink(
    tmp_path: Path, real: str, relative_to: str
) -> None:
    (tmp_path / real).mkdir()
    (tmp_path / real / "cluster.yml").write_text(TEXT + "security: {}\n")
    (tmp_path / "..data").symlink_to(real)
    (tmp_path / "cluster.yml").symlink_to("..data/cluster.yml")
    assert load_config(tmp_path / "cluster.yml").security.folder == str(tmp_path / relative_to / "certificates")
