"""Tests that the Compose file builds, serves the README's payment, and keeps that payment through a kill.

Docker Compose drives Podman's Docker-compatible API. The base image is a minimal Debian, so that no registry is needed.
"""

import json
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from engine.core.compiler.machine_code import find_cache_root
from tests.install.environments import PIP
from tests.install.platforms.tools import (
    CONDA_PROGRAMS,
    TOOLS_FOLDER,
    Sandbox,
    open_sandbox,
    require_conda_file,
    require_debian_programs,
    run,
    wait_until,
)
from tests.support.manual.examples import output_matches, read_examples
from tests.support.paths import ROOT

pytestmark = pytest.mark.long

BASE: Final = "localhost/base"
IMAGE: Final = "posting-engine-laptop"
CLUSTER_CONTAINER: Final = "posting-engine-cluster-1"
CONTAINERS_CONF: Final = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
compat_api_enforce_docker_hub = false
events_logger = "file"
runtime = "runc"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""


def download_base() -> Path:
    """Return an archive of a minimal Debian with a copy of this Python. The first use creates it."""
    archive = TOOLS_FOLDER / f"bookworm-{sys.implementation.cache_tag}.tar"
    if not archive.exists():
        unfinished = archive.with_name("unfinished.tar")
        options = ("--variant=essential", "--include=libstdc++6", "--dpkgopt=force-unsafe-io")
        copy_python = f'--customize-hook=cp -a {shlex.quote(sys.base_prefix)}/. "$1/opt/python"'
        run("mmdebstrap", *options, copy_python, "bookworm", unfinished)
        unfinished.rename(archive)
    return archive


def download_packages() -> Path:
    """Return a folder with the image's pinned packages, because the build has no network."""
    folder, files = (
        TOOLS_FOLDER / "packages",
        [f"-rrequirements/{name}.txt" for name in ("build", "runtime", "console")],
    )
    options = ("--quiet", "--require-hashes", "--no-deps", "--no-build-isolation", f"--dest={folder}")
    run(*PIP, "--python", sys.executable, "download", *options, *files)
    return folder


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    """A sandbox in which Podman serves the Docker API, and has the image of the Compose file."""
    require_debian_programs("podman", "runc", "catatonit", "iptables", "mmdebstrap", "curl")
    require_conda_file(CONDA_PROGRAMS / "docker-compose")
    if sys.base_prefix == "/usr":
        pytest.skip("the base image needs a copy of a Python outside /usr: name one with PYTHON=")
    (tmp_path / "containers.conf").write_text(CONTAINERS_CONF)
    (tmp_path / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{tmp_path}/images"\nrunroot = "/run/containers"\n'
    )
    with open_sandbox(tmp_path) as sandbox:
        sandbox.environment = {
            "CONTAINERS_CONF": str(tmp_path / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(tmp_path / "storage.conf"),
            "BUILDAH_ISOLATION": "chroot",
            "DOCKER_HOST": "unix:///run/podman.sock",
            "DOCKER_CONFIG": str(tmp_path),
            **{"GRPC_PORT": "", "HTTP_PORT": "", "CONSOLE_PORT": ""},
        }
        variables = (
            "PIP_NO_INDEX=1",
            "PIP_FIND_LINKS=/packages",
            "XDG_CACHE_HOME=/cache",
            "PATH=/opt/python/bin:/usr/bin:/usr/sbin",
        )
        sandbox.run("podman", "import", *(f"--change=ENV {text}" for text in variables), download_base(), BASE)
        sandbox.run(
            *("podman", "build", "--file=deploy/compose/Containerfile", f"--build-arg=BASE={BASE}", f"--tag={IMAGE}"),
            *("--ignorefile=deploy/compose/Containerfile.dockerignore", "--layers=false"),
            f"--volume={download_packages()}:/packages:ro",
            f"--volume={find_cache_root()}:/cache/posting-engine:O",  # This saves compiling the kernels.
            ".",
        )
        sandbox.start("podman", "system", "service", "--time=0", sandbox.environment["DOCKER_HOST"], log_name="podman")
        wait_until(lambda: sandbox.succeeds("test", "-S", "/run/podman.sock"), "Podman listens")
        yield sandbox
        sandbox.run(*compose("down", "--volumes", "--timeout=0"))


def compose(*arguments: str) -> tuple[str | Path, ...]:
    return CONDA_PROGRAMS / "docker-compose", "--file=deploy/compose/compose.yaml", *arguments


def start_services(sandbox: Sandbox) -> None:
    """Run `compose up`, and wait until the gateway reaches the cluster."""
    up = sandbox.start(*compose("up", "--detach", "--no-build"), log_name="compose", is_server=False)
    # Podman schedules health checks only through systemd.
    wait_until(
        lambda: up.poll() is not None or sandbox.succeeds("podman", "healthcheck", "run", CLUSTER_CONTAINER),
        "the cluster is healthy",
    )
    wait_until(lambda: up.poll() is not None, "Compose has started all services")
    assert up.returncode == 0, "see compose.log"
    wait_until(lambda: sandbox.succeeds("curl", "-sf", "localhost:8080/v1/ledgers"), "the gateway responds")


def test_readme_payment_survives_a_kill_of_all_containers(sandbox: Sandbox) -> None:
    examples = [example for example in read_examples(ROOT / "README.md") if example.code.startswith("curl")]
    *_, payment, balance = examples
    started_s = time.monotonic()
    start_services(sandbox)
    for example in examples:
        output = sandbox.run("sh", "-c", example.code)
        assert output_matches(example.output, output), output
    print(f"From `compose up` to the README's payment: {time.monotonic() - started_s:.1f} s")
    wait_until(lambda: sandbox.succeeds("curl", "-sf", "localhost:7080"), "the console responds")

    sandbox.run(*compose("kill"))
    assert not sandbox.succeeds("curl", "-sf", "localhost:8080/v1/ledgers")
    start_services(sandbox)
    retry = json.loads(sandbox.run("sh", "-c", payment.code))
    assert (retry["outcome"], retry["replayed"]) == ("POSTED", True)
    assert output_matches(balance.output, sandbox.run("sh", "-c", balance.code))
    assert "37.50" in sandbox.run(*compose("exec", "-T", "cluster", "posting-engine", "balance", "name:bob"))
