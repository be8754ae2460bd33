#!/usr/bin/env bash
# A fleet of MQTT devices with clean sessions connects to Warren, idles, and loses a node, while AMQP clients go on.
#   fleet.sh DIR [DEVICES [AMQP_RATE]]
# Default: 50,000 devices, and 1,000 persistent messages of 1 KiB per second. Each device subscribes to a topic of its own
# and to a common one. The cluster has at least three nodes, and so many that the fleet fits into the survivors' limit for
# open files. The last node is killed; the AMQP clients use the first.
# Writes DIR/fleet.md, and what the clients print to DIR/runs. The status is 0 if a broadcast reached every device both
# times, and the AMQP clients kept their connections.
# WARREN_BENCH_IDLE_S (15): how long the devices idle before the memory is read. The rest of the environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out=${1:-} devices=${2:-50000} rate=${3:-1000} spread=0
[[ $out == [^-]* && $devices =~ ^[1-9][0-9]*$ && $rate =~ ^[1-9][0-9]*$ ]] || { usage >&2; exit 64; }
ulimit -n "$(ulimit -Hn)"
# The devices of one process, whether node or generator. A node keeps a quarter of its files for other uses.
most=$(($(ulimit -n) * 7 / 10))
generators=$(((devices + most - 1) / most))
nodes=$((generators < 2 ? 3 : generators + 1))
[ "$nodes" -le 9 ] || die "$devices devices need $nodes nodes: raise the limit for open files"

# memory_kib: the anonymous memory of all nodes. The kernel's memory for sockets is not in it.
memory_kib() { pids_of warren | sed 's|.*|/proc/&/status|' | xargs cat | awk '/^RssAnon:/ { sum += $2 } END { print sum }'; }

# changes: the number of entries in the metadata's log so far.
changes() {
  "$TOP/deploy/cluster.sh" ctl -q --formatter json metadata_store_status |
    python3 -c 'import json, sys; print(max(row["Commit Index"] for row in json.load(sys.stdin) if type(row["Commit Index"]) is int))'
}

# await_broadcasts COUNT: waits until each generator has reported so many complete broadcasts.
await_broadcasts() {
  local n
  for n in $(seq "$generators"); do
    until [ "$(grep -c 'a broadcast reached' "$out/runs/fleet-$n")" -ge "$1" ]; do
      kill -0 "${clients[n]}" 2>/dev/null || die "Generator $n has ended: $(tail -n 1 "$out/runs/fleet-$n")"
      sleep 0.2
    done
  done
}

# wave TITLE COUNT CHANGES: the row for what the generators have reported between their broadcasts COUNT - 1 and COUNT.
wave() {
  awk -v title="$1" -v count="$2" -v changes="$3" '
    function max(a, b) { return a > b ? a : b }
    { gsub(",", "") }
    FNR == 1 { broadcasts = own = 0 }
    /a broadcast reached/ && ++broadcasts == count { broadcast = max(broadcast, $(NF - 1)) }
    /devices subscribed/ && broadcasts == count - 1 { devices += $3; longest = max(longest, own += $7); failed += $10 }
    END { printf "| %s | %d | %.1f | %d | %.2f | %d |\n", title, devices, longest, failed, broadcast, changes }
  ' "$out"/runs/fleet-*
}

prepare warren
start warren
"$PERF" --uri "amqp://127.0.0.1:$WARREN_AMQP_BASE" --persistent --rate "$rate" --seconds 86400 >"$out/runs/amqp" \
  2>"$out/runs/amqp-progress" &
clients+=($!)
until grep -qs consumed "$out/runs/amqp-progress"; do
  kill -0 "${clients[0]}" 2>/dev/null || die "The AMQP clients have ended: $(tail -n 1 "$out/runs/amqp-progress")"
  sleep 0.2
done

uris=()
for n in $(seq 0 $((nodes - 1))); do uris+=(--uri "mqtt://guest:guest@127.0.0.1:$((WARREN_MQTT_BASE + n))"); done
empty_kib=$(memory_kib) before=$(changes)
say "== $devices devices in $generators processes connect to $nodes nodes"
for n in $(seq "$generators"); do
  : >"$out/runs/fleet-$n"
  "$PERF" "${uris[@]}" --fleet $(((devices + n - 1) / generators)) --seconds 86400 >"$out/runs/fleet-$n" 2>&1 &
  clients+=($!)
done
await_broadcasts 1
# The allocator returns the memory of the wave's buffers only after some seconds.
sleep "${WARREN_BENCH_IDLE_S:-15}"
idle_kib=$(memory_kib) connected=$(changes)
[ "$(cat "$out"/runs/fleet-* | grep -c 'a broadcast reached')" -eq "$generators" ] || die "Idle devices lost connections: $out/runs"

say "== node $nodes is killed"
"$TOP/deploy/cluster.sh" kill "$nodes"
await_broadcasts 2
returned=$(changes)
kill -INT "${clients[@]}" || failed=1
for pid in "${clients[@]}"; do wait "$pid" || failed=1; done
clients=()
{
  facts | paste -sd , | sed 's/,/, /g'
  echo
  echo '| | devices | subscribed after, s | failed attempts | a broadcast to all, s | metadata changes |'
  echo '|---|---|---|---|---|---|'
  wave 'all connect' 1 $((connected - before))
  wave 'a node is killed' 2 $((returned - connected))
  echo
  awk -v kib=$((idle_kib - empty_kib)) -v devices="$devices" 'BEGIN { printf "An idle device takes %.1f KiB.\n", kib / devices }'
  printf '\nThe AMQP clients meanwhile:\n\n'
  sed 's/^/    /' "$out/runs/amqp"
} >"$out/fleet.md"
stop warren
cat "$out/fleet.md"
exit "$failed"
