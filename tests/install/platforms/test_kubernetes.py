"""Tests the manifests and rollout.sh against a real API server, scheduler and controllers. No container runs."""

import json
import os
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.install.platforms import kubelet
from tests.install.platforms.tools import CONDA_PROGRAMS, Sandbox, open_sandbox, require_conda_file, wait_until

pytestmark = pytest.mark.long

API_URL: Final = "https://127.0.0.1:6443"
CONTROLLERS: Final = (
    "statefulset,deployment,replicaset,disruption,serviceaccount,"
    "persistentvolume-binder,pvc-protection,garbagecollector"
)
KUBECTL: Final = ("kubectl", "--namespace=posting-engine")
ROLLOUT: Final = "deploy/kubernetes/rollout.sh"


class ReplicaPod(NamedTuple):
    uid: str
    image: str
    machine: str | None
    is_ready: bool


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    """A sandbox with a control plane, for which `kubectl` is configured."""
    for program in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl"):
        require_conda_file(CONDA_PROGRAMS / program)
    token, key, config = secrets.token_hex(), tmp_path / "accounts.key", tmp_path / "kubeconfig"
    certificate = tmp_path / "apiserver.crt"
    (tmp_path / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    key_format = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL
    key.write_bytes(ec.generate_private_key(ec.SECP256R1()).private_bytes(*key_format, serialization.NoEncryption()))
    settings = {
        "clusters": [{"name": "test", "cluster": {"server": API_URL, "certificate-authority": str(certificate)}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **settings}))
    with open_sandbox(tmp_path) as sandbox:
        sandbox.environment = {
            "PATH": f"{CONDA_PROGRAMS}{os.pathsep}{os.environ['PATH']}",
            "KUBECONFIG": str(config),
            "KUBECACHEDIR": str(tmp_path / "cache"),
            "POLL_INTERVAL_S": "0.5",
            "DNS_CACHE_S": "0",
        }
        sandbox.start("etcd", "--data-dir=/run/etcd", log_name="etcd")
        sandbox.start(
            *("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--bind-address=127.0.0.1"),
            *(f"--cert-dir={tmp_path}", f"--token-auth-file={tmp_path}/tokens.csv", "--service-account-issuer=test"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *("--advertise-address=192.0.2.1", "--endpoint-reconciler-type=none"),
            *("--service-cluster-ip-range=10.0.0.0/24", "--disable-admission-plugins=TaintNodesByCondition"),
            log_name="apiserver",
        )
        wait_until(lambda: sandbox.succeeds("kubectl", "get", "--raw=/readyz"), "the API server is ready")
        options = (f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0")
        sandbox.start("kube-scheduler", *options, log_name="scheduler")
        sandbox.start("kube-controller-manager", *options, f"--controllers={CONTROLLERS}", log_name="controllers")
        sandbox.start(sys.executable, "-m", kubelet.__name__, API_URL, token, certificate, log_name="kubelet")
        yield sandbox


def list_replicas(sandbox: Sandbox) -> set[ReplicaPod]:
    pods = json.loads(sandbox.run(*KUBECTL, "get", "pods", "--selector=app=posting-engine-node", "--output=json"))
    return {
        ReplicaPod(
            pod["metadata"]["uid"],
            pod["spec"]["containers"][0]["image"],
            pod["spec"].get("nodeName"),
            ("Ready", "True") in [(entry["type"], entry["status"]) for entry in pod["status"].get("conditions", ())],
        )
        for pod in pods["items"]
    }


def test_manifests_start_and_a_rollout_never_takes_a_second_replica(sandbox: Sandbox) -> None:
    sandbox.run(*KUBECTL, "apply", "--filename=deploy/kubernetes/00-namespace.yaml")
    levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    sandbox.run(*KUBECTL, "label", "namespace", "posting-engine", *levels)
    sandbox.run(*KUBECTL, "apply", "--validate=strict", "--warnings-as-errors", "--filename=deploy/kubernetes")
    sandbox.run(*KUBECTL, "wait", "deployments", "--all", "--for=condition=Available", "--timeout=180s")
    wait_until(lambda: sum(pod.is_ready for pod in list_replicas(sandbox)) == 3, "three replicas are ready")
    first_pods = list_replicas(sandbox)
    assert len({pod.machine for pod in first_pods}) == 3

    # The first run stops at the replica that never becomes ready. The disruption budget stops the second run.
    sandbox.run(*KUBECTL, "set", "image", "statefulset/group-0", f"node={kubelet.BROKEN_IMAGE}")
    while list_replicas(sandbox) == first_pods:  # A short timeout can also expire before the first eviction.
        sandbox.run("env", "TIMEOUT_S=2", ROLLOUT, exit_code=1)
    wait_until(
        lambda: [pod.is_ready for pod in list_replicas(sandbox) if pod.image == kubelet.BROKEN_IMAGE] == [False],
        "the evicted replica has the new image",
    )
    sandbox.run("env", "TIMEOUT_S=2", ROLLOUT, exit_code=1)
    assert len(first_pods & list_replicas(sandbox)) == 2

    sandbox.run(*KUBECTL, "set", "image", "statefulset/group-0", "node=posting-engine:repaired")
    assert sandbox.run("env", "TIMEOUT_S=180", ROLLOUT).count("Restarting") == 3
    assert [(pod.image, pod.is_ready) for pod in list_replicas(sandbox)] == 3 * [("posting-engine:repaired", True)]
