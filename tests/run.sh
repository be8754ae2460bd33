#!/usr/bin/env bash
# Runs every suite, or those named: tests/run.sh [unit] [fuzz] [simulation] [conformance] [interop]
# [durability] [chaos] [hostile] [console]
#   unit         tests inside the crates, and suites that need no cluster; PROPTEST_RNG_SEED (1) chooses the inputs of
#                the property tests
#   fuzz         the AMQP codec against random bytes, for FUZZ_S (20) seconds; and FUZZ_CASES (2,000) times, clients that
#                send random methods to a broker's cores
#   simulation   a whole cluster's cores in one thread per seed: SIMULATION_SEEDS (5,000) seeds, the same ones each
#                time, or as many as fit in SIMULATION_S (240) seconds
#   conformance  AMQP 0-9-1 behaviour over raw sockets, for each topology in CONFORMANCE (single apart): a single
#                node, and a cluster of three in which clients and their queues' leaders are on different nodes
#   interop      old and current clients in several languages against the same cluster
#   durability   confirmed messages survive when nodes are killed
#   chaos        disk and clock faults, and partitions of five nodes in network namespaces; needs root
#   hostile      malicious clients harm neither a node nor another client; each attack takes HOSTILE_S (2) seconds
#   console      the web console in Chromium
# Installs what is missing. Ends with each suite's counts and failed tests, and a line `N passed, N failed`; the status
# is 0 only if every suite ran and nothing failed. The cluster has a directory and ports (WARREN_AMQP_BASE,
# WARREN_CLUSTER_BASE) of its own, so that one started with deploy/cluster.sh is left alone. Logs of a failed run stay in
# the directory it names.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$TOP"
# shellcheck source-path=SCRIPTDIR source=../deploy/prepare.sh
. deploy/prepare.sh

ALL=(unit fuzz simulation conformance interop durability chaos console hostile)
# Test binaries that are suites of their own.
OWN=(simulation conformance durability machine)
FUZZ_S=${FUZZ_S:-20}
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
read -ra CONFORMANCE <<<"${CONFORMANCE:-single apart}"

case ${1:-} in -h | --help) sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; exit 0 ;; esac
wanted=("$@")
[ $# -gt 0 ] || wanted=("${ALL[@]}")
for name in "${wanted[@]}"; do
  [[ " ${ALL[*]} " == *" $name "* ]] || { say "No such suite: $name. There are: ${ALL[*]}"; exit 64; }
done

for name in "${CONFORMANCE[@]}"; do
  [[ $name =~ ^(single|apart)$ ]] || { say "CONFORMANCE names single, apart or both, not $name"; exit 64; }
done

WORK=$(mktemp -d "${TMPDIR:-/tmp}/warren-tests.XXXXXX")
export WARREN_CLUSTER_DIR=$WORK/cluster
export WARREN_AMQP_BASE=${WARREN_AMQP_BASE:-25872} WARREN_CLUSTER_BASE=${WARREN_CLUSTER_BASE:-27101}
export WARREN_TLS_BASE=${WARREN_TLS_BASE:-$((WARREN_AMQP_BASE + 50))}
export WARREN_HTTP_BASE=${WARREN_HTTP_BASE:-$((WARREN_AMQP_BASE + 70))}
export WARREN_METRICS_BASE=${WARREN_METRICS_BASE:-$((WARREN_HTTP_BASE + 20))}
# Unset inherited variables that would reconfigure the clusters under test.
for name in $(compgen -v WARREN_); do
  case $name in
    WARREN_AMQP_BASE | WARREN_CLUSTER_BASE | WARREN_TLS_BASE | WARREN_HTTP_BASE | WARREN_METRICS_BASE | WARREN_CLUSTER_DIR | WARREN_CHAOS_DIR | WARREN_TEST_*) ;;
    *) unset "$name" ;;
  esac
done

passed=0 failed=0 summary=()

cleanup() {
  local status=$?
  trap - EXIT INT TERM
  [ ! -d "$WORK/single" ] || WARREN_CLUSTER_DIR=$WORK/single deploy/cluster.sh down >/dev/null 2>&1 || status=1
  [ ! -d "$WARREN_CLUSTER_DIR" ] || deploy/cluster.sh down >/dev/null 2>&1 || status=1
  if [ "$status" -eq 0 ]; then rm -rf "$WORK"; else say "Logs: $WORK"; fi
  exit "$status"
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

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

# record NAME STATUS LOG: adds a suite's counts to the totals. A non-zero status without a failed test counts as one
# failure, and so does a suite that ran no test.
record() {
  local name=$1 status=$2 p f n note=
  read -r p f n < <(count "$3")
  if [ "$n" -gt 0 ]; then f=$((f + n)) note=" ($n not run)"; fi
  if [ "$status" -ne 0 ] && [ "$f" -eq 0 ]; then f=1 note=" (ended with status $status)"; fi
  if [ "$p" -eq 0 ] && [ "$f" -eq 0 ]; then f=1 note=" (nothing ran)"; fi
  passed=$((passed + p)) failed=$((failed + f))
  summary+=("$(printf '%-18s %5d passed, %d failed%s' "$name" "$p" "$f" "$note")")
  [ "$f" -eq 0 ] || mapfile -t -O "${#summary[@]}" summary < <(failures "$3")
}

# suite NAME COMMAND...: runs COMMAND, shows its output, and records its counts of passed and failed tests.
suite() {
  local name=$1 status=0 log=$WORK/$1.log
  shift
  say "== $name"
  "$@" 2>&1 </dev/null | tee "$log" || status=$?
  record "$name" "$status" "$log"
}

# Runs the tests inside the crates, unoptimized: optimizing a second copy of the broker would take longer than running
# the tests.
crate_tests() {
  local crate options=()
  for crate in core runtime perf broker; do
    options+=(--config "profile.release.package.warren-$crate.opt-level=0")
    options+=(--config "profile.release.package.warren-$crate.debug=false")
  done
  cargo test --release --workspace "${options[@]}" --no-fail-fast --lib "$@"
}

unit() {
  local targets=() target list status=0
  list=$(cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
for package in json.load(sys.stdin)["packages"]:
    for target in package["targets"]:
        if "test" in target["kind"]:
            print(target["name"])') || return
  for target in $list; do
    [[ " ${OWN[*]} " == *" $target "* ]] || targets+=(--test "$target")
  done
  crate_tests || status=1
  cargo test --release --workspace --no-fail-fast --bins "${targets[@]}" || status=1
  return "$status"
}

fuzz() {
  local new=$WORK/corpus log=$WORK/fuzz-run.log
  command -v cargo-fuzz >/dev/null || cargo install --locked cargo-fuzz --target-dir "$CARGO_TARGET_DIR/tools" || return
  mkdir -p "$new"
  # cargo-fuzz needs nightly flags, which RUSTC_BOOTSTRAP enables on the stable compiler. New inputs go to the first
  # directory; the seeds in the second are only read.
  RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz \
    cargo fuzz run --fuzz-dir broker/fuzz frame --sanitizer none "$new" broker/fuzz/corpus/frame \
    -- -max_total_time="$FUZZ_S" -artifact_prefix="$WORK/" -verbosity=0 -print_final_stats=1 2>&1 | tee "$log" || return
  local runs; runs=$(awk '/^stat::number_of_executed_units:/ { print $2 }' "$log")
  [ "${runs:-0}" -gt 0 ] || return
  echo "1 passed, 0 failed"
  FUZZ_CASES=${FUZZ_CASES:-2000} crate_tests -- clients_can_send_anything
}

simulation() {
  local -x SIMULATION_SEEDS=${SIMULATION_SEEDS:-5000} SIMULATION_S=${SIMULATION_S:-240}
  cargo test --release --workspace --no-fail-fast --test simulation -- --nocapture --test-threads=1
}

# With --workspace, cargo reuses the earlier build: for a single package it would resolve other features and rebuild.
# The tests mostly wait, so several run at once.
conformance() { cargo test --release --workspace --no-fail-fast --test conformance -- --test-threads=4; }
durability() { cargo test --release --workspace --no-fail-fast --test durability -- --test-threads=3; }
interop() { python3 tests/interop/run.py; }
hostile() { python3 -B tests/hostile/hostile.py; }
console() {
  local modules=$WORK/console
  # shellcheck disable=SC2046 # a list of words
  install $(missing node nodejs; missing npm npm; missing chromium chromium) || return
  cp -r tests/console "$modules" && (cd "$modules" && npm ci --no-audit --no-fund) || return
  WARREN_TEST_SHOTS=$WORK/shots node "$modules/run.js"
}
chaos() {
  local status=0
  # shellcheck disable=SC2046 # a list of words
  install $(missing mkfs.ext4 e2fsprogs; missing mount mount; missing strace strace) || return
  cargo test --release --workspace --no-fail-fast --test machine -- --test-threads=2 || status=1
  tests/chaos/run.sh || status=1
  return "$status"
}

conformance-single() { conformance; }
conformance-apart() { WARREN_TEST_APART=1 conformance; }

# cluster_up [NODES]: starts any of the NODES (3) nodes that are not running, and exports their addresses for the
# suites.
cluster_up() {
  local nodes=${1:-3}
  if ! WARREN_NODES=$nodes deploy/cluster.sh up >"$WORK/up.log" 2>&1; then
    tail -n 30 "$WORK/up.log" >&2
    return 1
  fi
  local b=$WARREN_AMQP_BASE
  local t=$WARREN_TLS_BASE
  WARREN_TEST_AMQP=$(seq -s , -f '127.0.0.1:%.0f' "$b" $((b + nodes - 1)))
  WARREN_TEST_AMQPS=$(seq -s , -f 'localhost:%.0f' "$t" $((t + nodes - 1)))
  local h=$WARREN_HTTP_BASE
  WARREN_TEST_HTTP=$(seq -s , -f '127.0.0.1:%.0f' "$h" $((h + nodes - 1)))
  local m=$WARREN_METRICS_BASE
  WARREN_TEST_METRICS=$(seq -s , -f '127.0.0.1:%.0f' "$m" $((m + nodes - 1)))
  local s=$((m + 10))
  WARREN_TEST_HTTPS=$(seq -s , -f 'localhost:%.0f' "$s" $((s + nodes - 1)))
  export WARREN_TEST_AMQP WARREN_TEST_AMQPS WARREN_TEST_HTTP WARREN_TEST_HTTPS WARREN_TEST_METRICS
  export WARREN_TEST_NODES=$TOP/deploy/cluster.sh
  export WARREN_TEST_CERTIFICATES=$WARREN_CLUSTER_DIR/tls
  export WARREN_TEST_CTL="$CARGO_TARGET_DIR/release/warren ctl --config $WARREN_CLUSTER_DIR/node1/warren.toml"
}

# live NAME [NODES]: a suite against the cluster. A node that died meanwhile is a failure of its own.
live() {
  if ! cluster_up "${2:-3}"; then
    echo "0 passed, 1 failed" >"$WORK/$1.log"
    record "$1" 1 "$WORK/$1.log"
    return
  fi
  suite "$1" "$1"
  local down; down=$(deploy/cluster.sh status 2>/dev/null | grep -E '^node [0-9]: down' || true)
  if [ -n "$down" ]; then
    say "$down"
    echo "0 passed, $(wc -l <<<"$down") failed" >"$WORK/$1-nodes.log"
    record "nodes" 1 "$WORK/$1-nodes.log"
  fi
}

# new_cluster NAME: stops the cluster. The next one starts without the queues that earlier suites have left.
new_cluster() {
  deploy/cluster.sh down >/dev/null 2>&1 || true
  WARREN_CLUSTER_DIR=$WORK/$1-cluster
}

# alone NAME: runs a suite against a separate single node, on other ports than the cluster's.
alone() {
  local -x WARREN_CLUSTER_DIR=$WORK/single WARREN_AMQP_BASE=$((WARREN_AMQP_BASE + 10))
  local -x WARREN_CLUSTER_BASE=$((WARREN_CLUSTER_BASE + 10)) WARREN_TLS_BASE=$((WARREN_TLS_BASE + 10))
  local -x WARREN_HTTP_BASE=$((WARREN_HTTP_BASE + 10)) WARREN_METRICS_BASE=$((WARREN_METRICS_BASE + 10))
  live "$1" 1
  deploy/cluster.sh down >/dev/null 2>&1 || true
}

prepare_build
packages=$(missing python3 python3 openssl openssl)
# shellcheck disable=SC2086 # a list of words
install $packages
say "Building ..."
status=0
cargo build --release --workspace --bins --test '*' 2>&1 | tee "$WORK/build.log" || status=$?
if [ "$status" -ne 0 ]; then
  say "The build failed"
  echo "0 passed, ${#wanted[@]} failed"
  exit 1
fi
export WARREN_BIN=$CARGO_TARGET_DIR/release

for name in "${wanted[@]}"; do
  case $name in
    unit | fuzz | simulation | durability | chaos) suite "$name" "$name" ;;
    interop) live "$name" ;;
    console) new_cluster "$name"; live "$name" ;;
    hostile)
      # This suite gets its own cluster, with a low limit on open files.
      new_cluster "$name"
      # The memory limits equal the defaults on a machine with 512 MiB.
      (ulimit -n 1024 && WARREN_LIMITS_MEMORY_HIGH_WATERMARK=307MiB WARREN_LIMITS_CLIENT_MEMORY_MAX=77MiB cluster_up) || true
      live "$name"
      deploy/cluster.sh down >/dev/null 2>&1 || true
      ;;
    conformance)
      for topology in "${CONFORMANCE[@]}"; do
        case $topology in
          single) alone conformance-single ;;
          apart) live conformance-apart ;;
        esac
      done ;;
  esac
done

echo
printf '%s\n' "${summary[@]}"
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
