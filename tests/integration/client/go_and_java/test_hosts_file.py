"""Tests that the Java client keeps to a hosts file that distinguishes case, as that of musl does."""

import os
import select
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.clients.builds import BUILD_S_MAX, JAVAC, build_java, class_path

pytestmark = pytest.mark.long

RESOLVER = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>

/* Only the exact name is in the hosts file. DNS has another address for every other spelling. */
int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
  __typeof__(&getaddrinfo) next = dlsym(RTLD_NEXT, "getaddrinfo");
  return next(host && strcmp(host, "router.test") == 0 ? "127.0.0.1" : "127.0.0.2", port, hints, found);
}
"""
PROGRAM = """
package postingengine;

class Dial {
  public static void main(String[] arguments) throws Exception {
    var builder = io.grpc.ManagedChannelBuilder.forTarget("dns:///" + arguments[0]).usePlaintext();
    RouterResolver.buildChannel(builder, arguments[0]).getState(true);
    System.in.read();
  }
}
"""


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_the_client_dials_the_address_of_the_exact_name(tmp_path: Path) -> None:
    classes = f"{class_path(build_java())}:{tmp_path}"
    (tmp_path / "resolver.c").write_text(RESOLVER)
    (tmp_path / "Dial.java").write_text(PROGRAM)
    for command in (
        ["cc", "-shared", "-fPIC", "-o", "resolver.so", "resolver.c"],
        [*JAVAC, "-cp", classes, "-d", ".", "Dial.java"],
    ):
        subprocess.run(command, cwd=tmp_path, check=True, timeout=BUILD_S_MAX)
    with socket.create_server(("127.0.0.1", 0)) as pinned:
        port = pinned.getsockname()[1]
        command = ["java", "-cp", classes, "postingengine.Dial", f"router.test:{port}"]
        environment = os.environ | {"LD_PRELOAD": str(tmp_path / "resolver.so")}
        with (
            socket.create_server(("127.0.0.2", port)) as other,
            subprocess.Popen(command, stdin=subprocess.PIPE, env=environment) as client,
        ):
            dialed, _, _ = select.select([pinned, other], [], [], 60)
            client.kill()
    assert dialed == [pinned]
