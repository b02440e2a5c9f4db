#!/usr/bin/env bash
# Coordination primitives over HTTP: conditional writes, watches and leases.
#
#     examples/coordination.sh [URL]      # http://127.0.0.1:2379
set -euo pipefail
url="${1:-http://127.0.0.1:2379}/v1"

# number FIELD: prints the numeric value of a field in the JSON document on stdin.
number() { sed -n "s/.*\"$1\":\"\{0,1\}\([0-9]*\).*/\1/p"; }

# A write with an idempotency key can be retried safely. It is applied only once.
id="$(cat /proc/sys/kernel/random/uuid)"
for _ in 1 2; do
    revision="$(curl -sSf --retry 5 -X PUT -H "Idempotency-Key: $id" -d 10 "$url/kv/config/limit" | number revision)"
    echo "stored at revision $revision"
done

# Compare-and-swap: write only if no other client has modified the key since that revision.
for _ in 1 2; do
    curl -sS -X PUT -H "If-Match: \"$revision\"" -d 20 "$url/kv/config/limit"
done

# Watch all changes since a revision. Without --max-time, the watch runs forever.
curl -sN --max-time 1 "$url/watch?prefix=config/&from=$revision" || true

# An ephemeral key, deleted after its owner dies. Only one process can create it.
lease="$(curl -sSf -X POST "$url/leases?ttl_ms=10000" | number id)"
curl -sSf -X PUT -H "If-None-Match: *" -d me "$url/kv/owner?lease=$lease"
# A real program would send a keep-alive every three seconds.
curl -sSf -X POST "$url/leases/$lease"
# A fenced write: rejected if the lease has expired.
curl -sSf -X PUT -d clean "$url/kv/result?if_lease=$lease"
curl -sSf -X DELETE "$url/leases/$lease"
