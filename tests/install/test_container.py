"""Tests that the image in deploy/Containerfile builds on a fresh Debian and that its container can post a transfer."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import httpx
import pytest

from tests.install.environments import INSTALL_S_MAX, LOOK_S, ROOT, START_S_MAX, STOP_S_MAX
from tests.support.ports import free_port

pytestmark = pytest.mark.long

TOOLS: Final = ("buildah", "mmdebstrap")
BASE: Final = "localhost/base"
DEBIAN: Final = (
    "--variant=essential",
    "--include=python3,python3-pip,libstdc++6",
    "--dpkgopt=force-unsafe-io",
    "--dpkgopt=path-exclude=/usr/share/doc/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
    "--dpkgopt=path-exclude=/usr/share/man/*",
    "bookworm",
)
ENGINE: Final = "posting-engine"
MODULES_OF_EXTRAS: Final = ("uvicorn", "confluent_kafka", "nats", "pyarrow", "fpdf", "psycopg", "opentelemetry.sdk")


class Images:
    """Images and containers in a folder of their own, without a daemon."""

    def __init__(self, folder: Path) -> None:
        self._places = ("--root", str(folder / "images"), "--runroot", str(folder / "containers"))
        self._environment = {**os.environ, "BUILDAH_ISOLATION": "chroot", "TMPDIR": str(folder)}

    def command(self, *words: str) -> list[str]:
        return ["buildah", *self._places, *words]

    def run(self, *words: str) -> str:
        """Run a command of buildah; return what it prints."""
        done = subprocess.run(
            self.command(*words),
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=INSTALL_S_MAX,
        )
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
        return done.stdout.strip()

    def start(self, output: Path, *words: str) -> subprocess.Popen[bytes]:
        with output.open("wb") as said:
            return subprocess.Popen(self.command(*words), env=self._environment, stdout=said, stderr=said)

    def make_base(self) -> None:
        """Install a small Debian into an image, with the Python for which `make image-wheels` builds."""
        container = self.run("from", "scratch")
        place = self.run("mount", container)
        command = ["mmdebstrap", "--quiet", "--format=directory", *DEBIAN, place]
        subprocess.run(command, check=True, timeout=INSTALL_S_MAX)
        if not Path(place, f"usr/bin/python3.{sys.version_info.minor}").exists():
            if sys.base_prefix == "/usr":
                pytest.skip("the base image needs a copy of a Python outside /usr: name one with PYTHON=")
            self.run("copy", container, f"{sys.base_prefix}/.", "/usr/local")
        self.run("commit", "--quiet", "--rm", container, BASE)


@pytest.fixture
def images(tmp_path: Path) -> Iterator[Images]:
    if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
        pytest.skip(f"{' and '.join(missing)} is not there: `make debian` installs it")
    if os.getuid():
        pytest.skip("only root can build an image without a daemon here")
    made = Images(tmp_path)
    yield made
    made.run("rm", "--all")
    made.run("rmi", "--all", "--force")


def test_container_image_runs_a_cluster_that_posts_a_transfer(images: Images, tmp_path: Path) -> None:
    wheels = tmp_path / "wheels"
    make_wheels = ["make", "--directory", str(ROOT), "image-wheels", f"IMAGE_WHEELS={wheels}"]
    subprocess.run(make_wheels, check=True, timeout=INSTALL_S_MAX)
    images.make_base()
    containerfile = str(ROOT / "deploy" / "Containerfile")
    images.run("build", "--file", containerfile, "--build-arg", f"BASE={BASE}", "--tag", ENGINE, str(wheels))

    container, port = images.run("from", ENGINE), str(free_port())  # a container without a network of its own
    http_port = str(free_port())
    up = (ENGINE, "up", "--groups", "1", "--replicas", "1", "--port", port, "--http", http_port)
    running = images.start(tmp_path / "up.txt", "run", container, *up)
    try:
        until_served(running, tmp_path / "up.txt")

        def ask(*words: str) -> str:
            return images.run("run", container, ENGINE, *words, "--server", f"127.0.0.1:{port}")

        for name in ("name:a", "name:b"):
            ask("accounts", "create", name, "--ledger", "EUR")
        ask("post", "name:a", "name:b", "12.50")
        assert "12.50" in ask("balance", "name:b")
        account = httpx.get(f"http://127.0.0.1:{http_port}/v1/accounts/name:b", timeout=START_S_MAX, trust_env=False)
        assert account.json()["balance"] == "12.50"
        assert images.run("run", container, "id", "-u") != "0"
        images.run("run", container, "python", "-c", f"import {', '.join(MODULES_OF_EXTRAS)}")
    finally:
        running.terminate()
        running.wait(STOP_S_MAX)
    assert "Compiling" not in (tmp_path / "up.txt").read_text()


def until_served(running: subprocess.Popen[bytes], output: Path) -> None:
    deadline_s = time.monotonic() + START_S_MAX
    while "Serving at" not in output.read_text():
        assert running.poll() is None, output.read_text()
        assert time.monotonic() < deadline_s, output.read_text()
        time.sleep(LOOK_S)
