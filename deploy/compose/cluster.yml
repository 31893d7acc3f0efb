# The cluster of compose.yaml. Never use this file in production, because its id and hash seed are public.
cluster_id: "1a9709c0c0de4c1a8d3e5b7f2a6c4e10"
hash_seed: 7046029254386353131
unique_ids: true
insecure: true # compose.yaml publishes the router's port only on the host's loopback address.
ledgers:
  - {ledger: 1, code: EUR, scale: 2}
  - {ledger: 2, code: USD, scale: 2}
groups:
  - group: 0
    replicas:
      - {id: a, peer: "127.0.0.1:7101", grpc: "127.0.0.1:7201", link: "127.0.0.1:7301", folder: a}
      - {id: b, peer: "127.0.0.1:7102", grpc: "127.0.0.1:7202", link: "127.0.0.1:7302", folder: b}
      - {id: c, peer: "127.0.0.1:7103", grpc: "127.0.0.1:7203", link: "127.0.0.1:7303", folder: c}
# Clients outside the container can reach only this port, so the router has no `link` and the replicas no `callers`.
routers:
  - {grpc: "0.0.0.0:7000", processes: 1} # Each process uses up to one core, and all share the port.
