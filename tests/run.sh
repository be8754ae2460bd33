#!/usr/bin/env bash
# Builds and runs tests: tests/run.sh [-v] [SUITE... | long | all]
# Without a name, it runs these, which need nothing but what the build needs:
#   unit         tests inside the crates, and of the scripts; PROPTEST_RNG_SEED (1) chooses the property tests' inputs
#   simulation   a whole cluster's cores in one thread per seed: the first seeds, those that once found a bug, and
#                injected bugs that must be caught
#   conformance  AMQP 0-9-1, 1.0 and HTTP over raw sockets: three nodes, with clients and their queues' leaders apart
#   durability   confirmed messages survive when nodes are killed
# `long` is these, which install what they need from Debian and other registries, and `all` is both:
#   chaos        disk and clock faults, and partitions of five nodes in network namespaces; needs root or sudo
#   single       the conformance cases against a single node
#   seeds        more of the simulation: SIMULATION_SEEDS (5,000) seeds, the same ones each time, or as many as fit in
#                SIMULATION_S (240) seconds
#   fuzz         the AMQP codecs against random bytes, for FUZZ_S (20) seconds; and FUZZ_CASES (2,000) times, clients that
#                send random methods to a broker's cores
#   interop      old and current clients in several languages against the same cluster
#   console      the web console in Chromium
#   hostile      malicious clients harm neither a node nor another client; each attack takes HOSTILE_S (2) seconds
# `image` only runs when it is named. It needs root or sudo, and installs Docker:
#   image        the image, the packages, Kubernetes' pods, monitoring and the guide's commands, in containers;
#                WARREN_TEST_PROGRAM names another program to pack, such as the shipped one
# tests/run.sh fresh [all] runs the README's commands on a bare Debian: see tests/install/fresh.sh.
# It prints a line for each suite and the output of what failed; with -v, all output. The last line is
# `N passed, N failed`, and the status is 0 only if every suite ran and nothing failed. The suites have directories and
# ports of their own, so that a cluster started with deploy/cluster.sh is left alone. Logs of a failed run stay in the
# directory that it names.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../deploy/prepare.sh
. "$TOP/deploy/prepare.sh"

QUICK=(unit simulation conformance durability)
# `chaos` comes first, while sudo may still remember the password.
LONG=(chaos single seeds fuzz interop console hostile)
SUITES=("${QUICK[@]}" "${LONG[@]}" image)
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
      [[ " ${SUITES[*]} " == *" $name "* ]] || { say "No such suite: $name. There are: ${SUITES[*]}"; exit 64; }
      wanted+=("$name") ;;
  esac
done
[ ${#wanted[@]} -gt 0 ] || wanted=("${QUICK[@]}")
wants() { [[ " ${wanted[*]} " == *" $1 "* ]]; }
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

# suite NAME: runs the function NAME, and prints its line. A non-zero status without a failed test counts as one
# failure, and so does a suite that ran no test.
suite() {
  local name=$1 log=$WORK/$1.log began=$SECONDS status=0 p f n note=
  [ ! -t 1 ] || printf '%-12s runs; its log is %s\r' "$name" "$log"
  start_job "$log" "$name"
  [ -z "$is_verbose" ] || tail -n +1 -s 0.2 --pid="$JOB" -f "$log"
  await_job || status=$?
  [ ! -t 1 ] || printf '\033[K'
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

# Runs the tests inside the crates, unoptimized: optimizing a second copy of the broker would take longer than running
# the tests.
crate_tests() {
  local crate options=()
  while read -r crate; do
    options+=(--config "profile.release.package.$crate.opt-level=0")
    options+=(--config "profile.release.package.$crate.debug=false")
  done < <(sed -s -n '2s/^name = "\(.*\)"$/\1/p' broker/Cargo.toml broker/*/Cargo.toml | grep -v fuzz)
  cargo test --release --workspace "${options[@]}" --no-fail-fast --lib "$@"
}

# Builds the program and the tests. With --workspace, cargo reuses the program's libraries: for a single package it
# would resolve other features and rebuild them.
build_tests() {
  cargo build --release --locked --workspace --bins --test '*'
  if wants unit || wants fuzz; then
    crate_tests --no-run
    cargo test --release --workspace --bins --no-run
  fi
}

# test_binary NAME ARGUMENT...: runs the test target NAME of any crate.
test_binary() { cargo test --release --workspace --test "$@"; }

unit() {
  local file targets=(--test first_build) status=0
  for file in {proto,cluster,broker,broker/*}/tests/*.rs; do
    [ ! -f "$file" ] || targets+=(--test "$(basename "$file" .rs)")
  done
  crate_tests || status=1
  cargo test --release --workspace --no-fail-fast --bins "${targets[@]}" || status=1
  return "$status"
}

simulation() { test_binary simulation; }
conformance() { test_binary conformance; }
durability() { test_binary durability; }
single() { WARREN_NODES=1 conformance; }

seeds() {
  SIMULATION_SEEDS=${SIMULATION_SEEDS:-5000} SIMULATION_S=${SIMULATION_S:-240} test_binary simulation -- \
    random_seeds_violate_no_invariant --exact --nocapture
}

fuzz() {
  local new=$WORK/corpus log=$WORK/fuzz-run.log runs target
  cargo fuzz --version || cargo install --locked cargo-fuzz --target-dir "$CARGO_TARGET_DIR/tools"
  for target in frame amqp10; do
    mkdir -p "$new/$target"
    # cargo-fuzz needs nightly flags, which RUSTC_BOOTSTRAP enables on the stable compiler. New inputs go to the first
    # directory; the seeds in the second are only read.
    RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz \
      cargo fuzz run --fuzz-dir broker/fuzz "$target" --sanitizer none "$new/$target" "broker/fuzz/corpus/$target" \
      -- -max_total_time=$(((${FUZZ_S:-20} + 1) / 2)) -artifact_prefix="$WORK/" -verbosity=0 -print_final_stats=1 2>&1 |
      tee "$log"
    runs=$(awk '/^stat::number_of_executed_units:/ { print $2 }' "$log")
    [ "${runs:-0}" -gt 0 ] || die "The fuzzer has tried no input"
    echo "1 passed, 0 failed"
  done
  FUZZ_CASES=${FUZZ_CASES:-2000} crate_tests -- clients_can_send_anything
}

chaos() {
  local status=0 runner="${AS_ROOT[*]/%/ env WARREN_BIN=$WARREN_BIN}"
  test_binary chaos --config "target.'cfg(unix)'.runner='${runner:-env}'" -- --test-threads=2 || status=1
  tests/chaos/run.sh || status=1
  return "$status"
}

# addresses HOST PORT: the addresses of three nodes, with commas.
addresses() { seq -s , -f "$1:%.0f" "$2" $(($2 + 2)); }

# cluster_up NAME: starts three nodes with TLS for a suite, and exports their addresses.
cluster_up() {
  export WARREN_CLUSTER_DIR=$WORK/$1.cluster WARREN_CLUSTER_BASE=27101 WARREN_AMQP_BASE=25872 WARREN_TLS_BASE=25922
  export WARREN_HTTP_BASE=25942 WARREN_METRICS_BASE=25962 WARREN_HTTPS_BASE=25972
  WARREN_TEST_AMQP=$(addresses 127.0.0.1 $WARREN_AMQP_BASE)
  WARREN_TEST_AMQPS=$(addresses localhost $WARREN_TLS_BASE)
  WARREN_TEST_HTTP=$(addresses 127.0.0.1 $WARREN_HTTP_BASE)
  WARREN_TEST_HTTPS=$(addresses localhost $WARREN_HTTPS_BASE)
  WARREN_TEST_METRICS=$(addresses 127.0.0.1 $WARREN_METRICS_BASE)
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

console() {
  cp -r tests/console "$WORK/console"
  (cd "$WORK/console" && npm ci --no-audit --no-fund)
  cluster_up console
  WARREN_TEST_SHOTS=$WORK/shots live node "$WORK/console/run.js"
}

hostile() {
  # The nodes have a low limit on open files, and the memory limits that are the defaults on a machine with 512 MiB.
  (ulimit -n 1024 && WARREN_LIMITS_MEMORY_HIGH_WATERMARK=307MiB WARREN_LIMITS_CLIENT_MEMORY_MAX=77MiB cluster_up hostile)
  cluster_up hostile
  live python3 -B tests/hostile/hostile.py
}

image() { "${AS_ROOT[@]}" env "PATH=$PATH" "HOME=$HOME" tests/image/run.sh "${WARREN_TEST_PROGRAM:-$WARREN_BIN/warren}"; }

# packages SUITE: prints the Debian packages that it needs and that are missing.
packages() {
  case $1 in interop | console | hostile | image) missing openssl openssl ;; esac
  case $1 in interop | chaos | hostile | image) missing python3 python3 ;; esac
  case $1 in interop | console | image) missing node nodejs; missing npm npm ;; esac
  case $1 in interop | chaos | image) missing ip iproute2; python3 -c 'import ensurepip' 2>/dev/null || echo python3-venv ;; esac
  case $1 in
    console) missing chromium chromium ;;
    image) missing dockerd docker.io; missing docker-compose docker-compose; missing debootstrap debootstrap
      missing curl curl ;;
    chaos) missing mkfs.ext4 e2fsprogs; missing mount mount; missing strace strace; missing iptables iptables
      missing ping iputils-ping ;;
    interop) missing go golang-go; missing javac default-jdk-headless; missing mvn maven; missing amqp-publish amqp-tools
      missing python3-config python3-dev; pkg-config --exists openssl || echo libssl-dev ;;
  esac
}

# root_for SUITE: asks for the password of sudo, if the suite needs it.
root_for() { case $1 in chaos | image) need_root "mount disks and make network namespaces for the suite $1" ;; esac; }

for name in "${wanted[@]}"; do root_for "$name"; done
prepare_build
# shellcheck disable=SC2046 # a list of words
install $(for name in "${wanted[@]}"; do packages "$name"; done | tr ' ' '\n' | sort -u)
build 'Warren and its tests' build_tests
export WARREN_BIN=$CARGO_TARGET_DIR/release

began=$SECONDS
for name in "${wanted[@]}"; do
  # If sudo refuses now, only that suite fails.
  (root_for "$name") || true
  suite "$name"
done
[ "$failed" -eq 0 ] || printf '%s\n' "${failed_names[@]}" "Logs: $WORK"
echo "The suites took $((SECONDS - began)) s"
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ] || exit 1
