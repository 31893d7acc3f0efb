"""Runs the marketplace of the manual from generated stubs, and kills a leader while the program waits."""

import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.clients.builds import GO_CLIENT, build_go
from tests.support.manual.examples import PRINTED_ADDRESS, read_examples
from tests.support.paths import ROOT
from tests.support.processes.cluster import Cluster

PROGRAM_LINES_MAX = 80
PROGRAM_S_MAX = 120
PROMPT = "Kill a leader"


@pytest.mark.long
@pytest.mark.parametrize("language", ["python", "go"])
def test_a_marketplace_runs_on_generated_stubs_and_resumes_after_a_leader_is_killed(
    tmp_path: Path, language: str
) -> None:
    (example,) = read_examples(ROOT / "docs/grpc.md")
    source = example.code if language == "python" else (GO_CLIENT / "examples/marketplace/main.go").read_text()
    assert len(source.splitlines()) <= PROGRAM_LINES_MAX
    cluster = Cluster(tmp_path)
    if language == "python":
        command = [sys.executable, "-u", "-c", source.replace(PRINTED_ADDRESS, cluster.router)]
    else:
        command = [str(build_go() / "marketplace"), cluster.router]
    try:
        cluster.start(*cluster.replicas, "router")
        cluster.until_serving("router")
        cluster.leader()
        command = ["timeout", str(PROGRAM_S_MAX), *command]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            before = list(takewhile(lambda line: not line.startswith(PROMPT), program.stdout))
            cluster.kill(cluster.leader())
            after = program.communicate("\n")[0].splitlines(keepends=True)
    finally:
        cluster.close()
    expected = [line for line in example.output.splitlines(keepends=True) if not line.startswith(PROMPT)]
    assert (before + after, program.returncode) == (expected, 0)
