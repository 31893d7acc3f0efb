"""The test suite.

Compiled code checks the types of its arguments in the test process, because a wrong array would corrupt memory. Servers
that run as separate processes skip those checks, as they do in production.
"""

from engine.core.compiler import direct_calls

direct_calls.checks_types = True
