"""The transport that replicas and routers share: gRPC, the binary transport, TLS, streams, faults and group clients."""
