#!/usr/bin/env bash
# Logins against real servers, and the same configuration files on a RabbitMQ: run.sh PROGRAM [PYTEST ARGUMENT...]
# It runs as root, in a network namespace of its own. What it fetches stays in ~/.cache/warren-logins.
# RabbitMQ is that of Debian's release forky, in a tree made with debootstrap. FRESH_MIRROR names another archive.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../../deploy/prepare.sh
. "$TOP/deploy/prepare.sh"

HERE=$TOP/tests/logins
PATH=$PATH:/usr/sbin:/sbin
export CACHE=$HOME/.cache/warren-logins

# cached NAME: runs make_NAME in the empty directory $CACHE/NAME, unless that same function has made it before.
cached() {
  local mark
  mark=$CACHE/$1.$(declare -f "make_$1" | cksum | cut -d ' ' -f 1)
  [ ! -e "$mark" ] || return 0
  rm -rf --one-file-system "${CACHE:?}/$1" "$CACHE/$1".*
  mkdir -p "$CACHE/$1"
  (cd "$CACHE/$1" && "make_$1") >"$CACHE/log" 2>&1 </dev/null || die "Could not make $CACHE/$1: $(tail "$CACHE/log")"
  touch "$mark"
}

make_python() { python3 -m venv . && bin/pip install pika==1.4.4 pytest==9.2.0 'pyjwt[crypto]==2.10.1'; }

# Unpacked with the libraries that the machine lacks, because an installation would start a server.
make_slapd() {
  local fetch=(apt-get install -yq --reinstall --download-only --no-install-recommends -o "Dir::Cache::archives=$PWD" slapd)
  { "${fetch[@]}" || { apt-get update -q && "${fetch[@]}"; }; } && printf '%s\n' ./*.deb | xargs -I {} dpkg -x {} .
}

make_playwright() { npm install --prefix . --no-audit --no-fund playwright-core@1.61.0; }

# Building it once saves that time in every run.
make_keycloak() {
  local version=26.7.3 sum=77657f30b7e90d70f727712ce1c967f430fd6a5e9f458d32d8c6df0635345f47
  curl -fsS -o dist "https://repo.maven.apache.org/maven2/org/keycloak/keycloak-quarkus-dist/$version/keycloak-quarkus-dist-$version.tar.gz" &&
    sha256sum -c <<<"$sum  dist" && tar -xzf dist --strip-components=1 && rm dist &&
    JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1 bin/kc.sh build --db=dev-file
}

make_rabbitmq() {
  debootstrap --variant=minbase forky . "${FRESH_MIRROR:-http://deb.debian.org/debian}" /usr/share/debootstrap/scripts/sid &&
    printf '#!/bin/sh\nexit 101\n' >usr/sbin/policy-rc.d && chmod +x usr/sbin/policy-rc.d &&
    DEBIAN_FRONTEND=noninteractive unshare --mount sh -c \
    'mount -t proc proc proc && chroot . apt-get install -yq --no-install-recommends rabbitmq-server ca-certificates'
}

[ $# -gt 0 ] || { usage >&2; exit 64; }
PROGRAM=$(realpath -e "$1")
WORK=$(mktemp -d "${TMPDIR:-/tmp}/warren-logins.XXXXXX")
export PROGRAM WORK
trap 'rm -rf --one-file-system "$WORK"' EXIT
for name in $(compgen -A function make_); do cached "${name#make_}"; done
cd "$HERE"
# All servers end with the namespace of their process ids.
# shellcheck disable=SC2016 # the inner shell expands it
unshare --net --pid --mount-proc --kill-child bash -c 'ip link set lo up && "$@"; exit' - \
  "$CACHE/python/bin/python" -B -m pytest -v -p no:cacheprovider -p no:logging --tb=short --basetemp "$WORK/cases" "${@:2}" || exit
