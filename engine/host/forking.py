"""Decides whether a forked child may keep running Python code, instead of starting a new program at once."""

import sys

IS_FORK_SAFE = sys.platform != "darwin"
"""False on macOS, where NumPy and gRPC load system frameworks that can crash or deadlock in the child of a `fork`."""
