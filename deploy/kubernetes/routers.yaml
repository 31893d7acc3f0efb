# Routers are stateless, so you can run any number of them. Clients connect to the service `posting-engine` on port 7000.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: routers
  namespace: posting-engine
spec:
  replicas: 3 # Each pod uses up to one core. Run enough that each stays below 70% after the loss of a zone.
  selector:
    matchLabels: {app: posting-engine-router}
  template:
    metadata:
      labels: {app: posting-engine-router}
    spec:
      terminationGracePeriodSeconds: 35 # `drain_ms_max` plus ten seconds, plus the preStop delay below
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: posting-engine-router}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: router
          image: posting-engine:0.5.0
          # To use several cores per pod, add `--processes N`, and request N times the CPU and memory below.
          args: [router, --config, /etc/posting-engine/cluster.yml, --number, "0"]
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: link, containerPort: 7001}
            - {name: tokens, containerPort: 7443}
            - {name: metrics, containerPort: 7400}
          readinessProbe:
            tcpSocket: {port: 7000}
            periodSeconds: 2
          lifecycle: # New connections keep arriving until every machine has learned that this pod is stopping.
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: "1", memory: 512Mi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: cluster, mountPath: /etc/posting-engine}
            - {name: certificates, mountPath: /etc/posting-engine-certificates}
      volumes:
        - name: cluster
          configMap: {name: cluster}
        - name: certificates
          secret: {secretName: routers}
---
apiVersion: v1
kind: Service
metadata:
  name: posting-engine
  namespace: posting-engine
spec:
  selector: {app: posting-engine-router}
  ports:
    - {name: grpc, port: 7000}
    - {name: link, port: 7001}
    - {name: tokens, port: 7443}
---
# Lists every router's pod in DNS, so that Prometheus can scrape each of them (monitoring/kubernetes.yml).
apiVersion: v1
kind: Service
metadata:
  name: routers
  namespace: posting-engine
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: posting-engine-router}
  ports:
    - {name: metrics, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: routers
  namespace: posting-engine
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: posting-engine-router}
