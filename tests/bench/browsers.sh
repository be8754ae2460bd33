#!/usr/bin/env bash
# Browsers with STOMP over WebSocket connect at once, reconnect at once, and lose a node, while AMQP clients go on.
#   browsers.sh DIR [BROWSERS [warren|rabbitmq]]
# Default: 10,000 browsers with two topics each, and both brokers. The last of three nodes is killed. The AMQP clients use the
# first, for 100 persistent messages per second. Writes DIR/browsers.md. The status is 0 if a message reached every browser
# each time, and the AMQP clients kept their connections. The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out=${1:-} browsers=${2:-10000} nodes=3 spread=0
[[ $out == [^-]* && $browsers =~ ^[1-9][0-9]*$ && ${3:-} =~ ^(warren|rabbitmq|)$ ]] || { usage >&2; exit 64; }
ulimit -n "$(ulimit -Hn)"
prepare "${3:-}"
with_stomp
facts | paste -sd , | sed 's/,/, /g' >"$out/browsers.md"
for broker in "${brokers[@]}"; do
  start "$broker"
  "$PERF" --uri "amqp://127.0.0.1:$(base_of "$broker")" --persistent --rate 100 --seconds 86400 --stall 300 --quiet >"$out/runs/amqp" &
  clients=($!)
  first=$(($(scheme=stomp base_of "$broker") + 20))
  printf '\n## %s\n\n' "$broker" >>"$out/browsers.md"
  python3 "$TOP/tests/bench/browsers.py" "$browsers" "kill -KILL $(pids_of "$broker" | tail -n 1)" \
    "$first" $((first + 1)) $((first + 2)) | tee -a "$out/browsers.md" || failed=1
  { kill -INT "${clients[0]}" && wait "${clients[0]}"; } || failed=1
  clients=()
  { printf '\nThe AMQP clients meanwhile:\n\n' && sed 's/^/    /' "$out/runs/amqp"; } | tee -a "$out/browsers.md"
  stop "$broker"
done
exit "$failed"
