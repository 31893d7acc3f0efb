"""Runs the fork server as `python -m cli.cluster.fork_server PARENT_PID`. Standard input is the control socket."""

import sys

from cli.cluster.server_imports import import_without_collections

with import_without_collections():
    from cli.cluster.fork_server.server import serve
    from cli.main import main

if __name__ == "__main__":
    if serve(parent=int(sys.argv[1])):
        main()
