# The configuration that all processes share. Each replica's id is the name of its pod.
#
# Replace cluster_id and hash_seed with the values of a file that `posting-engine init` has written, and then run
# certificates.sh. These two values can never change, and neither can a ledger's scale.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cluster
  namespace: posting-engine
data:
  cluster.yml: |
    cluster_id: "YOUR_CLUSTER_ID"
    hash_seed: YOUR_HASH_SEED
    unique_ids: true
    security:
      folder: /etc/posting-engine-certificates
      token_issuer: "https://issuer.example" # To accept tokens, write the `iss` claim of your identity provider.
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
      - {grpc: "0.0.0.0:7000", link: "0.0.0.0:7001", tokens: "0.0.0.0:7443", metrics: "0.0.0.0:7400"}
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
