# HTTP gateways, which are stateless. Callers connect to the service `posting-engine-http` on port 8080. Delete this file
# if no caller uses HTTP.
#
# Like the other manifests, this one has no TLS: any pod that reaches the service can read and post everything. If
# cluster.yml has `security`, do the following:
#   1. Give the router `tokens: "0.0.0.0:7443"` in cluster.yml, and add that port to the routers' service.
#   2. Mount a Secret with ca.pem, gateway.pem and gateway.key at /etc/posting-engine/gateway.
#   3. Replace `args` and each `httpGet` with the `# secure:` line below it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gateways
  namespace: posting-engine
spec:
  replicas: 3
  selector:
    matchLabels: {app: posting-engine-gateway}
  template:
    metadata:
      labels: {app: posting-engine-gateway}
    spec:
      terminationGracePeriodSeconds: 35 # At least `--deadline` plus ten seconds, plus the preStop delay below
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: posting-engine-gateway}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: posting-engine:0.4.0
          # Without tokens, the gateway accepts only IP addresses and the names in `--host`.
          args: [gateway, --server, "posting-engine:7000", --listen, "0.0.0.0:8080", --plain, --host, posting-engine-http, --host, posting-engine-http.posting-engine, --host, posting-engine-http.posting-engine.svc, --host, posting-engine-http.posting-engine.svc.cluster.local]
          # secure: args: [gateway, --server, "posting-engine:7443", --listen, "0.0.0.0:8080", --ca, /etc/posting-engine/gateway/ca.pem, --tls-cert, /etc/posting-engine/gateway/gateway.pem, --tls-key, /etc/posting-engine/gateway/gateway.key]
          ports:
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /healthz, port: 8080}
            # secure: httpGet: {path: /healthz, port: 8080, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 8080}
            # secure: httpGet: {path: /readyz, port: 8080, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle: # New connections keep arriving until every machine has learned that this pod is stopping.
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: "1", memory: 512Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata:
  name: posting-engine-http
  namespace: posting-engine
spec:
  selector: {app: posting-engine-gateway}
  ports:
    - {name: http, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gateways
  namespace: posting-engine
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: posting-engine-gateway}
