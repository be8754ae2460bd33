#!/usr/bin/env bash
# What it costs to look at a cluster with many queues over HTTP, and what that takes from its clients.
#   http.sh --out DIR [--queues N] [--rounds N] [--seconds S]
# Default: 10,000 queues, 3 rounds of 10 s. Writes DIR/http.md, and each result to DIR/runs.
# A RabbitMQ that runs already is asked the same if WARREN_BENCH_RABBITMQ_HTTP says where its HTTP API is (HOST:PORT); it gets
# a virtual host of its own, http-bench, which is deleted afterwards. The environment else: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

usage() { sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; }

out='' queues=10000 rounds=3 seconds=10 nodes=3 spread=0
while [ $# -gt 0 ]; do
  case $1 in
    --out) out=${2:?} ;;
    --queues) queues=${2:?} ;;
    --rounds) rounds=${2:?} ;;
    --seconds) seconds=${2:?} ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 64 ;;
  esac
  shift 2
done
[[ -n $out && $queues$rounds$seconds =~ ^[1-9][0-9]*$ ]] || { usage >&2; exit 64; }

VHOST="http-bench"
PEER=${WARREN_BENCH_RABBITMQ_HTTP:-}
export WARREN_HTTP_BASE=${WARREN_HTTP_BASE:-$((WARREN_AMQP_BASE + 70))}
export WARREN_METRICS_BASE=${WARREN_METRICS_BASE:-$((WARREN_HTTP_BASE + 20))}
asks() { python3 "$TOP/tests/bench/http_requests.py" "$@"; }

prepare warren
facts >"$out/runs/facts"
start warren
broker=warren
http=127.0.0.1:$WARREN_HTTP_BASE metrics=127.0.0.1:$WARREN_METRICS_BASE
say "-- $queues queues"
asks fill "$http" "$VHOST" "$queues"
asks ask "$http" "$metrics" "$VHOST" "$(pids_of warren | head -n 1)" >"$out/runs/warren-http.json"
load=(--size 1024 --confirm 1000 --persistent --seconds "$seconds" --warmup 2 --delete)
for round in $(seq "$rounds"); do
  say "-- round $round: a saturated queue, alone and while ten clients look"
  perf "$out/runs/$round-alone" "${load[@]}" --queue-prefix "alone-$round"
  asks poll "$http" "$metrics" "$VHOST" $((seconds + 2)) &
  beside=$!
  perf "$out/runs/$round-looked-at" "${load[@]}" --queue-prefix "looked-at-$round"
  wait "$beside"
done
stop warren

if [ -n "$PEER" ]; then
  say "-- the same number of queues in RabbitMQ"
  pid=$(ss -Hltnp "sport = :${PEER##*:}" | grep -oP 'pid=\K[0-9]+' | head -n 1)
  asks fill "$PEER" "$VHOST" "$queues"
  asks ask "$PEER" none "$VHOST" "$pid" >"$out/runs/rabbitmq-http.json"
  curl -fsS -u guest:guest -X DELETE "http://$PEER/api/vhosts/$VHOST"
fi

python3 - "$out" "$rounds" <<'PYTHON' | tee "$out/http.md"
import json, pathlib, sys
out, rounds = pathlib.Path(sys.argv[1]) / "runs", int(sys.argv[2])
read = lambda name: json.loads((out / (name + ".json")).read_text())
sides = {"Warren": read("warren-http")}
if (out / "rabbitmq-http.json").exists():
    sides["RabbitMQ"] = read("rabbitmq-http")
print("| request | " + " | ".join("%s: p50 / p99, CPU, more memory" % side for side in sides) + " |")
print("|---" * (1 + len(sides)) + "|")
for name in sides["Warren"]:
    cells = []
    for found in sides.values():
        row = found.get(name)
        cells.append(row and "%(p50_ms).1f / %(p99_ms).1f ms, %(cpu_ms).1f ms, %(more_memory_mib).0f MiB" % row or "not served")
    print("| %s | %s |" % (name, " | ".join(cells)))
def median(kind):
    rates = sorted(read("%d-%s" % (number, kind))["consumed"]["per_s"] for number in range(1, rounds + 1))
    return rates[len(rates) // 2]
alone, looked_at = median("alone"), median("looked-at")
print("\nA saturated queue: %.0f messages/s alone, %.0f/s while ten clients ask all of this every 5 s: %.1f %% less" % (
    alone, looked_at, 100 * (1 - looked_at / alone)))
PYTHON
exit "$failed"
