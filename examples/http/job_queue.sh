#!/usr/bin/env bash
# Send a job to a queue, lease it and ack it, with curl and jq. Start `restante cluster`, then run:
#
#     examples/http/job_queue.sh http://127.0.0.1:8080
set -euo pipefail
api="${1:-http://127.0.0.1:8080}/v1"
json='Content-Type: application/json'
call() { curl --silent --show-error --fail-with-body --retry 10 "$@"; }

call -X PUT -H "$json" -d '{"max_attempts": 3}' "$api/queues/curl.jobs" >/dev/null

# The request body is the payload. The idempotency key makes a retry safe, so each job needs a new one.
key="job-$(date +%s)-$RANDOM"
for _ in first retry; do
    call -H "$json" -H "Idempotency-Key: $key" -d '{"resize": "cat.png"}' "$api/queues/curl.jobs/messages"
done

job=$(call -X POST "$api/queues/curl.jobs/receive?wait=10" | jq '.messages[0]')
echo "resizing $(jq -r .payload_json.resize <<<"$job")"
call -X POST "$api/leases/$(jq -r .lease <<<"$job")/ack"
echo "$(call "$api/queues/curl.jobs" | jq .stats.ready) jobs left"
