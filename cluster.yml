# This file describes a whole cluster. `posting-engine up` starts all of its processes on this machine.
# The initial settings (cluster_id, hash_seed, ledgers, slots) are written to each group's log at its first start.
# If you change them here later, the engine reports the difference and keeps using the logged values.

# Processes reject data folders and peers that have another cluster id. This id is public, so a cluster with `security`
# refuses to begin with it. `posting-engine init` writes a file with a random id.
cluster_id: 6f1d3c0a5b7e4e0c9a2f8d4b1c6e7f90

# Choose a random number below 2^64. It seeds account placement and all id tables, so nobody can craft colliding ids.
hash_seed: 11400714819323198485

# Currencies and assets. Amounts are integers in minor units, and the scale is the number of decimal places.
ledgers:
  - {ledger: 1, code: EUR, scale: 2}
  - {ledger: 2, code: USD, scale: 2}

# The groups, numbered from 0, each store a shard of the accounts. Accounts are hashed to 4096 slots, which the groups
# share equally unless they list `slots: [[first, last], ...]`. Each replica has these keys:
#   id        its name within the group
#   peer      the address for replication within the group
#   grpc      the address of its API
#   folder    its data folder, relative to this file
#   metrics   optional: the address of its Prometheus metrics (a bare port listens on 127.0.0.1)
#   link      optional: an address on which routers reach it over the cheaper binary transport
#   callers   optional: an address on which Python clients post and read directly while it leads its group
groups:
  - group: 0
    replicas:
      - {id: a, peer: "127.0.0.1:7101", grpc: "127.0.0.1:7201", metrics: 7401, folder: data/group-0/a}
      - {id: b, peer: "127.0.0.1:7102", grpc: "127.0.0.1:7202", metrics: 7402, folder: data/group-0/b}
      - {id: c, peer: "127.0.0.1:7103", grpc: "127.0.0.1:7203", metrics: 7403, folder: data/group-0/c}
  - group: 1
    replicas:
      - {id: a, peer: "127.0.0.1:7111", grpc: "127.0.0.1:7211", metrics: 7411, folder: data/group-1/a}
      - {id: b, peer: "127.0.0.1:7112", grpc: "127.0.0.1:7212", metrics: 7412, folder: data/group-1/b}
      - {id: c, peer: "127.0.0.1:7113", grpc: "127.0.0.1:7213", metrics: 7413, folder: data/group-1/c}

# Routers serve the API for the whole cluster. They store nothing, so you can run several. The optional keys are
# `metrics`, and `link`, an address on which Python clients post over the cheaper binary transport.
routers:
  - {grpc: "127.0.0.1:7000", metrics: 7400}

# Limits of each process. All keys are optional. These are the most commonly changed keys, with their defaults.
limits:
  admission_queue_bytes_max: 67108864   # posts get RESOURCE_EXHAUSTED if more bytes wait to be logged
  queue_age_ms_max: 2000                # posts also get it if the oldest queued transfer has waited longer
  log_record_bytes_target: 131072       # transfers of many callers are packed into log records of this size
  log_records_in_flight_max: 16         # log records that a leader has proposed and not yet answered
  segment_bytes: 67108864               # size of one file of the replicated log
  store_map_bytes_max: 35184372088832   # this highest value lets the store grow with the disk
  store_resident_bytes_max: 268435456   # maximum part of the store's file that stays in process memory
  disk_free_bytes_min: 268435456        # with less free disk space, writes are refused and reads continue

# Detection of accounts that cause much of a group's load (see `posting-engine hot`). These values are the defaults.
hot_accounts:
  policy: advise             # off (do not measure), advise (recommend splits) or automatic (split hot accounts)
  window_s: 10               # length of one measurement window in seconds
  share_percent_min: 10      # a hot account takes part in at least this percentage of its group's transfers
  transfers_per_s_min: 1000  # a hot account also has at least this many transfers per second
  crossing_per_s_min: 1      # a merchant is also hot from this many cross-group transfers per second; 0 for never
  windows_min: 3             # consecutive hot windows before a split is recommended
  accounts_max: 10000        # maximum recommendations per group, and maximum automatic splits per cluster

# Two different transfers under one id never both post, even with no group in common. A transfer whose id the client
# did not generate costs one more round trip. The setting cannot be turned off after the first start.
unique_ids: true

# Without this section, ports use no TLS and do not authenticate callers, so they must all be on loopback.
# With it, each process loads its certificate from this folder, which `posting-engine certs` fills.
# security: {folder: certificates}
