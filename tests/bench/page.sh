#!/usr/bin/env bash
# Measures the shipped build beside RabbitMQ, and writes the guide's page of measurements, its charts and the README's rows.
#   page.sh [DIR]
# It takes about 45 minutes on 2 cores, needs root and version 1 of control groups, and needs the machine for itself.
# DIR (a new one in WARREN_BENCH_DIR) keeps each run's result. Parts that are complete there are not measured again, so a
# run that was interrupted can go on. The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
HERE=$TOP/tests/bench
export WARREN_BENCH_RABBITMQ=${WARREN_BENCH_RABBITMQ:-$HERE/rabbitmq.sh}
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$HERE/brokers.sh"

case ${1:-} in -*) usage; exit 0 ;; esac
out=${1:-$BENCH/page-$(date +%s)}
can_limit || die "The page needs root, and version 1 of control groups"
WARREN_BIN=${WARREN_BIN:-$("$TOP/deploy/optimize.sh")} || exit
export WARREN_BIN
mkdir -p "$out"
program=$(cksum <"$WARREN_BIN/warren")
[ ! -e "$out/program" ] || [ "$(<"$out/program")" = "$program" ] || die "$out has the results of another build"
echo "$program" >"$out/program"

# part NAME SCRIPT ARGUMENT...
part() {
  [ ! -e "$out/$1/complete" ] || return 0
  "$HERE/$2" --out "$out/$1" "${@:3}" || die "The part $1 has failed. To go on: $0 $out"
  touch "$out/$1/complete"
}

part quick compare.sh --seconds 3 --warmup 1 --workloads abcfgilmnstuwyMP
part slow compare.sh --seconds 3 --warmup 1 --workloads bclny --sync-ms 5
part cloud compare.sh --seconds 3 --warmup 1 --workloads bcstM --sync-ms 1 --volumes
part crossing compare.sh --rounds 1 --workloads R
for round in 1 2 3; do part "scale$round" curves.sh --curves scale --only warren --seconds 10 --warmup 4; done
part load curves.sh --curves load
part failover survival.sh --measures failover,freeze --rounds 3
part mqtt mqtt.sh --sync-ms 0 --workloads bdef
python_with plots matplotlib
"$PYTHON" -B "$HERE/page.py" "$out"
