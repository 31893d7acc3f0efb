"""Tests that the files under deploy/ are valid for their tools and agree with the manual and the code."""

import asyncio
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import msgspec
import pytest
import yaml
from click.testing import CliRunner

from apps.gateway.command import gateway
from cli.cluster.children import FATAL_EXIT_CODES
from cli.main import posting_engine
from engine.access.start_checks import find_start_problems
from engine.config import ClusterConfig, parse_config, replica_config, requires_tls, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.groups.group_client import create_group_client
from engine.rpc.tls.certificates import Security, node_name, router_name
from router.token_keys import KeyFile
from tests.support.manual.placeholders import fill_in
from tests.support.paths import ROOT

DEPLOY: Final = ROOT / "deploy"
UNITS: Final = sorted((DEPLOY / "systemd").glob("*.service"))
MANIFESTS: Final = sorted((DEPLOY / "kubernetes").rglob("*.yaml"))
KUBERNETES: Final = "1.31"
PROGRAM: Final = "/opt/posting-engine/bin/posting-engine"
ARCHIVE_GOES_ON: Final = frozenset({ExitCode.DISK_FULL, ExitCode.FOLDER_IN_USE})
"""After these the archive that follows is tried again: whoever makes room need not know of it."""


def resources(kind: str | None = None) -> Iterator[dict[str, Any]]:
    for path in MANIFESTS:
        yield from (one for one in yaml.safe_load_all(path.read_text()) if kind in (None, one["kind"]))


def cluster() -> ClusterConfig:
    (shared,) = resources("ConfigMap")
    return parse_config(fill_in(shared["data"]["cluster.yml"]).encode(), folder=Path("/etc/posting-engine"))


def validate_resource(resource: dict[str, Any]) -> None:
    """Validate a resource against its schema. Only long tests may call this, because the schemas take 100 MB."""
    import kubernetes_validate  # noqa: PLC0415

    kubernetes_validate.validate(resource, KUBERNETES, strict=True)


@pytest.mark.long
@pytest.mark.parametrize("path", MANIFESTS, ids=lambda path: path.name)
def test_kubernetes_manifests_pass_strict_schema_validation(path: Path) -> None:
    for resource in yaml.safe_load_all(path.read_text()):
        validate_resource(resource)


def test_namespace_manifest_sorts_first_and_all_resources_use_it() -> None:
    """Files are taken in the order of their names, and nothing can be made in a namespace that is not there yet."""
    files = sorted((DEPLOY / "kubernetes").glob("*.yaml"))
    first, *others = (one for path in files for one in yaml.safe_load_all(path.read_text()))
    assert first["kind"] == "Namespace"
    assert {one["metadata"]["namespace"] for one in others} == {first["metadata"]["name"]}


def test_replica_ids_and_addresses_match_their_statefulset_pods() -> None:
    config, (service,) = cluster(), (item for item in resources("Service") if item["metadata"]["name"] == "nodes")
    sets = list(resources("StatefulSet"))
    for one in sets:
        name, number = one["metadata"]["name"], int(one["spec"]["template"]["metadata"]["labels"]["group"])
        (group,) = (group for group in config.groups if group.group == number)
        assert [replica.id for replica in group.replicas] == [f"{name}-{at}" for at in range(one["spec"]["replicas"])]
        domain = f"{service['metadata']['name']}.{one['metadata']['namespace']}.svc.cluster.local"
        (container,) = one["spec"]["template"]["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for replica in group.replicas:
            for port in ("peer", "grpc", "link", "metrics"):
                assert split_address(getattr(replica, port)) == (f"{replica.id}.{domain}", ports[port])
            assert replica.folder.startswith(f"{container['volumeMounts'][0]['mountPath']}/")
    assert len(sets) == len(config.groups)


def test_each_group_has_a_disruption_budget_of_one_and_is_spread_across_zones() -> None:
    budgets = {one["metadata"]["name"]: one["spec"] for one in resources("PodDisruptionBudget")}
    for one in resources("StatefulSet"):
        budget, spec = budgets[one["metadata"]["name"]], one["spec"]["template"]["spec"]
        assert budget["maxUnavailable"] == 1
        assert budget["selector"] == one["spec"]["selector"]
        (spread,) = spec["topologySpreadConstraints"]
        assert (spread["topologyKey"], spread["maxSkew"]) == ("topology.kubernetes.io/zone", 1)
        assert spread["labelSelector"] == one["spec"]["selector"]
        assert spread["whenUnsatisfiable"] == "ScheduleAnyway", "a machine without a zone label would get no replica"


def test_each_replica_has_a_memory_limit_equal_to_its_request() -> None:
    """A request alone sets no limit on the control group, so the replica would plan with its whole machine."""
    for statefulset in resources("StatefulSet"):
        (container,) = statefulset["spec"]["template"]["spec"]["containers"]
        assert container["resources"]["limits"]["memory"] == container["resources"]["requests"]["memory"]


def test_prometheus_discovers_the_kubernetes_routers_that_targets_leaves_out(tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_text(fill_in(next(resources("ConfigMap"))["data"]["cluster.yml"]))
    result = CliRunner().invoke(posting_engine, ["targets", "--config", str(tmp_path / "cluster.yml")])
    assert "0.0.0.0" not in result.stdout and result.stdout.count('"replica"') == 3
    assert "router 0 is left out" in result.stderr and "monitoring/kubernetes.yml" in result.stderr

    (job,) = yaml.safe_load(fill_in((DEPLOY.parent / "monitoring/kubernetes.yml").read_text()))["scrape_configs"]
    (discovery,) = job["dns_sd_configs"]
    service, routers = (
        next(found for found in resources(kind) if found["metadata"]["name"] == "routers")
        for kind in ("Service", "Deployment")
    )
    assert discovery["names"] == [f"routers.{service['metadata']['namespace']}.svc.cluster.local"]
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["selector"] == routers["spec"]["template"]["metadata"]["labels"]
    assert discovery["port"] == split_address(str(cluster().routers[0].metrics))[1]
    labels = {rule["target_label"]: rule.get("replacement") for rule in job["relabel_configs"]}
    assert labels == {"job": "posting-engine", "cluster": cluster().cluster_id, "router": None}


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]", "[0:0:0:0:0:0:0:0]"])
def test_clients_are_sent_to_the_grpc_host_if_a_replica_listens_on_a_wildcard(wildcard: str) -> None:
    config = cluster()
    replica = msgspec.structs.replace(config.groups[0].replicas[0], callers=f"{wildcard}:7501")

    async def list_addresses() -> list[str]:
        client = create_group_client(config, msgspec.structs.replace(config.groups[0], replicas=(replica,)))
        await client.close()
        return client.direct_post_addresses

    assert asyncio.run(list_addresses()) == [f"{split_address(replica.grpc)[0]}:7501"]


def test_kubernetes_statefulsets_use_on_delete_instead_of_rolling_updates() -> None:
    """A rolling update of parallel pods deletes a healthy pod even while another one is down."""
    for statefulset in resources("StatefulSet"):
        assert statefulset["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_replicas_of_a_group_never_share_a_machine() -> None:
    for statefulset in resources("StatefulSet"):
        anti_affinity = statefulset["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"]
        assert anti_affinity["requiredDuringSchedulingIgnoredDuringExecution"] == [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": statefulset["spec"]["selector"]}
        ]


def read_workload(name: str) -> dict[str, Any]:
    """Return the first resource of a manifest."""
    text = (DEPLOY / "kubernetes" / name).read_text()
    workload: dict[str, Any] = next(yaml.safe_load_all(text))
    return workload


@pytest.mark.long
@pytest.mark.parametrize("name", ["group-0.yaml", "routers.yaml", "gateways.yaml"])
def test_kubernetes_tls_manifests_have_no_plaintext_grpc_probe(name: str) -> None:
    workload = read_workload(name)
    validate_resource(workload)
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    probes = [value for key, value in container.items() if key.endswith("Probe")]
    assert probes and not any("grpc" in probe for probe in probes)


def test_kubernetes_tls_readiness_probe_waits_until_the_replica_has_caught_up() -> None:
    (container,) = read_workload("group-0.yaml")["spec"]["template"]["spec"]["containers"]
    _, _, name, *arguments = shlex.split(container["readinessProbe"]["exec"]["command"][-1])
    command = posting_engine.get_command(click.Context(posting_engine, **posting_engine.context_settings), name)
    assert name == "probe" and command is not None
    parameters = command.make_context(name, arguments).params
    assert parameters == {"config_path": Path("/etc/posting-engine/cluster.yml"), "group": 0, "replica": "$POD"}


def test_container_image_installs_every_optional_dependency_except_beancount() -> None:
    extras = tomllib.loads((DEPLOY.parent / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    (installed,) = re.findall(r"posting-engine\[(.+)\]", (DEPLOY / "Containerfile").read_text())
    assert set(installed.split(",")) == set(extras) - {"beancount"}


def test_termination_grace_periods_exceed_the_drain_timeout() -> None:
    needed_s = cluster().limits.drain_ms_max / 1000 + 10
    for one in (*resources("StatefulSet"), *resources("Deployment")):
        assert one["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] >= needed_s
    for path in UNITS:
        assert int(re.findall(r"TimeoutStopSec=(\d+)", path.read_text())[0]) >= needed_s


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_systemd_units_are_valid_and_do_not_restart_on_fatal_exit_codes(path: Path, tmp_path: Path) -> None:
    text = path.read_text()
    (codes,) = re.findall(r"^RestartPreventExitStatus=(.+)$", text, re.MULTILINE)
    goes_on = ARCHIVE_GOES_ON if "--follow" in text else frozenset()
    assert set(map(int, codes.split())) == set(map(int, FATAL_EXIT_CODES - goes_on))
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not there: `make debian` installs it")
    (tmp_path / path.name).write_text(text.replace(PROGRAM, "/bin/true"))
    command = ["systemd-analyze", "verify", "--man=no", str(tmp_path / path.name)]
    told = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (told.returncode, told.stderr) == (0, "")


def test_systemd_and_kubernetes_both_define_a_continuous_backup_service() -> None:
    (unit,) = (text for path in UNITS if " --follow" in (text := path.read_text()))
    (started,) = re.findall(rf"^ExecStart={PROGRAM} (.+)$", unit, re.MULTILINE)
    containers = (one["spec"]["template"]["spec"]["containers"][0] for one in resources("Deployment"))
    (pod,) = (one["args"] for one in containers if "--follow" in one["args"])
    for name, *arguments in (started.split(), pod):
        command = posting_engine.get_command(click.Context(posting_engine, **posting_engine.context_settings), name)
        assert name == "backup" and command is not None
        taken = command.make_context(name, [word for word in arguments if "certificates/" not in word]).params
        assert taken["follow"] and taken["archive"].is_absolute()
    assert "RestartSec=60" in unit, "it must leave time to make room"


def test_kubernetes_gateway_targets_the_token_port_of_the_router_service() -> None:
    (container,) = next(item for item in resources("Deployment") if item["metadata"]["name"] == "gateways")["spec"][
        "template"
    ]["spec"]["containers"]
    options = dict(argument.removeprefix("--").split("=") for argument in container["args"][1:])
    assert {f"--{name}" for name in options} <= {name for option in gateway.params for name in option.opts}
    services = {
        item["spec"]["selector"]["app"]: (item["metadata"]["name"], item["spec"]["ports"][-1]["port"])
        for item in resources("Service")
        if item["spec"].get("clusterIP") != "None"
    }
    assert split_address(options["server"]) == services["posting-engine-router"]
    assert split_address(options["server"])[1] == split_address(str(cluster().routers[0].tokens))[1]
    _, port = services["posting-engine-gateway"]
    assert split_address(options["listen"])[1] == container["readinessProbe"]["httpGet"]["port"] == port


@pytest.mark.long
def test_replace_job_mounts_the_same_volume_as_its_replica() -> None:
    (job,) = resources("Job")
    spec = job["spec"]["template"]["spec"]
    name, *arguments = spec["containers"][0]["args"]
    command = posting_engine.get_command(click.Context(posting_engine, **posting_engine.context_settings), name)
    assert command is not None
    asked = command.make_context(name, arguments).params
    (node,) = (one for one in resources("StatefulSet") if one["metadata"]["name"] == f"group-{asked['group']}")
    assert replica_config(cluster(), asked["group"], asked["replica"]).folder.startswith("/var/lib/posting-engine/")
    assert spec["containers"][0]["volumeMounts"] == node["spec"]["template"]["spec"]["containers"][0]["volumeMounts"]
    (claim,) = (one["persistentVolumeClaim"]["claimName"] for one in spec["volumes"] if one["name"] == "data")
    assert claim == f"{node['spec']['volumeClaimTemplates'][0]['metadata']['name']}-{asked['replica']}"
    applied = {path.name for path in (DEPLOY / "kubernetes").glob("*.yaml")}
    assert "replace.yaml" not in applied, "who applies the folder would replace a replica that is only about to begin"


def test_compose_services_use_real_options_and_publish_their_ports_only_on_loopback() -> None:
    services = yaml.safe_load((DEPLOY / "compose/compose.yaml").read_text())["services"]
    config = parse_config((DEPLOY / "compose/cluster.yml").read_bytes(), folder=Path("/var/lib/posting-engine"))
    assert not list(find_start_problems(config))
    addresses = [router.grpc for router in config.routers]
    for service in services.values():
        name, *arguments = service["command"]
        command = posting_engine.get_command(click.Context(posting_engine), name)
        assert command is not None
        options = command.make_context(name, arguments).params
        if "listen" in options:
            assert options["plain"]
            addresses.append(options["listen"])
    assert {split_address(address)[0] for address in addresses} == {"0.0.0.0"}
    ports = [split_address(address)[1] for address in addresses]
    variables = zip(("GRPC_PORT", "HTTP_PORT", "CONSOLE_PORT"), ports, strict=True)
    assert services["cluster"]["ports"] == [f"127.0.0.1:${{{name}:-{port}}}:{port}" for name, port in variables]
    assert [services[name]["depends_on"]["cluster"]["restart"] for name in ("gateway", "console")] == [True, True]
    assert services["gateway"]["command"][-2:] == ["--host", "cluster"]


def test_kubernetes_configuration_requires_tls_and_has_no_working_cluster_id() -> None:
    with pytest.raises(EngineStopped, match="hash_seed"):
        parse_config(next(resources("ConfigMap"))["data"]["cluster.yml"].encode(), folder=Path())
    assert requires_tls(cluster()) and not list(find_start_problems(cluster()))


def test_network_policies_admit_other_namespaces_only_by_label_and_never_to_a_replicas_api() -> None:
    policies = [policy["spec"] for policy in resources("NetworkPolicy")]
    assert any(policy["podSelector"] == {} and policy["policyTypes"] == ["Ingress"] for policy in policies)
    open_ports: dict[str, set[int]] = {}
    for rule in (rule for policy in policies for rule in policy["ingress"]):
        (source,) = rule["from"]
        if "namespaceSelector" in source:
            (label,) = source["namespaceSelector"]["matchLabels"]
            open_ports.setdefault(label, set()).update(port["port"] for port in rule["ports"])
        else:
            assert source["podSelector"]["matchExpressions"]
    assert open_ports == {
        "posting-engine/callers": {7000, 7001, 7443, 8080},
        "posting-engine/monitoring": {7400, 7401, 8080},
    }


@pytest.mark.long
def test_certificates_script_gives_each_pod_its_own_keys_and_none_the_authoritys(tmp_path: Path) -> None:
    folder = shutil.copytree(DEPLOY / "kubernetes", tmp_path / "kubernetes")
    (folder / "cluster.yaml").write_text(fill_in((folder / "cluster.yaml").read_text()))
    (tmp_path / "kubectl").write_text(f'#!/bin/sh\ncase "$*" in *secret*) echo "$*" >>{tmp_path}/calls ;; esac\n')
    (tmp_path / "kubectl").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run([folder / "certificates.sh", tmp_path / "keys"], env=environment, check=True, timeout=120)
    for call in (tmp_path / "calls").read_text().splitlines():
        (secret := tmp_path / re.findall(r"generic (\S+)", call)[0]).mkdir()
        for name in re.findall(r"--from-file=(\S+)", call):
            shutil.copy(tmp_path / "keys/certificates" / name, secret)
    config, keys = cluster(), {}
    for workload in (*resources("StatefulSet"), *resources("Deployment")):
        pod, name = workload["spec"]["template"]["spec"], workload["metadata"]["name"]
        assert {"name": "certificates", "secret": {"secretName": name}} in pod["volumes"]
        assert {"name": "certificates", "mountPath": config.security.folder} in pod["containers"][0]["volumeMounts"]
        for file in re.findall(rf"{config.security.folder}/([\w.-]+)", json.dumps(pod)):
            assert (tmp_path / name / file).exists()
        keys[name] = {path.stem for path in (tmp_path / name).glob("*.key")}
    replicas = [replica.id for replica in config.groups[0].replicas]
    assert keys == {
        "group-0": {f"node-0-{replica}" for replica in replicas},
        "routers": {"router-0"},
        "gateways": {"console"},
        "backup": {"client-backup"},
    }
    Security(config.cluster_id, tmp_path / "routers", router_name(0))
    Security(config.cluster_id, tmp_path / "group-0", node_name(0, replicas[0]))
    assert config.security.token_issuer and KeyFile(tmp_path / "routers").keys == []
