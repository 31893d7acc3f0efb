"""RPC code that nodes and routers share: batch parsing, responses, faults, servers, group clients and logging."""
