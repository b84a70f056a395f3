#!/usr/bin/env bash
# Register two clients, send messages, and read and ack an inbox, with curl and jq. Start `restante cluster`, then run:
#
#     examples/http/inbox.sh http://127.0.0.1:8080
set -euo pipefail
api="${1:-http://127.0.0.1:8080}/v1"
json='Content-Type: application/json'
call() { curl --silent --show-error --fail-with-body --retry 10 "$@"; }

for name in curl-alice curl-bob; do
    call -H "$json" -d "{\"name\": \"$name\"}" "$api/clients" >/dev/null
done
call -X PUT "$api/topics/curl.news/subscribers/curl-bob"

# A JSON message names its sender and destination.
call -H "$json" -d '{"from": "curl-alice", "to": "curl-bob", "payload": "hello"}' "$api/messages"
# If the URL names the destination, the request body is the payload.
call -H 'Content-Type: text/plain' -d 'it is snowing' "$api/topics/curl.news/messages?from=curl-alice"

# Reading removes nothing. Posting the response's `ack` removes the messages that it returned.
inbox=$(call "$api/clients/curl-bob/inbox?wait=10")
jq -r '.messages[] | "\(.from): \(.payload)"' <<<"$inbox"
call -H "$json" -d "$(jq .ack <<<"$inbox")" "$api/clients/curl-bob/inbox/acks"
# To follow the inbox until interrupted: curl --no-buffer "$api/clients/curl-bob/inbox/events"
