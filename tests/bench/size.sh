#!/usr/bin/env bash
# What size costs the clients of six other queues, which publish, wait for the confirm and get the message 20 times a second.
#   size.sh DIR idle N       N durable queues with one message in every tenth. A node is killed, frozen, and given an empty disk
#   size.sh DIR fanout N     one message to N durable queues, three times
#   size.sh DIR backlog N    N messages of 16 bytes in one queue. Its leader is killed, and a node is given an empty disk
# NODES (3): the size of the cluster. SYNC_MS (0): how much longer each sync takes. KEEPS_DISKS=1: `idle` leaves the empty disk out.
# Prints a table, and writes it to DIR/WORKLOAD-N.md. Only the fanout is also measured on RabbitMQ.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
sync_ms=${SYNC_MS:-0}
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

if [ $# -ne 3 ] || ! [[ $2 =~ ^(idle|fanout|backlog)$ && $3 =~ ^[0-9]+$ ]]; then usage >&2; exit 64; fi
out=$1 nodes=${NODES:-3} spread=0
prepare "$([ "$2" = fanout ] || echo warren)"
facts >"$out/$2-$3.md"
for broker in "${brokers[@]}"; do
  start "$broker"
  slower=(env)
  [ "$sync_ms" = 0 ] || slower+=("SYNC_MS=$sync_ms" "LD_PRELOAD=$SLOW_DISK")
  "${slower[@]}" python3 "$TOP/tests/bench/size.py" "$broker" "$(base_of "$broker")" "$nodes" "$2" "$3" | tee -a "$out/$2-$3.md"
  stop "$broker"
done
