#!/bin/sh
# Restarts the replicas one at a time, without taking away any group's majority.
#
#   rollout.sh                 restarts the replicas whose pod template changed, for example after a new image
#   rollout.sh --all           restarts every replica, for example after a change to cluster.yml
#   rollout.sh --reversible    first pins the running release's formats, so that the old image can be rolled out again
#   rollout.sh --finalize      ends a reversible upgrade, and restarts nothing
#
# The last two run `posting-engine upgrade` in a router's pod, with the router's certificate.
#
# Pods are evicted and never deleted, so the API server checks the group's PodDisruptionBudget for each pod. It refuses
# the eviction while another replica of the group is down or behind. The script stops at the first pod that cannot be
# evicted, or does not catch up, within TIMEOUT_S seconds. It is safe to interrupt and to run again.
#
# A restarted pod has a new address, which the routers find only after the cluster's DNS cache has dropped the old one.
# The script therefore pauses for DNS_CACHE_S seconds after each pod, or the routers could lose a majority of a group.
set -eu

NAMESPACE=${NAMESPACE:-posting-engine}
TIMEOUT_S=${TIMEOUT_S:-1800}
POLL_INTERVAL_S=${POLL_INTERVAL_S:-2}
DNS_CACHE_S=${DNS_CACHE_S:-30}
CERTIFICATES=/etc/posting-engine-certificates
READY='{.status.conditions[?(@.type=="Ready")].status}'

# The routers must have the new image first, because the old one may not know the options. The newest pod is
# chosen, because old pods may still be stopping.
upgrade() {
  kubectl --namespace "$NAMESPACE" rollout status deployment/routers --timeout "${TIMEOUT_S}s"
  pod=$(kubectl --namespace "$NAMESPACE" get pods --selector app=posting-engine-router \
    --sort-by .metadata.creationTimestamp --output 'jsonpath={.items[-1:].metadata.name}')
  secret=$(kubectl --namespace "$NAMESPACE" get secret routers --ignore-not-found --output name)
  if [ -n "$secret" ]; then # A cluster without TLS has no such Secret.
    set -- "$@" --ca "$CERTIFICATES/ca.pem" --cert "$CERTIFICATES/router-0.pem" --key "$CERTIFICATES/router-0.key"
  fi
  kubectl --namespace "$NAMESPACE" exec "$pod" -- posting-engine upgrade --server 127.0.0.1:7000 "$@"
}

case "$*" in
  "") restart_all=false ;;
  --all) restart_all=true ;;
  --reversible) upgrade --reversible --no-restart; restart_all=false ;;
  --finalize) upgrade --finalize; exit ;;
  *) echo "usage: $0 [--all | --reversible | --finalize]" >&2; exit 2 ;;
esac

get() {
  kubectl --namespace "$NAMESPACE" get "$@"
}

# Usage: retry FAILURE_MESSAGE COMMAND...
retry() {
  failure=$1
  shift
  deadline=$(($(date +%s) + TIMEOUT_S))
  until "$@"; do
    if [ "$(date +%s)" -ge "$deadline" ]; then
      echo "$failure. No further replica was restarted. Check \`posting-engine describe\`, then run this again." >&2
      exit 1
    fi
    sleep "$POLL_INTERVAL_S"
  done
}

# Until the controller has seen the latest template, the StatefulSet reports the previous revision.
has_current_status() {
  generations=$(get statefulset "$1" --output 'jsonpath={.metadata.generation} {.status.observedGeneration}') &&
    [ "${generations% *}" = "${generations#* }" ]
}

evict() {
  printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
    kubectl create --raw "/api/v1/namespaces/$NAMESPACE/pods/$1/eviction" --filename - >/dev/null
}

# Usage: is_replaced POD OLD_UID
is_replaced() {
  state=$(get pod "$1" --ignore-not-found --output "jsonpath={.metadata.uid} $READY") &&
    [ "${state% *}" != "$2" ] && [ "${state#* }" = True ]
}

statefulsets=$(get statefulsets --output \
  'jsonpath={.items[?(@.spec.template.metadata.labels.app=="posting-engine-node")].metadata.name}')
if [ -z "$statefulsets" ]; then
  echo "The namespace $NAMESPACE has no replicas. Check the kubectl context, or set NAMESPACE." >&2
  exit 1
fi

for statefulset in $statefulsets; do
  retry "Kubernetes has not processed the change to $statefulset" has_current_status "$statefulset"
  selector=app=posting-engine-node,group=$(get statefulset "$statefulset" --output 'jsonpath={.spec.selector.matchLabels.group}')
  if ! $restart_all; then
    selector=$selector,controller-revision-hash!=$(get statefulset "$statefulset" --output 'jsonpath={.status.updateRevision}')
  fi
  pods=$(get pods --selector "$selector" --output "jsonpath={range .items[*]}$READY/{.metadata.name}{'\n'}{end}")
  # Pods that are not ready sort first, because the change may be what repairs them.
  for status_and_pod in $(echo "$pods" | LC_ALL=C sort); do
    pod=${status_and_pod#*/}
    uid=$(get pod "$pod" --output 'jsonpath={.metadata.uid}')
    echo "Restarting $pod"
    retry "$pod could not be evicted, probably because another replica of its group is unavailable" evict "$pod"
    retry "$pod has not caught up after its restart" is_replaced "$pod" "$uid"
    sleep "$DNS_CACHE_S"
  done
done
echo "All replicas are up to date."
