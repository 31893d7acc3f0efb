"""Forked processes get titles everywhere except on macOS."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys
sys.platform = sys.argv[1]
from engine.host.process_title import add_role_to_title, set_process_title
set_process_title("router")
add_role_to_title("log")
print(sys.modules["setproctitle"].getproctitle() if "setproctitle" in sys.modules else "not loaded")
"""


@pytest.mark.parametrize(("platform", "expected"), [("linux", "router (log)"), ("darwin", "not loaded")])
def test_setproctitle_is_not_even_loaded_on_macos(platform, expected):
    assert subprocess.check_output([sys.executable, "-c", SCRIPT, platform], text=True, timeout=60).strip() == expected
