#!/usr/bin/env bash
# What three nodes together do for one message: wake-ups of threads, system calls, writes to sockets, and syncs.
#   counts.sh DIR [WORKLOADS [SECONDS]]
# WORKLOADS (Lclu) are letters as for compare.sh, each for a single run of SECONDS (5). Writes DIR/counts.md.
# The counts include the run's declarations and the nodes' own upkeep. Needs the right to use the kernel's tracepoints.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"
# shellcheck source-path=SCRIPTDIR source=workloads.sh
. "$TOP/tests/bench/workloads.sh"

out=${1:-} letters=${2:-Lclu} seconds=${3:-5} warmup=0 nodes=3 spread=0 round=1 broker=warren
[[ $out == [^-]* && $letters =~ ^[a-ej-yDL]+$ && $seconds =~ ^[1-9][0-9]*$ ]] || { usage >&2; exit 64; }

# A thread that goes to sleep has to be woken again.
EVENTS=(-e sched:sched_switch --filter 'prev_state & 3' -e raw_syscalls:sys_enter -e syscalls:sys_enter_writev
  -e syscalls:sys_enter_fdatasync)

# Replaces the function of workloads.sh, so that the kernel counts during a run.
run() {
  local name=$1 file=$out/runs/$1 counter
  shift
  command perf stat -x , -o "$file.csv" "${EVENTS[@]}" -p "$(pids_of warren | paste -s -d ,)" &
  counter=$!
  perf "$file" "${ACKS[@]}" "$@"
  kill -INT "$counter"
  wait "$counter" || true
  [ "$name" = fill ] || python3 - "$workloads" "$file" >>"$out/counts.md" <<'PYTHON'
import json, sys
letter, file = sys.argv[1:]
run = json.load(open(f"{file}.json"))
messages = run["consumed"]["count"] or run["published"]["count"]
counts = [int(line.split(",")[0]) for line in open(f"{file}.csv") if line[:1].isdigit()]
print("|", letter, "|", " | ".join(f"{count / messages:.3g}" for count in counts), "|")
PYTHON
}

# shellcheck disable=SC2046 # a list of words
install $(type -P perf >/dev/null || echo linux-perf)
prepare warren
start warren
printf '%s\n' '| workload | wake-ups | system calls | writes to sockets | syncs |' '|---|---|---|---|---|' >"$out/counts.md"
for workloads in $(fold -w 1 <<<"$letters"); do measure; done
stop warren
cat "$out/counts.md"
exit "$failed"
