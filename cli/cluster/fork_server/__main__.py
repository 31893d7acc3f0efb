"""Runs the fork server as `python -m cli.cluster.fork_server PARENT_PID`. Standard input is the control socket.

With a request in JSON as a second argument, this module runs that request as a child of the fork server.
"""

import sys

from cli.cluster.server_imports import import_without_collections

with import_without_collections():
    import msgspec

    from cli.cluster.fork_server.client import ForkRequest
    from cli.cluster.fork_server.server import adopt_request, serve
    from cli.main import main

if __name__ == "__main__":
    parent, *requests = sys.argv[1:]
    if requests:
        adopt_request(msgspec.json.decode(requests[0], type=ForkRequest), int(parent))
    if requests or serve(int(parent)):
        main()
