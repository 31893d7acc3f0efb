# An archive that stays seconds behind the cluster, on a volume of its own. When that is full, the pod ends with 68, and
# is started again: it goes on once there is room. Copy the archive to object storage from time to time.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backup
  namespace: posting-engine
spec:
  replicas: 1
  strategy: {type: Recreate} # an archive has one writer
  selector:
    matchLabels: {app: posting-engine-backup}
  template:
    metadata:
      labels: {app: posting-engine-backup}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: posting-engine:0.1.0
          args: [backup, /var/lib/posting-engine/archive, --follow, --folder, /etc/posting-engine]
          resources:
            requests: {cpu: 250m, memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: archive, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
      volumes:
        - name: archive
          persistentVolumeClaim: {claimName: archive}
        - name: cluster
          configMap: {name: cluster}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: archive
  namespace: posting-engine
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
