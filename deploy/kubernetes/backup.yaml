# A continuous backup that keeps an archive on its own volume, a few seconds behind the cluster.
# If the volume fills up, the pod exits with code 68 and restarts. It resumes after space has been freed.
# The pod fails until you have run `posting-engine roles grant client/backup audit`.
# Copy the archive to object storage regularly.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backup
  namespace: posting-engine
spec:
  replicas: 1
  strategy: {type: Recreate} # An archive allows only one writer at a time.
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
          image: posting-engine:0.5.0
          args:
            - backup
            - /var/lib/posting-engine/archive
            - --follow
            - --folder=/etc/posting-engine
            - --cert=/etc/posting-engine-certificates/client-backup.pem
            - --key=/etc/posting-engine-certificates/client-backup.key
          resources:
            requests: {cpu: 250m, memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: archive, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
            - {name: certificates, mountPath: /etc/posting-engine-certificates}
      volumes:
        - name: archive
          persistentVolumeClaim: {claimName: archive}
        - name: cluster
          configMap: {name: cluster}
        - name: certificates
          secret: {secretName: backup}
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
