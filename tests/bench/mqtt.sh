#!/usr/bin/env bash
# Warren, RabbitMQ and Debian's mosquitto under the same MQTT 5 load on this machine, one after the other.
#   mqtt.sh --out DIR [--rounds N] [--seconds S] [--warmup S] [--only warren|rabbitmq|mosquitto] [--workloads LETTERS]
#           [--nodes N] [--spread] [--sync-ms 'MS ...'] [--many N] [--size BYTES] [--prefetch N] [--ahead N]
# Workloads: a  many to one, QoS 0     c  one to many, QoS 0     e  as b, with persistent sessions
#            b  many to one, QoS 1     d  one to many, QoS 1     f  as d, with persistent sessions
# The figure is the messages that subscribers receive per second. Publishers stay at most --ahead deliveries ahead of
# their subscribers, all together; with 0 they send as fast as the broker reads, which shows how it sheds load.
# Default: 1 round of 3 s each after 1 s of warmup, workloads a to d, many is 100, 64 bytes, a prefetch of 100, 10,000 ahead;
# once on the disk as it is, and once with syncs that take 5 ms longer. Warren and RabbitMQ have 3 nodes, and all
# connections go to the first unless --spread is given. mosquitto has one node, and keeps nothing on the disk.
# Writes DIR/mqtt.md and each run's result to DIR/runs. The status is 0 if every run succeeded.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out='' rounds=1 seconds=3 warmup=1 only='' workloads=abcd spread=0 nodes=3 disks='0 5'
many=100 size=64 prefetch=100 ahead=10000
while [ $# -gt 0 ]; do
  case $1 in
    --out) out=${2:?} ;;
    --rounds) rounds=${2:?} ;;
    --seconds) seconds=${2:?} ;;
    --warmup) warmup=${2:?} ;;
    --only) only=${2:?} ;;
    --workloads) workloads=${2:?} ;;
    --nodes) nodes=${2:?} ;;
    --sync-ms) disks=${2:?} ;;
    --many) many=${2:?} ;;
    --size) size=${2:?} ;;
    --prefetch) prefetch=${2:?} ;;
    --ahead) ahead=${2:?} ;;
    --spread) spread=1; shift; continue ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 64 ;;
  esac
  shift 2
done
# shellcheck disable=SC2015 # each of them must hold
[ -n "$out" ] && [[ $rounds$size$prefetch$ahead =~ ^[1-9][0-9]*$ && $many =~ ^[1-9][0-9]*$ && $workloads =~ ^[a-f]+$ ]] &&
  [[ $nodes =~ ^[1-9]$ && $disks =~ ^[0-9.[:space:]]+$ && $only =~ ^(warren|rabbitmq|mosquitto|)$ ]] || { usage >&2; exit 64; }

# workload LETTER OPTION...
workload() {
  local letter=$1
  shift
  [[ $workloads == *$letter* ]] || return 0
  # A message of one to many makes as many deliveries as a message of each publisher of many to one.
  [ "$ahead" -eq 0 ] || set -- "$@" --ahead $(((ahead + many - 1) / many))
  say "-- $letter: $*"
  scheme=mqtt perf "$out/runs/$sync_ms-$letter-$broker-$round" --seconds "$seconds" --warmup "$warmup" --size "$size" \
    --prefetch "$prefetch" --queue-prefix "perf-$letter" --delete "$@"
}

measure() {
  local nodes=$nodes
  [ "$broker" != mosquitto ] || nodes=1
  start "$broker"
  workload a --qos 0 --publishers "$many"
  workload b --qos 1 --publishers "$many"
  workload c --qos 0 --consumers "$many"
  workload d --qos 1 --consumers "$many"
  workload e --qos 1 --publishers "$many" --persistent
  workload f --qos 1 --consumers "$many" --persistent
  stop "$broker"
}

prepare "$only"
[ -n "$only" ] || brokers+=(mosquitto)
# shellcheck disable=SC2046 # a list of words
! is_in mosquitto "${brokers[@]}" || install $(missing mosquitto mosquitto)
export WARREN_MQTT_PREFETCH=$prefetch MQTT_PREFETCH=$prefetch MQTT_BASE=$RABBITMQ_MQTT_BASE
{ facts | grep -v _ms=; printf '%s\n' "seconds=$seconds" "many=$many" "size=$size" "prefetch=$prefetch" "ahead=$ahead"; } >"$out/runs/facts"
for round in $(seq "$rounds"); do
  for sync_ms in $disks; do
    for broker in "${brokers[@]}"; do
      say "== round $round, syncs $sync_ms ms longer: starting $broker"
      measure
    done
  done
done
python3 "$TOP/tests/bench/mqtt_report.py" "$out/runs" | tee "$out/mqtt.md"
exit "$failed"
