#!/usr/bin/env bash
# Builds the program as it is shipped: with the profile `release`, and optimized for what it does under load.
# It builds a program that counts its branches, runs some of the benchmark's workloads on three nodes of that, and builds
# again with the counts and with fat LTO. The result needs about an eighth less processor time for a message.
# That takes more than twice as long as `cargo build --release`, which needs none of this.
# Prints the directory of the result, `shipped` in the target directory. For an unchanged tree, it builds nothing again.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source-path=SCRIPTDIR source=prepare.sh
. "$TOP/deploy/prepare.sh"

# What the training leaves out is optimized for size, so it has each protocol. tests/bench/compare.sh and mqtt.sh
# explain the letters. The other workloads are left for judging the result.
TRAINING=bcgjluwDGMST
MQTT_TRAINING=bcf

# Sets PROFDATA to the tool that merges the counts. It must belong to the compiler's version of LLVM.
find_profdata() {
  local version
  version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  PROFDATA=$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata
  [ ! -x "$PROFDATA" ] || return 0
  if ! command -v "llvm-profdata-$version" >/dev/null; then
    ! rustup component add llvm-tools 2>/dev/null || return 0
    install "llvm-$version"
  fi
  PROFDATA=llvm-profdata-$version
}

# build_with WHAT FLAG [LAST_FLAG]: builds all crates with FLAG, and links the program with LAST_FLAG too. Naming the
# target keeps FLAG from build scripts.
# For a program that counts, rustc would link unused functions too, and deploy/c++ has left out what some of those call.
build_with() {
  BUILD_PROFILE=$HOST/release
  RUSTFLAGS="${RUSTFLAGS:-} $2" build "$1" \
    cargo rustc --release --locked --package warren-broker --bin warren --target "$HOST" -- -Clink-arg=-Wl,--gc-sections "${@:3}"
}

train() {
  local bench=$TOP/tests/bench options=(--only warren --rounds 1 --seconds 2 --warmup 0)
  export WARREN_BIN=$WORK/instrumented WARREN_BENCH_DIR=$WORK/bench
  "$bench/compare.sh" --out "$WORK/runs" "${options[@]}" --workloads "$TRAINING" &&
    "$bench/mqtt.sh" --out "$WORK/runs" "${options[@]}" --workloads "$MQTT_TRAINING" --sync-ms 0 --spread
}

case ${1:-} in
  '') ;;
  -h | --help) usage; exit 0 ;;
  *) usage >&2; exit 64 ;;
esac
prepare_build
HOST=$(rustc -vV | sed -n 's/^host: //p')
WORK=$(realpath -m "$CARGO_TARGET_DIR/shipped")
BUILT=$CARGO_TARGET_DIR/$HOST/release/warren

build_with 'the program that counts' "-Cprofile-generate=$WORK/counts"
if ! cmp -s "$BUILT" "$WORK/instrumented/warren" || [ ! -e "$WORK/warren" ]; then
  find_profdata
  rm -rf "$WORK"
  command install -D "$BUILT" "$WORK/instrumented/warren"
  say "Running the workloads ..."
  (train) >"$WORK/training.log" 2>&1 || die "A workload has failed: $WORK/training.log"
  "$PROFDATA" merge --output "$WORK/counts.profdata" "$WORK/counts"
  build_with 'the shipped program' "-Cprofile-use=$WORK/counts.profdata" -Clto=fat
  cp "$BUILT" "$WORK/warren"
fi
echo "$WORK"
