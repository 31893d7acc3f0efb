"""Records which wheels the pinned dependencies have for Arm, so that a quick test can check them without a network.

`make requirements` runs this script. Each line of `wheels.tsv` has a pin and the tags of its wheels that an Arm machine
could install.
"""

import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent
RESOLVE_S_MAX: Final = 600
_ARM_PLATFORM: Final = re.compile(r"any|macosx_\w+_(arm64|universal2)|manylinux\w+_aarch64")
_CPYTHON: Final = re.compile(r"(py|cp)3\d*")


def list_arm_tags(wheel_url: str) -> list[str]:
    """Return a wheel's tags for CPython with the GIL on Arm, given a URL that ends with the wheel's file name."""
    pythons, abi, platforms = wheel_url.removesuffix(".whl").split("-")[-3:]
    return [
        f"{python}-{abi}-{platform}"
        for python in filter(_CPYTHON.fullmatch, pythons.split("."))
        for platform in filter(_ARM_PLATFORM.fullmatch, platforms.split("."))
        if not abi.endswith("t")
    ]


def record_wheels() -> None:
    """Look up the files of every pin with uv, and write `wheels.tsv`."""
    tags_by_pin = defaultdict[str, set[str]](set)
    for source in sorted(FOLDER.glob("*.in")):
        command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-deps", "--universal"]
        command += ["--python-version=3.14", "--format=pylock.toml", str(source.with_suffix(".txt"))]
        for package in tomllib.loads(subprocess.check_output(command, text=True, timeout=RESOLVE_S_MAX))["packages"]:
            tags = {tag for wheel in package.get("wheels", ()) for tag in list_arm_tags(wheel["url"])}
            tags_by_pin[f"{package['name']}=={package['version']}"] |= tags
    lines = ["\t".join([pin, *sorted(tags)]) + "\n" for pin, tags in tags_by_pin.items()]
    (FOLDER / "wheels.tsv").write_text("".join(sorted(lines)))


if __name__ == "__main__":
    record_wheels()
