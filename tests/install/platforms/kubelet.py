"""A program that stands in for the kubelets of three machines, and runs no containers.

It creates nodes and volumes, marks scheduled pods as ready unless their image is `BROKEN_IMAGE`, and finishes the
deletion of terminating pods.
"""

import ssl
import sys
import time
from typing import Any, Final

import httpx

BROKEN_IMAGE: Final = "posting-engine:broken"
NODE_COUNT: Final = 3
VOLUME_COUNT: Final = 4
POLL_INTERVAL_S: Final = 0.2
_READY: Final = {"type": "Ready", "status": "True"}


def create_machines(api: httpx.Client) -> None:
    """Create one node per zone, and volumes for the replicas and the backup."""
    for name in map("machine-{}".format, range(NODE_COUNT)):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name}
        status = {"allocatable": {"cpu": "16", "memory": "64Gi", "pods": "100"}, "conditions": [_READY]}
        api.post("/nodes", json={"metadata": {"name": name, "labels": labels}, "status": status}).raise_for_status()
    for name in map("volume-{}".format, range(VOLUME_COUNT)):
        spec = {"capacity": {"storage": "10Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/{name}"}}
        api.post("/persistentvolumes", json={"metadata": {"name": name}, "spec": spec}).raise_for_status()


def advance_pod(api: httpx.Client, pod: dict[str, Any]) -> None:
    """Move a pod to its next state. The next poll repeats a request that conflicts with a controller's update."""
    metadata = pod["metadata"]
    path = f"/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    if "deletionTimestamp" in metadata:
        api.request("DELETE", path, json={"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})
    elif "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending":
        is_ready = pod["spec"]["containers"][0]["image"] != BROKEN_IMAGE
        pod["status"] |= {"phase": "Running", "conditions": [{**_READY, "status": str(is_ready)}]}
        api.put(f"{path}/status", json=pod)


def run_kubelets(url: str, token: str, certificate: str) -> None:
    """Serve the pods until the process is killed."""
    trust, headers = ssl.create_default_context(cafile=certificate), {"Authorization": f"Bearer {token}"}
    with httpx.Client(base_url=f"{url}/api/v1", headers=headers, verify=trust, timeout=60, trust_env=False) as api:
        create_machines(api)
        while True:
            for pod in api.get("/pods").raise_for_status().json()["items"]:
                advance_pod(api, pod)
            time.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    run_kubelets(*sys.argv[1:])
