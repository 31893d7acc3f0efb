# HTTP gateways, which are stateless. Callers connect to the service `posting-engine-http` on port 8080. Delete this file
# if no caller uses HTTP.
#
# The gateways serve HTTPS, and refuse every request until you have set `token_issuer` in cluster.yaml and added your
# identity provider's keys (see certificates.sh).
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
          image: posting-engine:0.5.0
          args:
            - gateway
            - --server=posting-engine:7443
            - --listen=0.0.0.0:8080
            - --ca=/etc/posting-engine-certificates/ca.pem
            - --tls-cert=/etc/posting-engine-certificates/console.pem
            - --tls-key=/etc/posting-engine-certificates/console.key
          ports:
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /healthz, port: 8080, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 8080, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle: # New connections keep arriving until every machine has learned that this pod is stopping.
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: "1", memory: 512Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: certificates, mountPath: /etc/posting-engine-certificates}
      volumes:
        - name: certificates
          secret: {secretName: gateways}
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
