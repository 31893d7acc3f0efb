#!/bin/sh
# Creates the certificates for cluster.yaml in FOLDER/certificates, and stores each workload's share of them in a Secret.
#
#   certificates.sh FOLDER [OPTIONS OF `posting-engine certs`]
#
#   certificates.sh keys --client shop           also creates a caller's certificate
#   certificates.sh keys --renew                 renews all certificates
#   certificates.sh keys --revoke client/shop    revokes a certificate
#
# To accept tokens, write your identity provider's keys to FOLDER/certificates/token-keys.json, and run this again.
# Running pods load a changed Secret by themselves. No Secret gets ca.key or the operator's key, so keep FOLDER safe.
set -eu

[ $# -ge 1 ] || { echo "usage: $0 FOLDER [OPTIONS OF posting-engine certs]" >&2; exit 2; }
NAMESPACE=${NAMESPACE:-posting-engine}
manifests=$(dirname "$0")
folder=$1
shift
umask 077

mkdir -p "$folder"
sed -n '/^  cluster.yml: |/,/^---/s/^    //p' "$manifests/cluster.yaml" |
  sed 's|/etc/posting-engine-certificates|certificates|' >"$folder/cluster.yml"
for service in posting-engine posting-engine-http; do
  for suffix in "" ".$NAMESPACE" ".$NAMESPACE.svc" ".$NAMESPACE.svc.cluster.local"; do
    set -- "$@" --host "$service$suffix"
  done
done
# The loopback names are for `kubectl port-forward` and for rollout.sh.
posting-engine certs --folder "$folder" --client backup --host localhost --host 127.0.0.1 "$@"
kubectl apply --filename "$manifests/00-namespace.yaml"

cd "$folder/certificates"
[ -e token-keys.json ] || echo '{"keys": []}' >token-keys.json

# Usage: store SECRET FILE...
store() {
  secret=$1
  shift
  options=
  for file in ca.pem revoked.pem "$@"; do
    [ ! -e "$file" ] || options="$options --from-file=$file"
  done
  # shellcheck disable=SC2086 # The file names have no spaces.
  manifest=$(kubectl --namespace "$NAMESPACE" create secret generic "$secret" $options --dry-run=client --output yaml)
  echo "$manifest" | kubectl --namespace "$NAMESPACE" apply --server-side --filename -
}

store routers router-0.pem router-0.key token-keys.json
store gateways console.pem console.key
store backup client-backup.pem client-backup.key
for group in $(sed -n 's/^ *- group: *\([0-9]*\).*/\1/p' ../cluster.yml); do
  store "group-$group" "node-$group"-*.pem "node-$group"-*.key
done
