#!/usr/bin/env bash
# What three nodes together do for one message: wake-ups of threads, system calls, envelopes and syncs.
#   counts.sh DIR [WORKLOADS [SECONDS]]
# WORKLOADS (Lclu) are letters as for compare.sh; each runs for SECONDS (5). Writes DIR/counts.md.
# Needs the right to use the kernel's tracepoints. With sync_ms=MS in the environment, every sync takes that much longer.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"
# shellcheck source-path=SCRIPTDIR source=workloads.sh
. "$TOP/tests/bench/workloads.sh"

out=${1:-} workloads=${2:-Lclu} seconds=${3:-5} warmup=0 nodes=3 spread=0 round=1 broker=warren
[[ $out == [^-]* && $workloads =~ ^[a-zA-Z]+$ ]] || { usage >&2; exit 64; }
