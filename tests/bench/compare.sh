#!/usr/bin/env bash
# Warren and RabbitMQ under the same load on this machine, one after the other in several rounds.
#   compare.sh --out DIR [--rounds N] [--seconds S] [--warmup S] [--only warren|rabbitmq] [--workloads LETTERS]
#              [--nodes N] [--waiting N] [--spread] [--sync-ms MS] [--read-ms MS] [--tls] [--volumes]
# Workloads: a  1 queue, 16 B, up to 1,000 unconfirmed messages      g  consuming those
#            b  the same with 1 KiB                                  h  a topic exchange of 10 and of 10,000 bindings
#            c  1 KiB, waiting for each confirm                         (Warren alone)
#            d  4 queues, 4 publishers, 4 consumers, 1 KiB           i  a fanout exchange to 100 queues, 1 KiB
#            e  1 KiB, publishing only                               j  1 transient queue, 16 B, no confirms
#            f  memory with --waiting messages of 1 KiB              k  500 messages/s beside a queue under full load
#            l  a backlog of 256 B, 1 worker with prefetch 1         q  16 publishers, 4 KiB, 4,000 unconfirmed each
#            m  4 workers with prefetch 1                            r  the same with 1 publisher
#            n  4 workers with prefetch 10                           s  256 KiB, 100 unconfirmed
#            o  1 worker with basic.get                              t  200 publishers that wait for each confirm
#            p  a publisher of 1 KiB beside the workers of n         u  100 queues, each with a publisher and a consumer
#            v, w, x  as a, b and l, over AMQP 1.0                 y  calls of 256 B through a request and a reply queue
#            z  200 kB to 500 queues: the rate, and what a node writes to its disk
#            D  as b, but every message passes through another queue as a dead letter
#            G  16 workers with prefetch 10 on 10,000 keys, in any order and in order for each key
#            K  a million waiting messages without keys, with 1,000 keys, and with a million: memory and rate
#            L  120 messages/s over 6 queues, each confirmed and acknowledged: the processor time for one
#            M  300 and 3,000 messages/s over 50 quorum queues: the processor time for one
#            P  1 worker with prefetch 1 beside a publisher that floods its queue, and beside four
#            R  the bytes between the nodes, for 100 consumers: of a stream, of a fanout's queues, and with MQTT
#            S  as a and b, over STOMP with receipts
#            T  the stream protocol: publishing with 10,000 unconfirmed, following, and replaying 10 million messages
# Default: 3 rounds of 10 s each after 3 s of warmup, all workloads, 3 nodes, 200,000 waiting messages; all connections
# go to the first node, or are spread over the nodes with --spread. Messages are persistent and the queues durable where
# nothing else is said; RabbitMQ is measured with quorum queues, and with classic queues, which only one node has.
# With --sync-ms every sync takes MS milliseconds longer, as on a network volume, and with --read-ms every read.
# With --tls, Warren's clients and the links between its nodes use TLS. RabbitMQ's do not.
# With --volumes, each node has a volume like a cloud's default: ext4, 3,000 requests and 125 MiB a second. It needs root.
# Writes DIR/compare.md, DIR/compare.json and each run's result to DIR/runs. The status is 0 if every run succeeded.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"
# shellcheck source-path=SCRIPTDIR source=workloads.sh
. "$TOP/tests/bench/workloads.sh"

out='' rounds=3 seconds=10 warmup=3 only='' workloads=abcdefghijklmnopqrstuvwxyzDGKLMPRST spread=0 nodes=3 waiting=200000
sync_ms=0 read_ms=0
while [ $# -gt 0 ]; do
  case $1 in
    --out) out=${2:?} ;;
    --rounds) rounds=${2:?} ;;
    --seconds) seconds=${2:?} ;;
    --warmup) warmup=${2:?} ;;
    --only) only=${2:?} ;;
    --workloads) workloads=${2:?} ;;
    --nodes) nodes=${2:?} ;;
    --waiting) waiting=${2:?} ;;
    --sync-ms) sync_ms=${2:?} ;;
    --read-ms) read_ms=${2:?} ;;
    --tls) tls=1; shift; continue ;;
    --volumes) volumes=1; shift; continue ;;
    --spread) spread=1; shift; continue ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 64 ;;
  esac
  shift 2
done
# shellcheck disable=SC2015 # each of them must hold
[ -n "$out" ] && [[ $rounds$waiting =~ ^[1-9][0-9]*$ ]] && [[ $workloads =~ ^[a-zDGKLMPRST]+$ ]] && [[ $nodes =~ ^[1-9]$ ]] &&
  [[ $sync_ms =~ ^[0-9]+(\.[0-9]+)?$ ]] && [[ $read_ms =~ ^[0-9]+(\.[0-9]+)?$ ]] &&
  [[ $only =~ ^(warren|rabbitmq|)$ ]] || { usage >&2; exit 64; }

prepare "$only"
[[ $workloads != *R* ]] || export MQTT_BASE=$RABBITMQ_MQTT_BASE MQTT_PREFETCH=100
[[ $workloads != *S* ]] || with_stomp
[[ $workloads != *[RT]* ]] || with_stream
{ facts; echo "rounds=$rounds"; echo "seconds=$seconds"; echo "warmup=$warmup"; echo "waiting=$waiting"; } >"$out/runs/facts"
for round in $(seq "$rounds"); do
  order=("${brokers[@]}")
  # Alternate which broker goes first.
  if [ "${#order[@]}" -eq 2 ] && [ $((round % 2)) -eq 0 ]; then order=("${brokers[1]}" "${brokers[0]}"); fi
  for broker in "${order[@]}"; do
    say "== round $round: starting $broker"
    start "$broker"
    measure
    # The same RabbitMQ with classic queues.
    [ "$broker" = warren ] || broker=classic measure
    stop "$broker"
  done
done

python3 "$TOP/tests/bench/report.py" "$out" >&2
exit "$failed"
