# The configuration that all processes share. Choose your own cluster_id and hash_seed. They can never change, and neither
# can a ledger's scale. Each replica's id is the name of its pod.
# With `security: {}`, mount a Secret with each pod's certificates at /etc/posting-engine/certificates.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cluster
  namespace: posting-engine
data:
  cluster.yml: |
    cluster_id: "6f1d3c0a5b7e4e0c9a2f8d4b1c6e7f90"
    hash_seed: 11400714819323198485
    unique_ids: true
    # If a group has a single replica, add `begun: true` after all groups are serving. That replica cannot write its
    # marker into a ConfigMap, so it would start again with no data on a new volume.
    ledgers:
      - {ledger: 1, code: EUR, scale: 2}
    groups:
      - group: 0
        replicas:
          - id: group-0-0
            peer: "group-0-0.nodes.posting-engine.svc.cluster.local:7101"
            grpc: "group-0-0.nodes.posting-engine.svc.cluster.local:7201"
            link: "group-0-0.nodes.posting-engine.svc.cluster.local:7301"
            metrics: "group-0-0.nodes.posting-engine.svc.cluster.local:7401"
            folder: /var/lib/posting-engine/group-0-0
          - id: group-0-1
            peer: "group-0-1.nodes.posting-engine.svc.cluster.local:7101"
            grpc: "group-0-1.nodes.posting-engine.svc.cluster.local:7201"
            link: "group-0-1.nodes.posting-engine.svc.cluster.local:7301"
            metrics: "group-0-1.nodes.posting-engine.svc.cluster.local:7401"
            folder: /var/lib/posting-engine/group-0-1
          - id: group-0-2
            peer: "group-0-2.nodes.posting-engine.svc.cluster.local:7101"
            grpc: "group-0-2.nodes.posting-engine.svc.cluster.local:7201"
            link: "group-0-2.nodes.posting-engine.svc.cluster.local:7301"
            metrics: "group-0-2.nodes.posting-engine.svc.cluster.local:7401"
            folder: /var/lib/posting-engine/group-0-2
    routers:
      - {grpc: "0.0.0.0:7000", link: "0.0.0.0:7001", metrics: "0.0.0.0:7400"}
---
# Gives each replica a DNS name even before it is ready, because replicas must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: nodes
  namespace: posting-engine
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: posting-engine-node}
  ports:
    - {name: peer, port: 7101}
    - {name: grpc, port: 7201}
    - {name: link, port: 7301}
    - {name: metrics, port: 7401}
