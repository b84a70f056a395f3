#!/bin/sh
# Usage: release.sh FILE
#
# Runs the comparison that the README and docs/performance.md quote: three rounds, in about 20 minutes. It appends the
# results to FILE, and prints their tables. Needs `setup.sh all`, and takes the variables of compare.sh.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=${1:?usage: release.sh FILE}
synced=restante,nats-always-tuned,nats-always-batches-tuned,redis-always-tuned
amqp=restante-amqp,rabbitmq,rabbitmq-tuned
mqtt=restante-mqtt,mosquitto
status=0

# measure WORKLOADS TARGETS [OPTIONS OF THE LOAD GENERATOR]
measure() {
  workloads=$1 targets=$2
  shift 2
  "$here/compare.sh" --rounds 1 --out "$out" --workloads "$workloads" --targets "$targets" -- "$@" >/dev/null || status=1
}

for _ in 1 2 3; do
  measure w1 $synced,nats-batches-tuned,$mqtt
  measure w2 $synced,nats-batches-tuned,$mqtt,$amqp
  measure w7 $synced,$amqp
  measure w8 $synced --messages 500000
  measure batch restante,nats-always-batches-tuned
  measure fanout $mqtt
done
"$here/table.py" "$out"
exit $status
