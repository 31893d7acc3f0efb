"""Links: sockets beside gRPC for what is asked most, from callers, routers and recovery workers."""
