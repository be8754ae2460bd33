#!/usr/bin/env bash
# The distribution of the log's sync times on the first node, while a queue is consumed, filled, and deleted.
#   syncs.sh DIR [NODES]
# Default: 1 node, because several would share the disk. Writes DIR/syncs.md. Needs the right to trace processes.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out=${1:-} nodes=${2:-1} spread=0 broker=warren
[[ $out == [^-]* && $nodes =~ ^[1-9]$ ]] || { usage >&2; exit 64; }

# row NAME TITLE OPTION...: one run of the load generator, while the syncs of the thread $writer are traced.
row() {
  local name=$1 title=$2 tracer
  shift 2
  strace -qq -T -e trace=fsync,fdatasync -o "$out/runs/$name.trace" -p "$writer" &
  tracer=$!
  perf "$out/runs/$name" --queue-prefix "$name" --size 1024 --confirm 1000 --persistent --seconds 10 --warmup 2 --delete "$@" >&2
  kill "$tracer"
  wait "$tracer" || true
  grep -oP '<\K[0-9.]+(?=>$)' "$out/runs/$name.trace" | sort -n | awk -v title="$title" '
    { ms[NR] = 1000 * $1; slow += ms[NR] > 20 }
    END {
      printf "| %s | %d | %.1f | %.1f | %.1f | %.1f | %.2f %% |\n", title, NR, ms[int(NR * 0.5) + 1], ms[int(NR * 0.99) + 1],
        ms[int(NR * 0.999) + 1], ms[NR], 100 * slow / NR
    }'
}

# shellcheck disable=SC2046 # a list of words
install $(missing strace strace)
prepare warren
start warren
mapfile -t pids < <(pids_of warren)
writer=$(grep -lx log-writer "/proc/${pids[0]}"/task/*/comm | cut -d / -f 5)
{
  echo '| 1 KiB | syncs | p50, ms | p99 | p99.9 | longest | above 20 ms |'
  echo '|---|---|---|---|---|---|---|'
  row consumed 'full speed, a consumer keeps up' --prefetch 500 --ack-every 100
  row filled 'full speed, no consumer: everything is flushed' --consumers 0
  row deleted '500 messages/s after that queue was deleted' --rate 500
} >"$out/syncs.md"
stop warren
cat "$out/syncs.md"
exit "$failed"
