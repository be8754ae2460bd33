#!/usr/bin/env bash
# Debian's RabbitMQ for the benchmarks, on loopback, with its default settings; needs root.
#   rabbitmq.sh up N        start an empty cluster of N nodes, with AMQP on 127.0.0.1:5681 and the next ports
#   rabbitmq.sh start N     start node N again
#   rabbitmq.sh ctl ARGS... rabbitmqctl, on node 1
#   rabbitmq.sh down        kill all nodes, and delete their data
# The environment: see brokers.sh. MORE_PLUGINS, with commas, and the lines of MORE_SETTINGS are added on each node.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../support/servers.sh
. "$TOP/tests/support/servers.sh"

BENCH=$(realpath -m "${WARREN_BENCH_DIR:-$HOME/.cache/warren-bench}")
DIR=$BENCH/rabbitmq
BASE=${WARREN_BENCH_RABBITMQ_BASE:-5681}

# inside COMMAND...: runs it in RabbitMQ's tree, which sees $BENCH at the same path.
inside() {
  # shellcheck disable=SC2016 # the inner shell expands it
  unshare --mount sh -ec 'for path in /proc /dev "$1"; do mkdir -p "$0$path" && mount --rbind "$path" "$0$path"; done
    cp /etc/hosts "$0/etc"; shift; exec chroot "$0" "$@"' "$CACHE/rabbitmq" "$BENCH" \
    env "HOME=$DIR" LANG=C.UTF-8 ERL_EPMD_ADDRESS=127.0.0.1 "ERL_EPMD_PORT=$((BASE + 30))" "$@"
}

ctl() { inside /usr/lib/rabbitmq/bin/rabbitmqctl -n "rabbit$1@localhost" "${@:2}"; }

# configure N OF
configure() {
  local n plugins=rabbitmq_management,rabbitmq_consistent_hash_exchange
  plugins+=${MQTT_BASE:+,rabbitmq_mqtt}${STOMP_BASE:+,rabbitmq_web_stomp}${STREAM_BASE:+,rabbitmq_stream,rabbitmq_stream_management}
  mkdir -p "$DIR/$1"
  echo "[$plugins${MORE_PLUGINS:+,$MORE_PLUGINS}]." >"$DIR/$1/enabled_plugins"
  {
    echo "listeners.tcp.1 = 127.0.0.1:$((BASE + $1 - 1))"
    printf '%s\n' 'management.tcp.ip = 127.0.0.1' "management.tcp.port = $((10000 + BASE + $1 - 1))"
    printf '%s\n' 'distribution.listener.interface = 127.0.0.1' 'deprecated_features.permit.transient_nonexcl_queues = true'
    echo 'cluster_formation.peer_discovery_backend = classic_config'
    for n in $(seq "$2"); do echo "cluster_formation.classic_config.nodes.$n = rabbit$n@localhost"; done
    [ -z "${MQTT_BASE:-}" ] ||
      printf '%s\n' "mqtt.listeners.tcp.1 = 127.0.0.1:$((MQTT_BASE + $1 - 1))" "mqtt.prefetch = $MQTT_PREFETCH"
    [ -z "${STOMP_BASE:-}" ] || printf '%s\n' "stomp.listeners.tcp.1 = 127.0.0.1:$((STOMP_BASE + $1 - 1))" \
      'web_stomp.tcp.ip = 127.0.0.1' "web_stomp.tcp.port = $((STOMP_BASE + 20 + $1 - 1))"
    [ -z "${STREAM_BASE:-}" ] ||
      printf '%s\n' "stream.listeners.tcp.1 = 127.0.0.1:$((STREAM_BASE + $1 - 1))" 'stream.advertised_host = localhost'
    echo "${MORE_SETTINGS:-}"
  } >"$DIR/$1/rabbitmq.conf"
}

launch() {
  local own=$DIR/$1 data=${VOLUMES:-$DIR}/$1/data
  rm -f "$own/pid"
  inside "RABBITMQ_NODENAME=rabbit$1@localhost" "RABBITMQ_DIST_PORT=$((20000 + BASE + $1 - 1))" "RABBITMQ_PID_FILE=$own/pid" \
    "RABBITMQ_CONFIG_FILE=$own/rabbitmq.conf" "RABBITMQ_ENABLED_PLUGINS_FILE=$own/enabled_plugins" "RABBITMQ_LOG_BASE=$own" \
    "RABBITMQ_MNESIA_BASE=$data" setsid -f /usr/lib/rabbitmq/bin/rabbitmq-server >>"$own/output" 2>&1 </dev/null
}

await() { ctl "$1" -q wait --timeout 300 "$DIR/$1/pid" || die "RabbitMQ's node $1 has not started: $DIR/$1/output"; }

down() {
  local file pid
  for file in "$DIR"/*/pid; do
    pid=$(cat "$file" 2>/dev/null) || continue
    # The id may be another process's by now.
    ! grep -qsz "^RABBITMQ_PID_FILE=$file$" "/proc/$pid/environ" || { kill -KILL "$pid" && tail --pid="$pid" -s 0.1 -f /dev/null; }
  done
  [ ! -d "$DIR" ] || inside epmd -kill >/dev/null || true
  rm -rf "$DIR"
}

case ${1:-} in
  up)
    # shellcheck disable=SC2046 # a list of words
    install $(missing debootstrap debootstrap)
    LD_PRELOAD='' cached rabbitmq
    down
    mkdir -p "$DIR"
    (umask 077 && echo "$SRANDOM$SRANDOM" >"$DIR/.erlang.cookie")
    for n in $(seq "${2:?}"); do configure "$n" "$2" && launch "$n"; done
    for n in $(seq "$2"); do await "$n"; done
    ctl 1 -q await_online_nodes "$2" ;;
  start) launch "${2:?}" && await "$2" ;;
  ctl) ctl 1 "${@:2}" ;;
  down) down ;;
  *) usage >&2; exit 64 ;;
esac
