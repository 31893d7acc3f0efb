# For a replica whose volume is lost for good, while the others of its group run; here group-0-1. Write its name and its
# group's number for these everywhere below, then:
#
#   kubectl -n posting-engine delete pvc data-group-0-1 --wait=false
#   kubectl -n posting-engine delete pod group-0-1     # comes back with an empty volume, and ends with 73 each time
#   kubectl -n posting-engine apply -f replace.yaml    # marks the volume as the successor of the lost one
#   kubectl -n posting-engine wait --for=condition=complete job/replace --timeout=10m
#   kubectl -n posting-engine delete job/replace pod/group-0-1    # so that it starts now: it gets all from its leader
#
# It stands in a folder of its own, as `kubectl apply -f deploy/kubernetes` must not run it.
apiVersion: batch/v1
kind: Job
metadata:
  name: replace
  namespace: posting-engine
spec:
  backoffLimit: 20 # it is refused while a start of the replica has the folder open
  template:
    metadata:
      labels: {app: posting-engine-replace}
    spec:
      restartPolicy: Never
      affinity: # the volume is attached where the replica's pod is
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
          image: posting-engine:0.1.0
          args: [replace, --config, /etc/posting-engine/cluster.yml, --group, "0", --replica, group-0-1]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/posting-engine}
            - {name: cluster, mountPath: /etc/posting-engine}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-group-0-1}
        - name: cluster
          configMap: {name: cluster}
