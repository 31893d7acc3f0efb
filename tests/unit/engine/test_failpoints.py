import os
import signal
import subprocess
import sys

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.failpoints import FAILPOINT_VARIABLE, Failpoint, arm

PASSES = """
from engine.failpoints import Failpoint, arm, reach
import os
arm()
for number in range(4):
    print(number, flush=True)
    reach(Failpoint.NODE_AFTER_DECIDE_LOGGED)
    reach(Failpoint.ROUTER_BEFORE_REPLY)
print(os.environ.get("POSTING_ENGINE_FAILPOINT"))
"""


def run(failpoint: str | None) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, **({FAILPOINT_VARIABLE: failpoint} if failpoint else {})}
    return subprocess.run(
        [sys.executable, "-c", PASSES], env=environment, capture_output=True, text=True, timeout=60, check=False
    )


def test_armed_failpoint_kills_the_process_with_sigkill() -> None:
    done = run("node-after-decide-logged")
    assert (done.returncode, done.stdout.split()) == (-signal.SIGKILL, ["0"])


def test_failpoint_with_a_count_triggers_on_the_nth_hit() -> None:
    done = run("router-before-reply:3")
    assert (done.returncode, done.stdout.split()) == (-signal.SIGKILL, ["0", "1", "2"])


def test_process_runs_normally_without_an_armed_failpoint() -> None:
    done = run(None)
    assert (done.returncode, done.stdout.split()[-1]) == (0, "None")


@pytest.mark.parametrize("asked", ["nowhere", "router-before-reply:0", "router-before-reply:x", ":1"])
def test_invalid_failpoint_is_a_config_error_that_lists_the_valid_names(asked: str) -> None:
    with pytest.raises(EngineStopped) as stopped:
        arm({FAILPOINT_VARIABLE: asked})
    assert stopped.value.code == ExitCode.CONFIG_INVALID
    assert Failpoint.ROUTER_BEFORE_REPLY in str(stopped.value)
