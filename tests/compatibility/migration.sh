#!/usr/bin/env bash
# Moves virtual hosts from a RabbitMQ 4 and from a RabbitMQ 3 to three nodes of Warren: migration.sh WARREN [OPTION...]
# WARREN is the path of `warren`, and the options are those of migration.py. It runs as root, in a network namespace of its own.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=../support/servers.sh
. "$TOP/tests/support/servers.sh"

# shellcheck disable=SC2317,SC2329 # prepare_servers calls it
make_rabbitmq3() { make_rabbitmq bookworm; }

prepare_servers "$@"
PYTHONPATH=$PYTHONPATH:$TOP/tests/oracle isolated_python "$TOP/tests/compatibility/migration.py" "${@:2}" || exit
