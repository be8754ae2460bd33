# Sourced after brokers.sh: the workloads that compare.sh lists. `measure` runs those in $workloads against $broker.
# Expects $out, $round, $seconds, $warmup, $waiting and $nodes.
# shellcheck shell=bash disable=SC2154,SC2034 # the sourcing script sets these variables, and reads $failed

# Time for a broker to settle after the last confirm, before its memory or its writes are measured.
SETTLE_S=5

# The size of the workers' backlog.
JOBS=60000

# The length of the stream that is replayed.
REPLAYED=10000000

# The number of messages and of queues in the large fanout.
DOCUMENTS=5 DEVICES=500

# How much is published to many consumers, to count what crosses between the nodes.
CROSSING_BYTES=5000000

# The consumers' default prefetch limit, and how many deliveries they acknowledge at once.
ACKS=(--prefetch 500 --ack-every 100)

# run NAME OPTION...: one run of this round; its result goes to runs/ROUND-BROKER-NAME.json.
run() {
  local name=$1
  shift
  say "-- round $round, $broker: $name"
  perf "$out/runs/$round-$broker-$name" "${ACKS[@]}" "$@"
}

# timed NAME OPTION...: a run of fixed duration, on its own queues.
timed() {
  local name=$1
  shift
  run "$name" --seconds "$seconds" --warmup "$warmup" --queue-prefix "bench-$round-$name" --delete "$@"
}

# memory NAME: the resident memory of each node, in KiB.
memory() {
  local pid list=''
  for pid in $(pids_of "$broker"); do
    list+=${list:+, }$(awk '/^VmRSS:/ { print $2 }' "/proc/$pid/status")
  done
  echo "{\"rss_kib\": [$list]}" >"$out/runs/$round-$broker-$1.json"
}

wants() { [[ $workloads == *"$1"* ]]; }

# Measures a lightly loaded queue twice: alone, and beside another queue under full load.
fairness() {
  local light=(--size 1024 --confirm 100 --rate 500 "$@") beside ACKS=(--prefetch 500 --ack-every 1)
  timed kalone "${light[@]}"
  "$PERF" --uri "amqp://guest:guest@127.0.0.1:$(base_of "$broker")" --quiet --size 1024 --confirm 1000 --prefetch 500 \
    --ack-every 100 --queue-prefix "bench-$round-full" --delete --seconds $((seconds + warmup + 2)) "$@" \
    >"$out/runs/$round-$broker-full.txt" 2>&1 &
  beside=$!
  timed kbeside "${light[@]}"
  wait "$beside" || failed=1
}

# workers NAME OPTION...: works off a backlog of 256 B messages for at most $seconds. Expects $durable.
workers() {
  local name=$1 queue=(--queue-prefix "bench-$round-$1" "${durable[@]}") ACKS=()
  shift
  run fill --messages "$JOBS" --size 256 --publish-only "${queue[@]}"
  run "$name" --drain --stop-after "$seconds" --delete "${queue[@]}" "$@"
}

# 16 workers on a backlog with 10,000 keys: in any order, and in order for each key. RabbitMQ needs 16 queues for that.
keyed() {
  local durable=("$@" --keys 10000) crew=(--prefetch 10 --ack-every 1 --consumers 16)
  workers unordered "${crew[@]}"
  if [ "$broker" = warren ]; then durable+=(--message-groups); else durable+=(--hashed --queues 16); fi
  workers ordered "${crew[@]}"
}

# Three queues get a million messages each: without message groups, with 1,000 keys, and with a key for each message.
# All are filled before any is consumed, so that each adds its own memory to that of the others.
many_keys() {
  local name ACKS=(--prefetch 10 --ack-every 1)
  local -A keys=([plain]='--keys 1000' [few]='--keys 1000 --message-groups' [many]='--keys 1000000 --message-groups')
  for name in plain few many; do
    # shellcheck disable=SC2086 # they are options
    run fill --messages 1000000 --size 16 --publish-only --queue-prefix "bench-$round-$name" ${keys[$name]} "$@"
    sleep "$SETTLE_S"
    memory "${name}memory"
  done
  for name in plain few many; do
    run "$name" --drain --stop-after "$seconds" --delete --consumers 16 --queue-prefix "bench-$round-$name" "$@"
  done
}

# Publishers beside four workers that cannot keep up with them.
outpaced() {
  local ACKS=(--prefetch 10 --ack-every 1)
  timed p --size 1024 --confirm 1000 --consumers 4 "$@"
}

# The load of most brokers. It runs for longer than the others, because the nodes' processor time is counted in steps of 10 ms.
light() {
  local ACKS=(--prefetch 10 --ack-every 1) seconds=$((seconds < 5 ? 5 : seconds)) spread=1
  timed light --size 200 --confirm 1 --rate 120 --queues 6 "$@"
}

# A steady load over many queues, in which nearly every message is a commit of its own.
steady() {
  local ACKS=(--prefetch 500 --ack-every 1) seconds=$((seconds < 3 ? 3 : seconds)) rate
  for rate in 300 3000; do
    timed "steady$rate" --rate "$rate" --queues 50 --publishers 10 --consumers 10 --persistent "$@"
  done
}

# One worker beside a publisher that floods its queue, and beside four, which take all the processor time that they get.
flooded() {
  local ACKS=(--prefetch 1 --ack-every 1)
  timed flooded --size 1024 --confirm 1000 "$@"
  timed floodedby4 --size 1024 --confirm 1000 --publishers 4 "$@"
}

# crossing NAME SIZE OPTION...: messages of SIZE bytes for consumers on all nodes. Records the bytes between the nodes.
crossing() {
  local name=$1 size=$2 spread=1 before after result=$out/runs/$round-$broker-$1 pids
  shift 2
  mapfile -t pids < <(pids_of "$broker")
  before=$(python3 -B "$TOP/tests/bench/between_nodes.py" "${pids[@]}")
  run "$name" --size "$size" --messages "$((CROSSING_BYTES / size))" --queue-prefix "bench-$round-$name" "$@"
  after=$(python3 -B "$TOP/tests/bench/between_nodes.py" "${pids[@]}")
  [ ! -e "$result.json" ] ||
    echo "{\"published\": $CROSSING_BYTES, \"crossed\": $((after - before))}" >"${result}net.json"
}

calls() {
  local ACKS=(--prefetch 1)
  timed y --calls --size 256 "$@"
}

# The bytes that each node has written to its disk, once the broker has settled, as a JSON list.
written() {
  local pid list=''
  sleep "$SETTLE_S"
  for pid in $(pids_of "$broker"); do
    list+=${list:+, }$(awk '/^write_bytes:/ { print $2 }' "/proc/$pid/io")
  done
  echo "[$list]"
}

# Large messages for many queues without consumers. Every run declares and binds its queues again, so a run without
# messages shows how much of the writes is due to that.
documents() {
  local fanout=(--fanout --queues "$DEVICES" --size 200000 --confirm 1 --publish-only --queue-prefix "bench-$round-z" "$@")
  local result=$out/runs/$round-$broker-z start before
  run fill --messages 0 "${fanout[@]}"
  start=$(written)
  run fill --messages 0 "${fanout[@]}"
  before=$(written)
  run z --messages "$DOCUMENTS" "${fanout[@]}"
  [ ! -e "$result.json" ] ||
    echo "{\"messages\": $DOCUMENTS, \"written\": [$start, $before, $(written)]}" >"${result}disk.json"
  run fill --messages 0 --delete "${fanout[@]}"
}

# Publishes to a stream and reads it with the stream protocol. The replay is that of a stream that is no longer written.
streams() {
  local speaks=stream kind=(--queue-type stream --confirm 10000) replayed=(--queue-prefix "bench-$round-replay")
  timed stream100 --size 100 --publish-only "${kind[@]}"
  timed stream1k --size 1024 --publish-only "${kind[@]}"
  timed streamtail --size 100 "${kind[@]}"
  timed streamone --size 100 --queue-type stream --confirm 1
  run fill --messages "$REPLAYED" --size 100 --publish-only "${replayed[@]}" "${kind[@]}"
  # RabbitMQ counts a stream's messages only every five seconds.
  sleep $((2 * SETTLE_S))
  run replay --drain --delete "${replayed[@]}" --queue-type stream
}

measure() {
  local durable=(--persistent)
  if [ "$broker" = rabbitmq ]; then durable+=(--queue-type quorum); fi
  # Measure memory first, since a broker does not give back all the memory that it has used.
  if wants f || wants g; then
    memory idle
    run fill --messages "$waiting" --size 1024 --publish-only --queue-prefix "bench-$round-f" "${durable[@]}"
    sleep "$SETTLE_S"
    memory f
    run g --drain --queue-prefix "bench-$round-f" --delete "${durable[@]}"
  fi
  if wants K && [ "$broker" = warren ]; then many_keys "${durable[@]}"; fi
  # Measure writes next, before the other workloads leave the store with work in the background.
  ! wants z || documents "${durable[@]}"
  ! wants a || timed a --size 16 --confirm 1000 "${durable[@]}"
  ! wants b || timed b --size 1024 --confirm 1000 "${durable[@]}"
  ! wants D || timed dead --size 1024 --confirm 1000 --dead-letters "${durable[@]}"
  ! wants c || timed c --size 1024 --confirm 1 "${durable[@]}"
  ! wants d || timed d --size 1024 --confirm 1000 --queues 4 --publishers 4 --consumers 4 "${durable[@]}"
  ! wants e || timed e --size 1024 --confirm 1000 --publish-only "${durable[@]}"
  if wants h && [ "$broker" = warren ]; then
    # The cheapest kind of queue, so that the cost of routing dominates.
    local bindings
    for bindings in 10 10000; do
      timed "h$bindings" --topic-bindings "$bindings" --size 16 --confirm 1000 --transient --no-ack
    done
  fi
  ! wants i || timed i --size 1024 --confirm 100 --fanout --queues 100 --consumers 4 "${durable[@]}"
  ! wants j || timed j --size 16 --confirm 0 --transient
  ! wants k || fairness "${durable[@]}"
  ! wants l || workers l --prefetch 1 --ack-every 1
  ! wants m || workers m --prefetch 1 --ack-every 1 --consumers 4
  ! wants n || workers n --prefetch 10 --ack-every 1 --consumers 4
  ! wants o || workers o --get
  ! wants G || keyed "${durable[@]}"
  ! wants p || outpaced "${durable[@]}"
  ! wants q || timed q --size 4096 --confirm 4000 --publishers 16 "${durable[@]}"
  ! wants r || timed r --size 4096 --confirm 4000 "${durable[@]}"
  ! wants s || timed s --size 262144 --confirm 100 "${durable[@]}"
  ! wants t || timed t --size 1024 --confirm 1 --publishers 200 "${durable[@]}"
  ! wants u || timed u --size 1024 --confirm 100 --queues 100 --publishers 100 --consumers 100 "${durable[@]}"
  ! wants y || calls "${durable[@]}"
  ! wants L || light "${durable[@]}"
  if wants M && [ "$broker" != classic ]; then steady --queue-type quorum; fi
  ! wants P || flooded "${durable[@]}"
  if wants R && [ "$broker" != classic ]; then
    # RabbitMQ refuses a reader until its node has a replica of the new stream.
    run fill --messages 1 --size 1000 --publish-only --queue-type stream --queue-prefix "bench-$round-readers"
    sleep "$SETTLE_S"
    # The stream is not deleted: RabbitMQ would close its connections between the nodes, and their counts would be lost.
    speaks=stream crossing readers 1000 --queue-type stream --consumers 100 --rate 2000
    crossing fanout 20000 --fanout --queues 100 --consumers 100 --rate 50 --delete "${durable[@]}"
    scheme=mqtt crossing devices 1000 --consumers 100 --rate 1000 --delete
    scheme=mqtt crossing sessions 1000 --consumers 100 --rate 1000 --persistent --delete
  fi
  ! wants S || speaks=stomp timed stomp16 --size 16 --confirm 1000 "${durable[@]}"
  ! wants S || speaks=stomp timed stomp1k --size 1024 --confirm 1000 "${durable[@]}"
  if wants T && [ "$broker" != classic ]; then streams; fi
  durable+=(--protocol amqp10)
  ! wants v || timed v --size 16 --confirm 1000 "${durable[@]}"
  ! wants w || timed w --size 1024 --confirm 1000 "${durable[@]}"
  ! wants x || workers x --prefetch 1 --ack-every 1
}
