#!/bin/sh
# Usage: compare.sh [OPTIONS] [-- OPTIONS OF THE LOAD GENERATOR]
#
# Runs each workload on each target in turn, then prints a table of medians.
#
#   --targets A,B,...    default: restante,floor,nats-always-tuned,redis-always-tuned
#   --workloads A,B,...  default: w1,w2,w3,w4,w5,w6,w7,w8,batch
#   --rounds N           default: 3
#   --out FILE           the results are appended to it; default: a new file in $PEERS_HOME/results
#
# $RESTANTE is the server to measure; default: target/release/restante in this repository.
# `$PEERS_HOME/target/release/peers` without arguments lists the targets and the load generator's options.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
export PEERS_HOME="${PEERS_HOME:-${TMPDIR:-/tmp}/peers}" RESTANTE="${RESTANTE:-$here/../../target/release/restante}"
targets=restante,floor,nats-always-tuned,redis-always-tuned
workloads=w1,w2,w3,w4,w5,w6,w7,w8,batch
rounds=3
out=$PEERS_HOME/results/$(date +%Y%m%d-%H%M%S).jsonl
while [ $# -gt 0 ]; do
  case $1 in
    --targets) targets=$2 ;;
    --workloads) workloads=$2 ;;
    --rounds) rounds=$2 ;;
    --out) out=$2 ;;
    --) shift; break ;;
    *) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
  esac
  shift 2
done
program=$PEERS_HOME/target/release/peers
[ -x "$program" ] || { echo "error: $program does not exist: run setup.sh first" >&2; exit 2; }
mkdir -p "$(dirname "$out")"

start=$(date +%s)
status=0
for round in $(seq "$rounds"); do
  for workload in $(echo "$workloads" | tr , ' '); do
    for target in $(echo "$targets" | tr , ' '); do
      echo "$(($(date +%s) - start)) s: round $round, $workload, $target" >&2
      # Writeback from the previous measurement must not overlap this one.
      sync
      "$program" "$target" "$workload" "$@" >>"$out" || status=$?
      [ "$status" != 2 ] || exit 2
    done
  done
done
"$here/table.py" "$out"
echo "finished in $(($(date +%s) - start)) s; the results are in $out" >&2
exit "$status"
