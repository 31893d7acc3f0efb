"""Utilities for calling a secure cluster with given roles."""

import grpc
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

NODES_ONLY = {"AdminService/MarkTime", "AdminService/ReadJournal", "AdminService/NoteBackup"}
FOR_TOOLS = ("/grpc.health.v1.", "/grpc.reflection.")
"""Health and the contract itself: for whoever is let in."""


def served_at(address: str, credentials: grpc.ChannelCredentials) -> set[str]:
    """The paths of all calls that a server has, by its own word."""
    with grpc.secure_channel(address, credentials) as channel:
        names = ProtoReflectionDescriptorDatabase(channel).get_services()
    services = [descriptor_pool.Default().FindServiceByName(name) for name in names]
    return {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
