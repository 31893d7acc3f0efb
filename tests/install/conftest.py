"""Fixtures for the tests of installed packages."""

import pytest

from deploy.release import Release, build_server, copy_source


@pytest.fixture(scope="session")
def server_wheel(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of the release's wheel for this platform, with the kernels from this checkout's cache."""
    release = Release(copy_source(tmp_path_factory.mktemp("source")), tmp_path_factory.mktemp("wheels"))
    build_server(release)
    (wheel,) = release.output.glob("*-cp3*.whl")
    return str(wheel)
