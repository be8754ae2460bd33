#!/usr/bin/env bash
# The speed and memory of a backup and its restore, beside the speed at which the same disk writes and syncs a file.
#   backup.sh DIR [MESSAGES [BYTES]]
# Default: 1,000,000 messages of 1,024 bytes in one queue of three nodes. Writes DIR/backup.md.
# The environment: see brokers.sh.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source-path=SCRIPTDIR source=brokers.sh
. "$TOP/tests/bench/brokers.sh"

out=${1:-} messages=${2:-1000000} size=${3:-1024} nodes=3 spread=0 broker=warren
[[ $out == [^-]* && $messages$size =~ ^[0-9]+$ ]] || { usage >&2; exit 64; }
file=$BENCH/backup

# memory_kib: the anonymous memory of all nodes.
memory_kib() { awk '/^RssAnon:/ { sum += $2 } END { print sum }' "${statuses[@]}"; }

# row TITLE COMMAND...: runs a command that reads or writes all of $file.
row() {
  local title=$1 began=$EPOCHREALTIME before peak now job
  shift
  before=$(memory_kib) peak=$before
  "$@" >>"$out/runs/log" 2>&1 &
  job=$!
  while kill -0 $job 2>/dev/null; do
    now=$(memory_kib) peak=$((now > peak ? now : peak))
    sleep 0.05
  done
  wait $job || die "$title has failed: $out/runs/log"
  awk -v title="$title" -v began="$began" -v ended="$EPOCHREALTIME" -v bytes="$(stat -c %s "$file")" -v kib=$((peak - before)) \
    'BEGIN { printf "| %s | %.1f | %.0f | %.0f |\n", title, ended - began, bytes / (ended - began) / 2^20, kib / 1024 }'
}

prepare warren
start warren
mapfile -t statuses < <(pids_of warren | sed 's|.*|/proc/&/status|')
perf "$out/runs/fill" --publish-only --persistent --confirm 1000 --messages "$messages" --size "$size"
[ "$failed" -eq 0 ] || die "The queue was not filled: $out/runs/fill.err"
sync
{
  echo "| $messages x $size B | s | MiB/s | more memory of all nodes, MiB |"
  echo '|---|---|---|---|'
  row backup "$TOP/deploy/cluster.sh" ctl backup "$file"
  row 'the disk: a copy of that file' dd "if=$file" "of=$file.copy" bs=1M conv=fsync
  row restore "$TOP/deploy/cluster.sh" ctl restore "$file" --queue perf-1 --as restored
} >"$out/backup.md"
rm "$file" "$file.copy"
stop warren
cat "$out/backup.md"
