#!/usr/bin/env bash
# Replaces the outdated pods of aegis.yaml one at a time, and waits while that would stop a second node.
# Usage: roll.sh [OPTIONS OF KUBECTL]. It is safe to interrupt, to repeat, and to run during a drain.
set -euo pipefail
kubectl=(kubectl "$@")
said=

say() {
    [[ $1 == "$said" ]] || echo "$1"
    said=$1
}

# Unlike a deletion, an eviction is checked against the disruption budget. The UID protects a pod's replacement.
evict() { # POD UID
    local reply
    if reply=$("${kubectl[@]}" create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - 2>&1 <<<"{
        \"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"},
        \"deleteOptions\": {\"preconditions\": {\"uid\": \"$2\"}}}"); then
        say "evicted $1"
    elif [[ $reply =~ \((TooManyRequests|Conflict|NotFound)\) ]]; then
        say "waiting to evict $1: $reply"
    else
        echo "$reply" >&2
        exit 1
    fi
}

set_fields='{.metadata.namespace},{.metadata.generation},{.status.observedGeneration},{.status.updateRevision},'
set_fields+='{.spec.replicas},{.status.updatedReplicas},{.status.availableReplicas}'
pod_fields='{range .items[*]}{.status.conditions[?(@.type=="Ready")].status},{.metadata.name},{.metadata.uid},'
pod_fields+='{.metadata.deletionTimestamp}{"\n"}{end}'

while true; do
    state=$("${kubectl[@]}" get statefulset aegis -o "jsonpath=$set_fields")
    IFS=, read -r namespace generation observed revision replicas updated available <<<"$state"
    outdated=$("${kubectl[@]}" get pods -o "jsonpath=$pod_fields" \
        --selector "app.kubernetes.io/name=aegis,controller-revision-hash,controller-revision-hash!=$revision")
    # A pod that isn't ready comes first, because the change may be its repair. Terminating pods are left out.
    IFS=, read -r ready pod uid _ <<<"$(grep ',$' <<<"$outdated" | LC_ALL=C sort -t, -k1,1 -k2,2r)"

    if [[ $observed != "$generation" ]]; then
        say "waiting for the StatefulSet's controller"
    elif [[ -n $pod && $ready != True ]]; then
        evict "$pod" "$uid"
    elif ((available < replicas)); then
        say "waiting: ${available:-0} of $replicas pods are available"
    elif [[ -n $pod ]]; then
        evict "$pod" "$uid"
    elif [[ -z $outdated ]] && ((updated >= replicas)); then
        say "all $replicas pods are up to date"
        exit
    fi
    sleep 1
done
