#!/usr/bin/env bash
# Register, send, read and ack with curl.
#
#     examples/api/chat.sh http://127.0.0.1:8080
set -euo pipefail
base="${1:-http://127.0.0.1:8080}/v1"
json='Content-Type: application/json'

call() { curl --silent --show-error --fail-with-body --retry 10 "$@"; }

call -H "$json" -d '{"name": "sh-alice"}' "$base/clients"
call -H "$json" -d '{"name": "sh-bob"}' "$base/clients"

# The idempotency key makes a retry safe: the message is stored once.
for _ in 1 2; do
    call -H "$json" -H 'Idempotency-Key: greeting-1' -d '{"from": "sh-alice", "to": "sh-bob", "payload": "hello"}' "$base/messages"
done
# Send a file as a raw payload.
call -H 'Content-Type: text/x-shellscript' --data-binary "@$0" "$base/messages?from=sh-alice&to=sh-bob"

inbox=$(call "$base/clients/sh-bob/inbox?wait=10")
echo "$inbox"
# An offset is always passed together with its registration.
registration=$(sed -E 's/.*"registration":([0-9]+).*/\1/' <<<"$inbox")
call "$base/clients/sh-bob/messages/2?registration=$registration" | cmp - "$0"
# Post the response's ack token to ack the messages.
token=$(sed -E 's/.*"ack":(\{[^}]*\}).*/\1/' <<<"$inbox")
call -H "$json" -d "$token" "$base/clients/sh-bob/inbox/acks"

# Subscribe to a topic, enable retention, and publish a delayed message.
call -H "$json" -d '{"name": "sh.news"}' "$base/topics"
call -X PUT "$base/topics/sh.news/subscribers/sh-bob"
call -X PUT -H "$json" -d '{"retain_messages": 100}' "$base/clients/sh-bob/inbox/settings"
call -H "$json" -d '{"from": "sh-alice", "to": {"topic": "sh.news"}, "payload": "soon", "delay_ms": 200}' "$base/messages"
inbox=$(call "$base/clients/sh-bob/inbox?after=2&registration=$registration&wait=10")
token=$(sed -E 's/.*"ack":(\{[^}]*\}).*/\1/' <<<"$inbox")
call -H "$json" -d "$token" "$base/clients/sh-bob/inbox/acks"
call "$base/clients/sh-bob/inbox/retained"
# To stream messages until interrupted: curl --no-buffer "$base/clients/sh-bob/inbox/events"
