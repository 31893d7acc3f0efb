"""Logs the imports and kernel loads of each process with this folder on its `PYTHONPATH` to `FIRST_USE_LOG`."""

import os
import sys

LOG_PATH = os.environ["FIRST_USE_LOG"]


def log_first_use(event, arguments):
    if event == "import" or (event == "open" and str(arguments[0]).endswith((".nbi", ".nbc"))):
        descriptor = os.open(LOG_PATH, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        os.write(descriptor, f"{os.getpid()} {event} {arguments[0]}\n".encode())
        os.close(descriptor)


sys.addaudithook(log_first_use)
