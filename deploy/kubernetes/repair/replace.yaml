# Replaces a replica whose volume is permanently lost while the rest of its group is running. The example uses group-0-1.
# Substitute your replica's name and group number throughout this file, then run:
#
#   kubectl -n posting-engine delete pvc data-group-0-1 --wait=false
#   kubectl -n posting-engine delete pod group-0-1     # restarts with an empty volume and keeps exiting with code 73
#   kubectl -n posting-engine apply -f replace.yaml    # marks the new volume as the replacement for the lost one
#   kubectl -n posting-engine wait --for=condition=complete job/replace --timeout=10m
#   kubectl -n posting-engine delete job/replace pod/group-0-1    # restarts the replica, which copies its leader's data
#
# This file is in a separate folder, because `kubectl apply -f deploy/kubernetes` must not run it.
apiVersion: batch/v1
kind: Job
metadata:
  name: replace
  namespace: posting-engine
spec:
  backoffLimit: 20 # The job fails while the restarting replica has the data folder open.
  template:
    metadata:
      labels: {app: posting-engine-replace}
    spec:
      restartPolicy: Never
      affinity: # The volume is attached to the machine that runs the replica's pod.
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {statefulset.kubernetes.io/pod-name: group-0-1}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: replace
          image: posting-engine:0.5.0
          args: [replace, --config, /etc/posting-engine/cluster.yml, --group, "0", --replica, group-0-1]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
            - {name: certificates, mountPath: /etc/posting-engine-certificates}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-group-0-1}
        - name: cluster
          configMap: {name: cluster}
        - name: certificates
          secret: {secretName: group-0}
