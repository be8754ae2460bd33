#!/usr/bin/env bash
# Compares the throughput of two builds of Warren on this machine, in alternating runs.
#   paired.sh DIR PAIRS BEFORE AFTER [OPTION...]
# BEFORE and AFTER are directories with the program `warren`. The options are those of compare.sh, such as
# `--workloads abcde --seconds 3 --warmup 1`. For each workload, prints AFTER's rate divided by BEFORE's: the geometric
# mean over the pairs, with its standard error. The results of the single runs stay in DIR.
set -euo pipefail

BENCH=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 4 ] || ! [[ $2 =~ ^[0-9]+$ ]] || [ "$2" -lt 2 ]; then
  sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2
  exit 64
fi
out=$1 pairs=$2
declare -A builds=([before]=$3 [after]=$4)
shift 4

mkdir -p "$out"
for pair in $(seq "$pairs"); do
  order=(before after)
  [ $((pair % 2)) -eq 1 ] || order=(after before)
  for build in "${order[@]}"; do
    echo "pair $pair: $build" >&2
    log=$out/$pair-$build.log
    WARREN_BIN=${builds[$build]} "$BENCH/compare.sh" --out "$out/$pair-$build" --only warren --rounds 1 "$@" >"$log" 2>&1 ||
      { tail -n 20 "$log" >&2; exit 1; }
  done
done
python3 -B "$BENCH/paired_report.py" "$out" "$pairs"
