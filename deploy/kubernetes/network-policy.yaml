# Admits connections only from the engine's own pods, and from namespaces that have one of these labels:
#
#   kubectl label namespace shop posting-engine/callers=true              # reaches the routers and the gateways
#   kubectl label namespace monitoring posting-engine/monitoring=true     # reaches the metrics
#
# The policies select namespaces, because a pod's author chooses the pod's own labels. They have no effect unless the
# network plugin enforces them, but TLS and roles protect the ledger in either case.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: own-pods
  namespace: posting-engine
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values:
                  - posting-engine-node
                  - posting-engine-router
                  - posting-engine-gateway
                  - posting-engine-backup
                  - posting-engine-replace
    - from:
        - namespaceSelector:
            matchLabels: {posting-engine/monitoring: "true"}
      ports: [{port: 7400}, {port: 7401}, {port: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: callers
  namespace: posting-engine
spec:
  podSelector:
    matchExpressions:
      - {key: app, operator: In, values: [posting-engine-router, posting-engine-gateway]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {posting-engine/callers: "true"}
      ports: [{port: 7000}, {port: 7001}, {port: 7443}, {port: 8080}]
