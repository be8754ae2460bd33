#!/usr/bin/env bash
# What monitoring over HTTP costs a cluster with many queues, and how much throughput it takes from a saturated queue.
#   http.sh --out DIR [--queues N] [--rounds N] [--seconds S]
# Default: 10,000 queues, 2 rounds of 10 s. Writes DIR/http.md, and each result to DIR/runs.
# WARREN_BENCH_RABBITMQ_HTTP (HOST:PORT): the HTTP API of a running RabbitMQ node, which is then measured too, for one round.
#   Its AMQP port is WARREN_BENCH_RABBITMQ_BASE. It gets the virtual host http-bench, which is deleted afterwards.
# WARREN_BENCH_RABBITMQ_METRICS (HOST:PORT): its Prometheus endpoint, if it has one.
# For the other variables see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out='' queues=10000 rounds=2 seconds=10 nodes=3 spread=0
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

PEER=${WARREN_BENCH_RABBITMQ_HTTP:-}
export WARREN_HTTP_BASE=${WARREN_HTTP_BASE:-$((WARREN_AMQP_BASE + 70))}
export WARREN_METRICS_BASE=${WARREN_METRICS_BASE:-$((WARREN_HTTP_BASE + 20))}
REQUESTS=$TOP/tests/bench/http_requests.py
load=(--size 1024 --confirm 1000 --persistent --seconds "$seconds" --warmup 2 --delete)
pollers=''

# Creates the queues in $broker and measures each request.
requests() {
  mapfile -t pids < <(pids_of "$broker")
  say "-- $broker: $queues queues"
  python3 "$REQUESTS" fill "$http" "$queues" >"$out/runs/$broker-queues.json" || return
  say "-- $broker: requests"
  python3 "$REQUESTS" ask "$http" "$metrics" "${pids[@]}" >"$out/runs/$broker-requests.json"
}

alone() { perf "$out/runs/$broker-$1-alone" "${load[@]}" --queue-prefix "alone-$1"; }

polled() {
  python3 "$REQUESTS" poll "$http" "$metrics" &
  pollers=$!
  perf "$out/runs/$broker-$1-polled" "${load[@]}" --queue-prefix "polled-$1"
  kill "$pollers" || true
  wait "$pollers" || failed=1
  pollers=''
}

# throughput ROUNDS: measures a saturated queue with and without HTTP pollers. The order alternates, so that a drift in
# the machine's speed favours neither run.
throughput() {
  local round
  for round in $(seq "$1"); do
    say "-- $broker, round $round: a saturated queue, with and without ten pollers"
    if ((round % 2)); then alone "$round"; polled "$round"; else polled "$round"; alone "$round"; fi
  done
}

# Profiles the nodes under load. `command perf` is Linux's profiler, `perf` the function of brokers.sh.
profile() {
  local profiler
  say "-- $broker: a profile of the saturated queue"
  command perf record -q -N -e cpu-clock -F 499 --call-graph dwarf,4096 -o "$BENCH/profile" \
    -p "$(IFS=,; echo "${pids[*]}")" -- sleep "$seconds" &
  profiler=$!
  perf "$out/runs/$broker-profiled" "${load[@]}" --queue-prefix profiled
  wait "$profiler" &&
    python3 "$TOP/tests/bench/statistics_share.py" "$BENCH/profile" "$WARREN_BIN/warren" >"$out/runs/$broker-statistics.json"
}

report() { python3 "$TOP/tests/bench/http_report.py" "$out/runs" >"$out/http.md"; }

prepare warren
trap '[ -z "$pollers" ] || kill "$pollers"; interrupted 130' INT TERM
facts >"$out/runs/facts"
start warren
broker=warren http=127.0.0.1:$WARREN_HTTP_BASE metrics=127.0.0.1:$WARREN_METRICS_BASE
requests
say "-- $broker: the CPU time for ten pollers"
python3 "$REQUESTS" cost "$http" "$metrics" "${pids[@]}" >"$out/runs/$broker-cost.json"
# Profiling also warms the nodes up for the throughput measurements.
profile || say "The cost of statistics is NOT MEASURED: that needs Linux's perf, and binutils."
rm -f "$BENCH/profile"
throughput "$rounds"
stop warren
report

if [ -n "$PEER" ]; then
  broker=rabbitmq http=$PEER metrics=${WARREN_BENCH_RABBITMQ_METRICS:-none}
  if requests; then throughput 1; else failed=1; fi
  report
  curl -fsS -m 10 -u guest:guest -X DELETE "http://$PEER/api/vhosts/http-bench" ||
    say "RabbitMQ has not finished deleting the virtual host http-bench."
fi
cat "$out/http.md"
exit "$failed"
