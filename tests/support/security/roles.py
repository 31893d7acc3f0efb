"""Utilities for calling a secure cluster with given roles."""

import grpc
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

NODES_ONLY = {"AdminService/MarkTime", "AdminService/ReadJournal", "AdminService/NoteBackup"}
FOR_TOOLS = ("/grpc.health.v1.", "/grpc.reflection.")
"""Path prefixes of the health and reflection services, which any authenticated caller may use."""


def served_at(address: str, credentials: grpc.ChannelCredentials) -> set[str]:
    """Return the paths of all RPCs that a server lists through gRPC reflection."""
    with grpc.secure_channel(address, credentials) as channel:
        names = ProtoReflectionDescriptorDatabase(channel).get_services()
    services = [descriptor_pool.Default().FindServiceByName(name) for name in names]
    return {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
