"""The gRPC server of nodes and routers."""
