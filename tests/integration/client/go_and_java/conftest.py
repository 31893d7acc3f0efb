"""Runs the tests of this folder against the Go and the Java client, through their conformance drivers."""

import importlib
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.conformance.driver import Driver


@pytest.fixture(scope="package", params=["go", "java"])
def language(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="package")
def driver(language: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Driver]:
    folder = tmp_path_factory.mktemp(language)
    command = importlib.import_module(f"tests.conformance.drivers.{language}").build(folder)
    with closing(Driver(command, folder / "driver.log")) as driver:
        yield driver
