"""Checks in virtual time that a cluster of real routers and replicas responds like the model of one group.

Each subpackage is a mode, which draws its own kind of scenario. The modes share the modules of this package. See
docs/internals/testing.md.
"""
