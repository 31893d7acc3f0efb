"""The driver for the Java client."""

from pathlib import Path

from tests.support.clients.builds import JAVAC, JVM_OPTIONS, build_java, class_path, java_command, run_tool


def build(_folder: Path) -> list[str]:
    """Return the driver's command line."""
    return java_command("Driver")


def build_released(folder: Path, checkout: Path) -> list[str]:
    """Compile the driver of an earlier release against this client, and return the driver's command line."""
    classes, source = class_path(build_java()), checkout / "tests/conformance/drivers/java/Driver.java"
    run_tool([*JAVAC, "-cp", classes, "-d", ".", str(source)], folder, {})
    return ["java", *JVM_OPTIONS, "-cp", f"{folder}:{classes}", "Driver"]
