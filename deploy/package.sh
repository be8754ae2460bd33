#!/usr/bin/env bash
# Makes what is shipped: deploy/package.sh WHAT... [--program FILE] [--out DIR] [--name NAME]
#   image      a container image, tagged NAME, NAME:4-management and NAME:4-management-alpine; needs Docker
#   deb        DIR/warren_VERSION_ARCHITECTURE.deb
#   tar        DIR/warren-VERSION-linux-ARCHITECTURE.tar.gz, to unpack in /usr/local
#   programs   DIR/programs: the files that the Dockerfile adds to its base
# --program  a `warren` that is built already. Without it, the script builds one with the profile `release`, and for the
#            image also rabbitmqadmin. With it, the image gets a rabbitmqadmin that lies beside FILE.
# --out      the default is `packages` in the target directory.  --name: the default is `warren`.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source-path=SCRIPTDIR source=prepare.sh
. "$TOP/deploy/prepare.sh"

CARGO_DEB=cargo-deb@3.8.0
RABBITMQADMIN=rabbitmqadmin@2.35.0
TOOLS=(rabbitmqctl rabbitmq-{diagnostics,plugins,queues,streams,upgrade})
VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' "$TOP/Cargo.toml")
umask 022

wanted=() program='' out='' name=warren
while [ $# -gt 0 ]; do
  case $1 in
    image | deb | tar | programs) wanted+=("$1") ;;
    --program) program=$(realpath -e "${2:?}") || exit; shift ;;
    --out) out=$(realpath -m "${2:?}"); shift ;;
    --name) name=${2:?}; shift ;;
    -h | --help) usage; exit 0 ;;
    *) say "Unknown argument: $1"; usage >&2; exit 64 ;;
  esac
  shift
done
[ ${#wanted[@]} -gt 0 ] || { usage >&2; exit 64; }
wants() { is_in "$1" "${wanted[@]}"; }
! wants image || docker version >/dev/null || die "The image needs a running Docker that this user may use"

if [ -z "$program" ]; then
  prepare_build
  BUILD_PROFILE=release
  build 'the shipped program' cargo build --release --locked --package warren-broker
  program=$CARGO_TARGET_DIR/release/warren
  if wants image || wants programs; then
    # RabbitMQ's image has this client of the HTTP API, and scripts run it inside the container.
    build rabbitmqadmin cargo install --locked --root "$CARGO_TARGET_DIR/tools" "$RABBITMQADMIN"
    cp "$CARGO_TARGET_DIR/tools/bin/rabbitmqadmin" "$CARGO_TARGET_DIR/release/"
  fi
fi
TARGET=${CARGO_TARGET_DIR:-$HOME/.cache/warren-target}
out=${out:-$TARGET/packages}
mkdir -p "$out"
STAGE=$(mktemp -d)
trap 'rm -rf "$STAGE"' EXIT
# shellcheck disable=SC2046 # a list of words
install $(missing strip binutils)

# put MODE FROM TO: copies a file, and makes the directories for it.
put() { command install -D -m "$@"; }

# image_files DIR: the programs as they lie in the image.
image_files() {
  local admin=${program%/*}/rabbitmqadmin licence library
  put 755 --strip "$program" "$1/usr/local/bin/warren"
  # The base may lack OpenSSL. If Debian's package is installed too, the loader prefers it to these copies.
  for library in $(ldd "$program" | awk '$1 ~ /^lib(ssl|crypto)\./ { print $3 }'); do
    put 644 "$library" "$1/usr/lib/${library##*/}"
  done
  for licence in /usr/share/doc/libssl3*/copyright; do
    [ ! -e "$licence" ] || put 644 "$licence" "$1/usr/share/doc/warren/openssl-copyright"
  done
  [ -x "$admin" ] || { say "The image has no rabbitmqadmin, because there is no $admin"; return; }
  put 755 --strip "$admin" "$1/usr/local/libexec/rabbitmqadmin"
  put 755 "$TOP/deploy/image/rabbitmqadmin" "$1/usr/local/bin/rabbitmqadmin"
  for licence in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"${RABBITMQADMIN/@/-}"/LICENSE*; do
    [ ! -e "$licence" ] || put 644 "$licence" "$1/usr/share/doc/rabbitmqadmin/${licence##*/}"
  done
  # It loads the CA certificates even for plain HTTP.
  put 644 /etc/ssl/certs/ca-certificates.crt "$1/etc/ssl/certs/ca-certificates.crt"
}

# prefix_files DIR: what a package has below /usr, and the tarball below /usr/local.
prefix_files() {
  local manuals=$STAGE/manuals link
  put 755 --strip "$program" "$1/bin/warren"
  put 755 "$TOP/deploy/image/rabbitmq-server" "$1/sbin/rabbitmq-server"
  mkdir -p "$1/share/man/man1"
  for link in "${TOOLS[@]}"; do ln -s ../bin/warren "$1/sbin/$link"; done
  "$program" --write-manuals "$manuals"
  for link in warren warrenctl warren-perf; do
    [ "$link" = warren ] || ln -s warren "$1/bin/$link"
    gzip -9n <"$manuals/man/$link.1" >"$1/share/man/man1/$link.1.gz"
    put 644 "$manuals/bash/$link.bash" "$1/share/bash-completion/completions/$link"
    put 644 "$manuals/fish/$link.fish" "$1/share/fish/vendor_completions.d/$link.fish"
    put 644 "$manuals/zsh/_$link" "$1/share/zsh/vendor-completions/_$link"
  done
  put 644 "$TOP/deploy/warren.toml" "$1/share/doc/warren/warren.toml"
  put 644 -t "$1/share/doc/warren/guide" "$TOP"/deploy/guide/*.md
}

make_programs() { rm -rf "$out/programs" && image_files "$out/programs"; }

make_image() {
  local release
  # The program needs a C library that is not older than this machine's.
  release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  grep -qx ID=debian /etc/os-release || release=stable
  image_files "$STAGE/image/programs"
  (cd "$TOP" && cp -R --parents LICENSE deploy/image "$STAGE/image")
  { sed '/^FROM rust/,$d' "$TOP/deploy/Dockerfile" && echo 'COPY programs/ /'; } >"$STAGE/image/Dockerfile"
  docker build --quiet --build-arg "BASE=debian:$release-slim" \
    --tag "$name" --tag "$name:4-management" --tag "$name:4-management-alpine" "$STAGE/image"
}

make_tar() {
  local base
  base=warren-$VERSION-linux-$(uname -m)
  prefix_files "$STAGE/$base"
  put 644 "$TOP/LICENSE" "$STAGE/$base/share/doc/warren/LICENSE"
  put 644 "$TOP/deploy/package/warren.toml" "$STAGE/$base/etc/warren/warren.toml"
  put 644 "$TOP/deploy/package/warren.service" "$STAGE/$base/lib/systemd/system/warren.service"
  put 644 "$TOP/deploy/package/warren.sysusers" "$STAGE/$base/lib/sysusers.d/warren.conf"
  tar -C "$STAGE" --owner 0 --group 0 -czf "$out/$base.tar.gz" "$base"
  echo "$out/$base.tar.gz"
}

make_deb() {
  PATH=$PATH:$HOME/.cargo/bin
  # shellcheck disable=SC2046 # a list of words
  install $(missing dpkg-shlibdeps dpkg-dev)
  install_tool "$CARGO_DEB"
  # The manifest names the files below `target/release`.
  prefix_files "$STAGE/deb/release/usr"
  printf 'warren (%s-1) unstable; urgency=medium\n\n  * Warren %s.\n\n -- %s  %s\n' "$VERSION" "$VERSION" \
    "$(sed -n 's/^maintainer = "\(.*\)"/\1/p' "$TOP/broker/Cargo.toml")" "$(date -Ru -r "$program")" |
    gzip -9n >"$STAGE/deb/release/usr/share/doc/warren/changelog.Debian.gz"
  (cd "$TOP" && CARGO_TARGET_DIR=$STAGE/deb cargo deb --package warren-broker --no-build --no-strip --output "$out/")
}

for what in "${wanted[@]}"; do "make_$what"; done
