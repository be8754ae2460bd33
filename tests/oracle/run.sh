#!/usr/bin/env bash
# Runs the same programs on a RabbitMQ and on three nodes of Warren, and compares: run.sh WARREN [--no-shrink] [CASE...]
# WARREN is the path of `warren`. A case is a seed, a range of seeds such as 100-199, a name from regressions.py, a program
# as a failure prints it, `fields` for the HTTP API, or `log`. It runs as root, in a network namespace of its own.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../support/servers.sh
. "$TOP/tests/support/servers.sh"

prepare_servers "$@"
isolated_python "$TOP/tests/oracle/oracle.py" "${@:2}" || exit
