# The three replicas of group 0, one per zone. For another group, copy this file and replace 0 with its number.
#
# With fewer than three zones, each replica still gets its own machine, but one zone holds two of them. The group stops
# while that zone is down.
#
# The zones are only a preference, because Kubernetes would otherwise schedule no replica on a machine without the label
# topology.kubernetes.io/zone. If all machines have that label, change `ScheduleAnyway` to `DoNotSchedule`.
#
# `kubectl apply` restarts no replica. After a change, run rollout.sh.
#
# No probe uses `grpc`, because Kubernetes cannot present a certificate.
# Never use `tcpSocket` for readiness: a replica that is far behind would count as available.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: group-0
  namespace: posting-engine
spec:
  serviceName: nodes
  replicas: 3
  podManagementPolicy: Parallel # A new group starts only after all of its replicas are up.
  # A rolling update of parallel pods ignores the disruption budget: with group-0-0 down, it would delete group-0-2 and
  # leave no majority. rollout.sh uses evictions instead, which respect the budget.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: posting-engine-node, group: "0"}
  template:
    metadata:
      labels: {app: posting-engine-node, group: "0"}
    spec:
      terminationGracePeriodSeconds: 30 # `drain_ms_max` plus ten seconds
      affinity:
        podAntiAffinity: # Losing one machine must not cost a group two replicas.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: posting-engine-node, group: "0"}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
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
          image: posting-engine:0.5.0
          args: [node, --config, /etc/posting-engine/cluster.yml, --group, "0", --replica, $(POD)]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: peer, containerPort: 7101}
            - {name: grpc, containerPort: 7201}
            - {name: link, containerPort: 7301}
            - {name: metrics, containerPort: 7401}
          startupProbe: # Allows 30 minutes, because a replica replays its log before it serves.
            tcpSocket: {port: 7201}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            tcpSocket: {port: 7201}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe: # Another replica may be evicted only after this one has caught up with its leader.
            exec: {command: [sh, -c, 'exec posting-engine probe --config /etc/posting-engine/cluster.yml --group 0 --replica "$POD"']}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1 # The disruption budget must learn quickly that a replica is unavailable.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            # A replica derives the limits of its tables from this value. Without it, it would plan with the whole node.
            limits: {memory: 4Gi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
            - {name: certificates, mountPath: /etc/posting-engine-certificates}
      volumes:
        - name: cluster
          configMap: {name: cluster}
        - name: certificates
          secret: {secretName: group-0}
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
