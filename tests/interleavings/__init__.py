"""A seeded search for interleavings in which a cluster of several groups responds unlike a single group.

The checker runs the real routers and replicas in virtual time, and sees only their calls and their responses. See
docs/internals/interleavings.md.
"""
