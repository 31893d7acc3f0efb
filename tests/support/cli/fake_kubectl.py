"""A stand-in for kubectl that simulates one StatefulSet with a disruption budget of one pod.

Usage: fake_kubectl.py STATE_FILE KUBECTL_ARGUMENTS... Each pod's state is a revision and a status, such as "old ready".
An evicted pod comes back with the new revision, and becomes ready after it has been polled once.
"""

import json
import sys
from pathlib import Path

STATEFULSET_FIELDS = {"observedGeneration": "2 2", "matchLabels.group": "0", "updateRevision": "new"}


def ready_condition(pod: str) -> bool:
    return pod.endswith("ready")


def run(arguments: list[str], pods: list[str], evicted: list[int | str]) -> str:  # noqa: PLR0911
    """Return the output of a command, and update the state in place. `evicted` also gets the upgrade commands."""
    match arguments:
        case ["create", "--raw", path, "--filename", "-"] if path.endswith("/eviction"):
            number = int(json.load(sys.stdin)["metadata"]["name"].removeprefix("group-0-"))
            if not all(ready_condition(pod) for index, pod in enumerate(pods) if index != number):
                sys.exit("Cannot evict pod as it would violate the pod's disruption budget.")
            pods[number] = "new starting"
            evicted.append(number)
            return ""
        case ["--namespace", _, "rollout", "status", *_] | [_, _, "get", "pods", _, "app=posting-engine-router", *_]:
            return "router"
        case ["--namespace", _, "get", "secret", "routers", *_]:
            return "secret/routers"
        case [_, _, "exec", "router", "--", "posting-engine", "upgrade", _, _, *options, "--ca", _, "--cert", _, _, _]:
            if not any(map(ready_condition, pods[1:])):
                sys.exit("group 0 has no leader")
            evicted.append(" ".join(options))
            return ""
        case ["--namespace", _, "get", "statefulsets", *_]:
            return "group-0"
        case ["--namespace", _, "get", "statefulset", *_, template]:
            return next(value for field, value in STATEFULSET_FIELDS.items() if field in template)
        case ["--namespace", _, "get", "pods", "--selector", selector, *_]:
            excluded_revision = selector.partition("controller-revision-hash!=")[2]
            selected = [(number, pod) for number, pod in enumerate(pods) if pod.split()[0] != excluded_revision]
            return "\n".join(f"{ready_condition(pod)}/group-0-{number}" for number, pod in selected)
        case ["--namespace", _, "get", "pod", name, *_, template]:
            number = int(name.removeprefix("group-0-"))
            uid, is_ready = f"{name}-{evicted.count(number)}", ready_condition(pods[number])
            pods[number] = pods[number].replace("starting", "ready")
            return f"{uid} {is_ready}" if "Ready" in template else uid
    sys.exit(f"unexpected command: {arguments}")


if __name__ == "__main__":
    state_path = Path(sys.argv[1])
    state = json.loads(state_path.read_text())
    print(run(sys.argv[2:], state["pods"], state["evicted"]))
    state_path.write_text(json.dumps(state))
