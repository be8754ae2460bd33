#!/usr/bin/env bash
# Builds and runs tests: tests/run.sh [-v] [SUITE... | long | all]
# Without a name, it runs these, which need nothing but what the build needs and the program openssl:
#   unit         tests inside the crates, and of the scripts; PROPTEST_RNG_SEED (1) chooses the property tests' inputs
#   simulation   a whole cluster's cores in one thread per seed: the first seeds, and those that once found a bug
#   conformance  AMQP 0-9-1, 1.0 and HTTP over raw sockets: three nodes, with clients and their queues' leaders apart
#   durability   confirmed messages survive when nodes are killed
# Most others need a recent Python, Node.js, Go, Java or GCC: see tests/README.md. They install the rest from Debian and
# other registries. `long` is these, and `all` adds the first four:
#   mutations    the simulation must catch each injected bug
#   operations   real nodes with damaged stores, full disks, upgrades, bridges, TLS, logins and operators' commands
#   chaos        disk and clock faults, and partitions of five nodes in network namespaces; needs root or sudo
#   hostile      malicious clients harm neither a node nor another client; each attack takes HOSTILE_S (2) seconds
#   answers      each response of each HTTP route fits the OpenAPI description, and shows no other tenant
#   console      the web console in Chromium
#   interop      old and current clients in several languages, and other projects' own tests
#   single       the conformance cases against a single node
#   seeds        the simulation with new seeds: SIMULATION_SEEDS of them, or for SIMULATION_S (240) seconds;
#                SIMULATION_FIRST repeats a run
#   fuzz         the codecs against random bytes, for FUZZ_S (20) seconds; and FUZZ_CASES (2,000) times, clients that
#                send random methods to a broker's cores
# These only run when they are named:
#   clients      a part of interop: one stock client for each protocol, RabbitMQ's tutorials, and deploy/examples
#   cores        the conformance cases and the drill, on nodes that believe that they have 64 cores
#   arm64        the conformance cases and the drill, on two arm64 nodes under QEMU and one amd64 node; needs Debian
#   strict       hostile with longer attacks, and with limits for bystanders' latency and the nodes' memory
#   image        the image, the packages, Kubernetes' pods, monitoring and the guide's commands, in containers; it needs
#                root or sudo, and micromamba or conda. WARREN_TEST_PROGRAM names another program to pack
#   logins       Keycloak, slapd and an HTTP service, and the same configurations on a RabbitMQ; needs root or sudo
#   oracle       random programs of queue operations must have the same results on RabbitMQ; needs root or sudo
#   migration    `warrenctl migrate` from RabbitMQ 4.3 and 3.10, while nodes are killed; needs root or sudo
#   mqtt         the tests that mosquitto and paho have for an MQTT broker
#   upgrade      from the latest release, which it builds, to this build and back, node by node and under load
#   soak         all protocols for SOAK_S (7,200) seconds while nodes fail: nothing is lost, and nothing leaks.
#                WARREN_TEST_PROGRAM names another program to run
# tests/run.sh fresh [conda] runs the README's commands on a bare Debian: see tests/install/fresh.sh.
# A suite that mostly waits runs beside one that does not. Each gets a line when it ends, with the output of what failed.
# With -v, they run one after the other and show all their output. The last line is `N passed, N failed`, and the status
# is 0 only if every suite ran and nothing failed. The suites have directories and ports of their own, so that a cluster
# started with deploy/cluster.sh is left alone. Logs of a failed run stay in the directory that it names.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../deploy/prepare.sh
. "$TOP/deploy/prepare.sh"
# shellcheck source-path=SCRIPTDIR source=support/languages.sh
. "$TOP/tests/support/languages.sh"

QUICK=(unit simulation conformance durability)
LONG=(mutations operations chaos hostile answers console interop single seeds fuzz)
SUITES=("${QUICK[@]}" "${LONG[@]}" clients cores strict image logins mqtt oracle migration upgrade soak arm64)
# The suites that wait for timers and disks, and those that need the machine for themselves.
WAITING=(chaos hostile durability operations interop)
ALONE=(strict image upgrade soak arm64)
JSONSCHEMA_VERSION=4.26.0
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

[ "${1:-}" != fresh ] || exec "$TOP/tests/install/fresh.sh" "${@:2}"
wanted=() is_verbose=
for name; do
  case $name in
    -h | --help) usage; exit 0 ;;
    -v) is_verbose=1 ;;
    long) wanted+=("${LONG[@]}") ;;
    all) wanted+=("${QUICK[@]}" "${LONG[@]}") ;;
    *)
      is_in "$name" "${SUITES[@]}" || { say "No such suite: $name. There are: ${SUITES[*]}"; exit 64; }
      wanted+=("$name") ;;
  esac
done
[ ${#wanted[@]} -gt 0 ] || wanted=("${QUICK[@]}")
cd "$TOP"

# Unset inherited variables that would reconfigure the clusters under test.
for name in "${!WARREN_@}"; do
  case $name in WARREN_CHAOS_DIR | WARREN_TEST_*) ;; *) unset "$name" ;; esac
done

WORK=$(mktemp -d "${TMPDIR:-/tmp}/warren-tests.XXXXXX")
passed=0 failed=0 failed_names=()

cleanup() {
  local status=$? cluster
  for cluster in "$WORK"/*.cluster; do
    [ ! -d "$cluster" ] || WARREN_CLUSTER_DIR=$cluster deploy/cluster.sh down >/dev/null 2>&1 || true
  done
  [ "$failed" -gt 0 ] || rm -rf "$WORK"
  exit "$status"
}
trap cleanup EXIT

# count LOG: "PASSED FAILED IGNORED", summed over cargo's results and lines such as `12 passed, 0 failed`.
# Between `running N tests` and `test result:`, such lines are output of failed tests and do not count.
count() {
  awk '
    /^running [0-9]+ tests?$/ { in_cargo = 1 }
    /^test result: / {
      in_cargo = 0
      for (i = 2; i <= NF; i++) {
        if ($i ~ /^passed/) p += $(i - 1)
        if ($i ~ /^failed/) f += $(i - 1)
        if ($i ~ /^ignored/) n += $(i - 1)
      }
    }
    !in_cargo && /^[0-9]+ passed, [0-9]+ failed/ { p += $1; f += $3 }
    END { print p + 0, f + 0, n + 0 }' "$1"
}

# failures LOG: the first lines that name a failed test, indented.
failures() { grep -aE '^test .* FAILED$|^thread .* panicked at|^ *FAIL(ED)?[ :]|^NOT RUN ' "$1" | head -n 10 | cut -c 1-300 | sed 's/^ */  /'; }

# start SUITE: starts the function of that name as a job.
start() {
  # If sudo refuses now, only that suite fails.
  (root_for "$1") || true
  start_job "$WORK/$1.log" "$1"
  running[JOB]=$1 started[JOB]=$SECONDS
  [ -z "$is_verbose" ] || tail -n +1 -s 0.2 --pid="$JOB" -f "$WORK/$1.log"
}

kind() { if is_in "$1" "${ALONE[@]}"; then echo alone; elif is_in "$1" "${WAITING[@]}"; then echo waiting; else echo busy; fi; }

# may_start SUITE: whether it may run beside the suites that run now.
may_start() {
  local other
  for other in "${running[@]}"; do
    [ -z "$is_verbose" ] || return 1
    case $(kind "$1"):$(kind "$other") in waiting:busy | busy:waiting) ;; *) return 1 ;; esac
  done
}

# all_run JOB...: whether none of the jobs has ended.
all_run() { local job; for job; do kill -0 "$job" 2>/dev/null || return 1; done; }

# finish JOB: prints the line of a suite that has ended. A non-zero status without a failed test counts as one failure,
# and so does a suite that ran no test.
finish() {
  local name=${running[$1]} log=${JOBS[$1]} began=${started[$1]} status=0 p f n note=
  unset "running[$1]"
  await_job "$1" || status=$?
  read -r p f n < <(count "$log")
  if [ "$n" -gt 0 ]; then f=$((f + n)) note=" ($n not run)"; fi
  if [ "$status" -ne 0 ] && [ "$f" -eq 0 ]; then f=1 note=" (ended with status $status)"; fi
  if [ "$p" -eq 0 ] && [ "$f" -eq 0 ]; then f=1 note=" (nothing ran)"; fi
  passed=$((passed + p)) failed=$((failed + f))
  printf '%-12s %4d passed, %d failed  %5d s%s\n' "$name" "$p" "$f" $((SECONDS - began)) "$note"
  [ "$f" -gt 0 ] || return 0
  mapfile -t -O "${#failed_names[@]}" failed_names < <(failures "$log")
  [ -n "$is_verbose" ] ||
    sed -E '/^(test .* \.\.\. ok|ok .*|test result: ok.*|running [0-9]+ tests?| +(Compiling|Finished|Running) .*|)$/d; s/^/    /' "$log" |
    tail -n 200 | cut -c 1-2000
}

# Builds the program and the tests. With --workspace, cargo reuses the program's libraries: for a single package it
# would resolve other features and rebuild them.
build_tests() {
  local suite targets=(--bins)
  for suite in "${wanted[@]}"; do
    case $suite in
      unit | fuzz) is_in --tests "${targets[@]}" || targets+=(--tests) ;;
      simulation | conformance | durability | operations | chaos) targets+=(--test "$suite") ;;
      upgrade) targets+=(--test operations) ;;
      seeds | mutations) targets+=(--test simulation) ;;
      single | cores | arm64) targets+=(--test conformance) ;;
    esac
  done
  cargo build --locked --workspace "${targets[@]}"
}

# test_binary NAME ARGUMENT...: runs the test target NAME of any crate.
test_binary() { cargo test --workspace --test "$@"; }

# A crate's test target is a file tests/NAME.rs or tests/NAME/main.rs.
unit() {
  local file targets=(--test first_build)
  for file in {proto,cluster,broker,broker/*,broker/*/*}/tests/{*.rs,*/main.rs}; do
    [ ! -f "$file" ] || targets+=(--test "$(basename "${file%/main.rs}" .rs)")
  done
  cargo test --workspace --no-fail-fast --lib --bins "${targets[@]}"
}

# These take all processors and have no real timers, so the suite beside them goes first.
simulation() { nice cargo test --workspace --test simulation -- --skip every_injected_bug; }
mutations() { nice cargo test --workspace --test simulation -- every_injected_bug; }
conformance() { test_binary conformance; }
durability() { test_binary durability; }
operations() { test_binary operations; }
upgrade() {
  WARREN_TEST_PREVIOUS=$(tests/releases/build.sh)
  export WARREN_TEST_PREVIOUS
  test_binary operations -- upgrades:: --nocapture
}
single() { WARREN_NODES=1 conformance; }

cores() {
  "$WARREN_TEST_CC" -std=gnu23 -shared -fPIC -O2 -o "$WORK/many_cores.so" tests/bench/many_cores.c
  export LD_PRELOAD=$WORK/many_cores.so
  conformance
  cluster_up cores
  live deploy/cluster.sh drill
  echo "1 passed, 0 failed"
}

arm64() {
  WARREN_BIN=$(tests/arm64/build.sh)
  conformance
  cluster_up arm64
  grep -qa aarch64 "/proc/$(cat "$WARREN_CLUSTER_DIR/node1/pid")/cmdline" || die "Node 1 does not run as arm64"
  # Emulated nodes are several times slower.
  WARREN_DRILL_RATE=500 live deploy/cluster.sh drill
  echo "1 passed, 0 failed"
}

seeds() {
  [ -n "${SIMULATION_SEEDS:-}" ] || local -x SIMULATION_S=${SIMULATION_S:-240}
  SIMULATION_FIRST=${SIMULATION_FIRST:-$SRANDOM} test_binary simulation -- random_seeds_ --nocapture
}

fuzz() {
  local new=$WORK/corpus log=$WORK/fuzz-run.log runs target
  install_tool cargo-fuzz
  for target in frame amqp10 mqtt stomp stream websocket; do
    mkdir -p "$new/$target"
    # cargo-fuzz needs nightly flags, which RUSTC_BOOTSTRAP enables on the stable compiler. New inputs go to the first
    # directory; the seeds in the second are only read.
    RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz \
      cargo fuzz run --fuzz-dir broker/tools/fuzz "$target" --sanitizer none "$new/$target" "broker/tools/fuzz/corpus/$target" \
      -- -max_total_time=$(((${FUZZ_S:-20} + 5) / 6)) -artifact_prefix="$WORK/" -verbosity=0 -print_final_stats=1 2>&1 |
      sed '/ # Uses: [0-9]*$/d' | tee "$log"
    runs=$(awk '/^stat::number_of_executed_units:/ { print $2 }' "$log")
    [ "${runs:-0}" -gt 0 ] || die "The fuzzer has tried no input"
    echo "1 passed, 0 failed"
  done
  FUZZ_CASES=${FUZZ_CASES:-2000} cargo test --workspace --lib -- clients_can_send_anything
}

chaos() {
  local status=0 runner="${AS_ROOT[*]/%/ env WARREN_BIN=$WARREN_BIN WARREN_TEST_CC=$(command -v "$WARREN_TEST_CC")}"
  test_binary chaos --config "target.'cfg(unix)'.runner='${runner:-env}'" -- --test-threads=2 || status=1
  tests/chaos/run.sh || status=1
  return "$status"
}

# addresses HOST PORT: the addresses of three nodes, with commas.
addresses() { seq -s , -f "$1:%.0f" "$2" $(($2 + 2)); }

# cluster_up SUITE: starts three nodes with TLS for a suite, and exports their addresses. Each suite has 100 ports.
cluster_up() {
  local suite port=26000
  for suite in "${SUITES[@]}"; do
    [ "$suite" != "$1" ] || break
    port=$((port + 100))
  done
  export WARREN_CLUSTER_DIR=$WORK/$1.cluster WARREN_CLUSTER_BASE=$((port + 1)) WARREN_AMQP_BASE=$((port + 11))
  export WARREN_TLS_BASE=$((port + 21)) WARREN_HTTP_BASE=$((port + 31)) WARREN_HTTPS_BASE=$((port + 41))
  export WARREN_METRICS_BASE=$((port + 51)) WARREN_MQTT_BASE=$((port + 61)) WARREN_MQTTS_BASE=$((port + 71))
  export WARREN_WS_BASE=$((port + 81)) WARREN_WSS_BASE=$((port + 91)) WARREN_STOMP_BASE=$((port + 5))
  # STOMP has the ports 5 to 7 and 15 to 17. The stream protocol has the three after each.
  export WARREN_STREAM_BASE=$((port + 8))
  WARREN_TEST_AMQP=$(addresses 127.0.0.1 $WARREN_AMQP_BASE)
  WARREN_TEST_AMQPS=$(addresses localhost $WARREN_TLS_BASE)
  WARREN_TEST_HTTP=$(addresses 127.0.0.1 $WARREN_HTTP_BASE)
  WARREN_TEST_HTTPS=$(addresses localhost $WARREN_HTTPS_BASE)
  WARREN_TEST_METRICS=$(addresses 127.0.0.1 $WARREN_METRICS_BASE)
  WARREN_TEST_MQTT=$(addresses 127.0.0.1 $WARREN_MQTT_BASE)
  WARREN_TEST_MQTTS=$(addresses localhost $WARREN_MQTTS_BASE)
  WARREN_TEST_WS=$(addresses 127.0.0.1 $WARREN_WS_BASE)
  WARREN_TEST_WSS=$(addresses localhost $WARREN_WSS_BASE)
  WARREN_TEST_STOMP=$(addresses 127.0.0.1 $WARREN_STOMP_BASE)
  WARREN_TEST_STOMPS=$(addresses localhost $((WARREN_STOMP_BASE + 10)))
  WARREN_TEST_STOMP_WS=$(addresses 127.0.0.1 $((WARREN_STOMP_BASE + 20)))
  WARREN_TEST_STOMP_WSS=$(addresses localhost $((WARREN_STOMP_BASE + 30)))
  WARREN_TEST_STREAM=$(addresses localhost $WARREN_STREAM_BASE)
  WARREN_TEST_STREAMS=$(addresses localhost $((WARREN_STREAM_BASE + 10)))
  export WARREN_TEST_STOMP WARREN_TEST_STOMPS WARREN_TEST_STOMP_WS WARREN_TEST_STOMP_WSS WARREN_TEST_STREAM WARREN_TEST_STREAMS
  export WARREN_TEST_MQTT WARREN_TEST_MQTTS WARREN_TEST_WS WARREN_TEST_WSS
  export WARREN_TEST_AMQP WARREN_TEST_AMQPS WARREN_TEST_HTTP WARREN_TEST_HTTPS WARREN_TEST_METRICS
  export WARREN_TEST_NODES=$TOP/deploy/cluster.sh WARREN_TEST_CERTIFICATES=$WARREN_CLUSTER_DIR/tls
  export WARREN_TEST_CTL="$WARREN_BIN/warren ctl --config $WARREN_CLUSTER_DIR/node1/warren.toml"
  deploy/cluster.sh up >/dev/null
}

# live COMMAND...: runs COMMAND against the cluster, and stops that. A node that died meanwhile is a failure of its own.
live() {
  local status=0
  "$@" || status=$?
  if { deploy/cluster.sh status 2>/dev/null || true; } | sed -n 's/^node .*: down$/FAILED &/p' | grep .; then
    echo "0 passed, 1 failed"
  fi
  deploy/cluster.sh down
  return "$status"
}

interop() {
  cluster_up interop
  live python3 tests/interop/run.py
}

clients() {
  cluster_up clients
  live python3 tests/interop/run.py --only '^(pika|amqp10 python|mqtt paho|stomp stomp.py|stream rstream|tutorial .*|example .*)$'
}

mqtt() {
  WARREN_MQTT_TOPIC_ALIAS_MAX=10 cluster_up mqtt
  deploy/cluster.sh ctl add_user p p
  deploy/cluster.sh ctl set_permissions p '.*' '.*' '.*'
  live python3 -B tests/interop/mqtt/suites.py "${WARREN_TEST_MQTT%%,*}"
}

# ANSWERS_FILE: records the answers of WARREN_TEST_PROGRAM, or of this build, instead of checking them.
answers() {
  local venv=$CARGO_TARGET_DIR/jsonschema-$JSONSCHEMA_VERSION-python$PYTHON_VERSION
  if ! "$venv/bin/python3" -c 'import jsonschema' 2>/dev/null; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "jsonschema==$JSONSCHEMA_VERSION"
  fi
  WARREN_BIN=$(dirname "${WARREN_TEST_PROGRAM:-$WARREN_BIN/warren}")
  cluster_up answers
  live "$venv/bin/python3" -B tests/answers/answers.py ${ANSWERS_FILE:+--record "$ANSWERS_FILE"}
}

console() {
  cp -r tests/console "$WORK/console"
  (cd "$WORK/console" && npm ci --no-audit --no-fund)
  cluster_up console
  WARREN_TEST_SHOTS=$WORK/shots live console_checks
}

# console_checks: checks the console's types, and runs the browser's cases even if that fails.
console_checks() {
  local status=0 description=http://${WARREN_TEST_HTTP%%,*}/api/warren/openapi.json
  node "$WORK/console/types/check.js" broker/frontends/console "$description" || status=1
  node "$WORK/console/run.js" || status=1
  return "$status"
}

hostile() {
  local suite=${1:-hostile}
  cc -shared -fPIC -O2 -o "$WORK/$suite.slow_disk.so" tests/bench/slow_disk.c -ldl
  # The nodes have a low limit on open files, and the memory limits that are the defaults on a machine with 512 MiB.
  (ulimit -n 1024 && LD_PRELOAD=$WORK/$suite.slow_disk.so READ_MS=300 SLOW_WHILE=$WORK/$suite.cluster/slow-reads \
    WARREN_LIMITS_MEMORY_HIGH_WATERMARK=307MiB WARREN_LIMITS_CLIENT_MEMORY_MAX=77MiB cluster_up "$suite")
  cluster_up "$suite"
  live python3 -B tests/hostile/hostile.py
}

strict() { HOSTILE_STRICT=1 HOSTILE_S=${HOSTILE_S:-20} hostile strict; }

soak() {
  WARREN_BIN=$(dirname "${WARREN_TEST_PROGRAM:-$WARREN_BIN/warren}")
  cluster_up soak
  live python3 -B tests/soak/soak.py
}

image() { "${AS_ROOT[@]}" env "PATH=$PATH" "HOME=$HOME" tests/image/run.sh "${WARREN_TEST_PROGRAM:-$WARREN_BIN/warren}"; }

logins() { "${AS_ROOT[@]}" env "PATH=$PATH" "HOME=$HOME" tests/logins/run.sh "$WARREN_BIN/warren"; }

oracle() { "${AS_ROOT[@]}" env "PATH=$PATH" "HOME=$HOME" tests/oracle/run.sh "$WARREN_BIN/warren"; }

migration() { "${AS_ROOT[@]}" env "PATH=$PATH" "HOME=$HOME" tests/compatibility/migration.sh "$WARREN_BIN/warren"; }

# languages SUITE: prints the tools of support/languages.sh that it needs.
languages() {
  case $1 in interop | clients | chaos | hostile | answers | strict | image | logins | mqtt | oracle | migration | soak) echo python ;; esac
  case $1 in interop | console | image | logins) echo node ;; esac
  case $1 in
    interop) printf '%s\n' go java maven ;;
    logins) echo java ;;
    image) echo go ;;
    chaos | cores | arm64) echo gcc ;;
  esac
}

# packages SUITE: prints the Debian packages that it needs and that are missing.
packages() {
  case $1 in unit | durability | operations | upgrade | arm64) missing openssl openssl ;; esac
  case $1 in interop | clients | console | hostile | answers | cores | strict | image | logins | mqtt | migration | soak) missing openssl openssl ;; esac
  case $1 in interop | clients | chaos | answers | image | logins | mqtt | oracle | migration) missing ip iproute2 ;; esac
  case $1 in interop | clients) pkg-config --exists openssl || echo libssl-dev ;; esac
  case $1 in
    upgrade) missing git git ;;
    arm64) missing aarch64-linux-gnu-g++ g++-aarch64-linux-gnu; missing qemu-aarch64 qemu-user ;;
    console) missing chromium chromium ;;
    logins) missing chromium chromium; missing debootstrap debootstrap; missing curl curl ;;
    oracle | migration) missing debootstrap debootstrap ;;
    image) missing dockerd docker.io; missing docker-compose docker-compose; missing debootstrap debootstrap
      missing curl curl; missing lintian lintian; missing git git ;;
    chaos) missing mkfs.ext4 e2fsprogs; missing mount mount; missing strace strace; missing iptables iptables
      missing ping iputils-ping ;;
    interop) missing amqp-publish amqp-tools; missing mosquitto_pub mosquitto-clients; missing chromium chromium ;;
  esac
}

# root_for SUITE: asks for the password of sudo, if the suite needs it.
root_for() { case $1 in chaos | image | logins | oracle | migration) need_root "mount disks and make network namespaces for the suite $1" ;; esac; }

# shellcheck disable=SC2046 # a list of words
need $(for name in "${wanted[@]}"; do languages "$name"; done | sort -u)
for name in "${wanted[@]}"; do root_for "$name"; done
prepare_build
# shellcheck disable=SC2046 # a list of words
install $(for name in "${wanted[@]}"; do packages "$name"; done | tr ' ' '\n' | sort -u)
build 'Warren and its tests' build_tests
export WARREN_BIN=$CARGO_TARGET_DIR/debug

began=$SECONDS queued=("${wanted[@]}") running=() started=()
while [ $((${#queued[@]} + ${#running[@]})) -gt 0 ]; do
  for at in "${!queued[@]}"; do
    if may_start "${queued[at]}"; then
      start "${queued[at]}"
      unset "queued[at]"
    fi
  done
  [ ! -t 1 ] || printf 'Running: %s; logs in %s\r' "${running[*]}" "$WORK"
  while all_run "${!running[@]}"; do sleep 0.2; done
  [ ! -t 1 ] || printf '\033[K'
  for job in "${!running[@]}"; do all_run "$job" || finish "$job"; done
done
[ "$failed" -eq 0 ] || printf '%s\n' "${failed_names[@]}" "Logs: $WORK"
echo "The suites took $((SECONDS - began)) s"
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ] || exit 1
