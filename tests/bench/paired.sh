#!/usr/bin/env bash
# Compares the throughput of two builds of Warren on this machine.
#   paired.sh DIR PAIRS BEFORE AFTER [WORKLOADS [SECONDS]]
# BEFORE and AFTER are directories with the program `warren`. WORKLOADS (abcde) are letters as for compare.sh.
# A cluster of each build is up all the time, and runs of SECONDS (1) alternate between them: the two runs of a pair are
# close in time, so a shared machine's changing speed affects both alike. AFTER generates the load for both.
# PAIRS should be a multiple of 4, so that both builds get each placement on threads equally often.
# With sync_ms=MS in the environment, every sync takes that much longer, and with read_ms=MS every read.
# With tls=1, clients and nodes use TLS.
# With token=1, AFTER's clients log in with an OAuth 2 token of 100 scopes, in place of a password.
# For each workload, prints AFTER's rate and p99 divided by BEFORE's: the geometric mean over the pairs, with its standard error.
# A row is marked if it is slower by more than a tenth and by more than twice that error.
# The results of the single runs stay in DIR.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"
# shellcheck source-path=SCRIPTDIR source=workloads.sh
. "$TOP/tests/bench/workloads.sh"

if [ $# -lt 4 ] || ! [[ $2 =~ ^[0-9]+$ && ${5:-a} =~ ^[a-zDGLMP]+$ ]] || [ "$2" -lt 2 ]; then
  usage >&2
  exit 64
fi
results=$1 pairs=$2 letters=${5:-abcde} seconds=${6:-1}
broker=warren warmup=0 spread=0 nodes=3 waiting=200000
declare -A programs=([before]=$3 [after]=$4) port_offsets=([before]=0 [after]=200)
amqp_base=$WARREN_AMQP_BASE cluster_base=$WARREN_CLUSTER_BASE

declare -A logins=([before]=guest:guest [after]=guest:guest)
if [ -n "${token:-}" ]; then
  encode() { basenc --base64url -w 0 | tr -d =; }
  key=$(openssl rand -hex 32)
  scopes="$(seq -s ' ' -f 'b.write:%%2F/other%g*/*' 97) b.configure:*/* b.read:*/*/* b.write:*/*/*"
  signed=$(printf '{"alg":"HS256","kid":"k"}' | encode)
  signed+=.$(printf '{"aud":"b","exp":%d,"scope":"%s"}' $((EPOCHSECONDS + 86400)) "$scopes" | encode)
  logins[after]=token:$signed.$(printf %s "$signed" | openssl dgst -sha256 -hmac "$key" -binary | encode)
  WARREN_OAUTH2_INLINE_KEYS=$(printf '{"k":{"kty":"oct","k":"%s"}}' "$(printf %s "$key" | encode)")
  export WARREN_OAUTH2_INLINE_KEYS WARREN_OAUTH2_RESOURCE_SERVER_ID=b WARREN_AUTH_BACKENDS=internal,oauth2
fi

# select_build BUILD: makes the functions of brokers.sh act on that build's cluster.
select_build() {
  out=$results/$1 login=${logins[$1]}
  export WARREN_BIN=${programs[$1]} WARREN_CLUSTER_DIR=$BENCH/$1
  export WARREN_AMQP_BASE=$((amqp_base + port_offsets[$1])) WARREN_CLUSTER_BASE=$((cluster_base + port_offsets[$1]))
}

# A node assigns connections and queues to its threads round-robin, and it matters whether a queue shares its publisher's
# thread. Without an extra connection now and then, a build could get the same placement in all its runs.
shift_threads() { : <>"/dev/tcp/127.0.0.1/$WARREN_AMQP_BASE"; }

# shellcheck disable=SC2317 # the trap calls it
stop_both() { for build in before after; do (select_build $build && stop warren) || true; done; }

for build in before after; do
  select_build $build
  prepare warren
done
trap stop_both EXIT
for build in before after; do
  select_build $build
  start warren
done

for workloads in $(fold -w 1 <<<"$letters"); do
  say "== workload $workloads"
  for round in $(seq "$pairs"); do
    order=(before after)
    [ $((round % 2)) -eq 1 ] || order=(after before)
    for build in "${order[@]}"; do
      select_build "$build"
      [ $((round % 2)) -eq 1 ] || shift_threads
      measure 2>>"$out/runs/log"
      [ "$failed" -eq 0 ] || die "A run has failed: $out/runs/log"
    done
  done
done
python3 -B "$TOP/tests/bench/paired_report.py" "$results"
