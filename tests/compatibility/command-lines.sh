#!/usr/bin/env bash
# Runs the lines of command-lines.txt with the tools in a directory, and shows those with an unexpected exit status.
#   tests/compatibility/command-lines.sh DIRECTORY [PORT]
# DIRECTORY contains rabbitmqctl, rabbitmq-diagnostics, rabbitmq-plugins, rabbitmq-queues and rabbitmq-upgrade: those of
# RabbitMQ, or links to `warren`. PORT (5672) is the AMQP port of their node. The last line is `N passed, N failed`.
set -euo pipefail

[ -x "${1:-}/rabbitmqctl" ] || { sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; exit 64; }
PATH=$(realpath "$1"):$PATH
export PATH PORT=${2:-5672} V="lines.$$" U="user.$$"
unset NOT_SET

passed=0 failed=0
while read -r expected line; do
  case $expected in '' | '#') continue ;; esac
  status=0
  output=$(sh -c "$line" 2>&1 </dev/null) || status=$?
  if [ "$status" = "$expected" ] || { [ "$expected" = ! ] && [ "$status" -ne 0 ]; }; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1))
    printf '%s, not %s: %s\n%s\n' "$status" "$expected" "$line" "$(head -n 5 <<<"$output" | sed 's/^/    /')"
  fi
done <"$(dirname "${BASH_SOURCE[0]}")/command-lines.txt"
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
