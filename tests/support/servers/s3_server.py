"""Runs SeaweedFS as an S3-compatible server on the loopback interface."""

import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from engine.config import split_address
from tests.support.paths import ROOT
from tests.support.ports import LOOPBACK, free_port

BUCKET = "history"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test-key", "AWS_SECRET_ACCESS_KEY": "test-secret"}
START_S_MAX = 90.0


@contextmanager
def s3_server(folder: Path, address: str) -> Iterator[subprocess.Popen[bytes]]:
    """Serve a new `folder` until the block exits. The first write creates the bucket."""
    program = shutil.which(ROOT / ".build/conda/bin/weed") or shutil.which("weed")
    if program is None:
        pytest.skip("SeaweedFS is not installed: run `make s3-server`")
    folder.mkdir()
    keys = dict(zip(("accessKey", "secretKey"), CREDENTIALS.values(), strict=True))
    identity = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [
        *(program, "server", "-dir=.", f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}", "-master.telemetry=false"),
        *("-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-filer.localSocket=filer.sock"),
        *(f"-{part}.port{kind}={free_port()}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")),
        *("-s3", "-s3.config=s3.json", "-s3.localSocket=s3.sock", "-s3.port.iceberg=0"),
        *(f"-s3.port={split_address(address)[1]}", f"-s3.port.grpc={free_port()}"),
    ]
    with (
        (folder / "output.txt").open("wb") as output,
        subprocess.Popen(command, cwd=folder, stdout=output, stderr=output, env={"TMPDIR": str(folder)}) as server,
    ):
        try:
            deadline_s = time.monotonic() + START_S_MAX
            while not _is_listening(address):
                assert time.monotonic() < deadline_s and server.poll() is None, (folder / "output.txt").read_text()
                time.sleep(0.05)
            yield server
        finally:
            server.kill()


def _is_listening(address: str) -> bool:
    with suppress(ConnectionRefusedError), closing(HTTPConnection(address, timeout=START_S_MAX)) as connection:
        connection.connect()
        return True
    return False
