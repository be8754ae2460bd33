# Build prerequisites, for scripts to source: system packages, Rust, a compiler cache, one target directory.
# shellcheck shell=bash

say() { printf '%s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# missing COMMAND PACKAGE: prints PACKAGE if COMMAND is not installed.
missing() { command -v "$1" >/dev/null 2>&1 || printf '%s ' "$2"; }

# install PACKAGE...: installs the packages from Debian's archive, as root or through sudo.
install() {
  [ $# -gt 0 ] || return 0
  command -v apt-get >/dev/null || die "Please install: $*"
  local as=()
  if [ "$(id -u)" -ne 0 ]; then
    command -v sudo >/dev/null || die "Please install (there is no sudo to do it): $*"
    as=(sudo)
  fi
  say "Installing $* ..."
  local log; log=$(mktemp)
  # A machine that never updated its package lists finds no packages, so the second try updates them.
  if ! "${as[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends "$@" >"$log" 2>&1 &&
     ! { "${as[@]}" apt-get update -q && "${as[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends "$@"; } >"$log" 2>&1
  then
    tail -n 20 "$log" >&2
    rm -f "$log"
    die "Could not install: $*"
  fi
  rm -f "$log"
}

# Installs the packages that `cargo build` needs, and sets the target directory that all scripts share.
prepare_build() {
  local packages
  packages=$(missing clang clang; missing protoc protobuf-compiler; missing make make; missing g++ g++
             missing pkg-config pkg-config; missing ccache ccache)
  # bindgen needs libclang and its headers at build time.
  compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null || [ -n "${LIBCLANG_PATH:-}" ] || packages+=libclang-dev
  # shellcheck disable=SC2086 # a list of words
  install $packages

  command -v cargo >/dev/null || PATH=$PATH:$HOME/.cargo/bin
  command -v cargo >/dev/null || die "Rust is missing: see https://rustup.rs (1.91 or later)"
  export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/warren-target}
}

# Builds the program `warren` into $CARGO_TARGET_DIR/release. The first build takes minutes, so this prints the current
# step, the progress and an estimate of the remaining time. Later builds show cargo's own output.
build_program() {
  prepare_build
  local command=(cargo build --release --locked --workspace --bins --manifest-path "$TOP/Cargo.toml")
  if compgen -G "$CARGO_TARGET_DIR/release/warren" >/dev/null; then
    say "Building ..."
    "${command[@]}"
    return
  fi
  say "Building Warren and the libraries that it uses. Later builds only compile what has changed."
  local log pid status=0 began=$SECONDS
  log=$(mktemp)
  "${command[@]}" >"$log" 2>&1 &
  pid=$!
  while kill -0 $pid 2>/dev/null; do
    progress "$log" $((SECONDS - began))
    sleep 1
  done
  wait $pid || status=$?
  [ ! -t 2 ] || printf '\r\033[K' >&2
  if [ "$status" -eq 0 ]; then
    say "Built in $(minutes $((SECONDS - began)))"
  else
    # Hide cargo's progress lines.
    grep -vE '^ +(Compiling|Downloaded|Downloading|Locking|Updating) ' "$log" >&2 || true
  fi
  rm -f "$log"
  return "$status"
}

minutes() { if [ "$1" -lt 90 ]; then echo "$1 s"; else echo "$((($1 + 30) / 60)) min"; fi; }

# progress LOG SECONDS: prints a progress line SECONDS into a first build. Approximate shares of the build time:
# third-party crates 30 %, RocksDB 30 %, Warren's own crates the rest, most of it for the last two.
progress() {
  local crates begun groups own now percent what rest=''
  crates=$(grep -c '^name = ' "$TOP/Cargo.lock")
  begun=$(grep -c '^ *Compiling ' "$1" || true)
  # RocksDB's sources are compiled in groups. Each finished group leaves one large object file; the other objects are
  # small. `find` fails until RocksDB's directory exists.
  groups=$(find "$CARGO_TARGET_DIR"/release/build/librocksdb-sys-*/out -name '*.o' -size +100k 2>/dev/null | wc -l || true)
  own=$(grep -c '^ *Compiling warren-' "$1" || true)
  now=$(awk '/^ *Compiling / { crate = $2 } END { print crate }' "$1")
  percent=$((30 * begun / crates + 30 * groups / 6 + own))
  if [ "$groups" -ge 6 ] && grep -q 'Compiling warren-runtime' "$1"; then
    # The last two crates report no progress, so estimate by time: they take about a third of the build.
    LAST_BEGAN=${LAST_BEGAN:-$2}
    percent=$((66 + 66 * ($2 - LAST_BEGAN) / (LAST_BEGAN + 1)))
    [ "$percent" -lt 98 ] || percent=98
  fi
  what="compiling ${now:-nothing yet}"
  if [ "$groups" -lt 6 ] && grep -q 'Compiling librocksdb-sys' "$1"; then what="compiling RocksDB"; fi
  # No estimate of the remaining time in the first 20 seconds.
  [ "$2" -lt 20 ] || [ "$percent" -eq 0 ] || rest=", about $(minutes $(($2 * (100 - percent) / percent))) left"
  if [ -t 2 ]; then
    printf '\r\033[K%3d %%  %s%s' "$percent" "$what" "$rest" >&2
  elif [ $(($2 % 15)) -eq 0 ]; then
    say "$(printf '%3d %%  %s%s' "$percent" "$what" "$rest")"
  fi
}
