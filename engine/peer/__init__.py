"""The internal gRPC API between routers and nodes. The code in `v1` is generated from `proto/engine/peer`."""
