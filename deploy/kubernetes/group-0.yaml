# The three replicas of group 0, one in each zone. For another group copy this file, with its number for 0. Kubernetes
# shows no certificate: where the cluster has them, probe by `tcpSocket`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: group-0
  namespace: posting-engine
spec:
  serviceName: nodes
  replicas: 3
  podManagementPolicy: Parallel # a new group begins once all of its replicas are up
  selector:
    matchLabels: {app: posting-engine-node, group: "0"}
  template:
    metadata:
      labels: {app: posting-engine-node, group: "0"}
    spec:
      terminationGracePeriodSeconds: 30 # `drain_ms_max` and ten seconds more
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: posting-engine-node, group: "0"}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: posting-engine:0.1.0
          args: [node, --config, /etc/posting-engine/cluster.yml, --group, "0", --replica, $(POD)]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: peer, containerPort: 7101}
            - {name: grpc, containerPort: 7201}
            - {name: link, containerPort: 7301}
            - {name: metrics, containerPort: 7401}
          startupProbe: # a large store is rolled forward first
            grpc: {port: 7201}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            grpc: {port: 7201}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe: # the next replica is restarted, or evicted, once this one has all that its leader has
            grpc: {port: 7201, service: caught-up}
            periodSeconds: 2
          resources:
            requests: {cpu: "2", memory: 4Gi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
      volumes:
        - name: cluster
          configMap: {name: cluster}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: group-0
  namespace: posting-engine
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: posting-engine-node, group: "0"}
