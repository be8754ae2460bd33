# Sourced by brokers.sh: gives each node a volume or a share of the processors of its own. Both need root and version 1 of
# control groups.
# shellcheck shell=bash disable=SC2154 # the sourcing script sets these variables

CGROUPS=/sys/fs/cgroup
# A cloud's default volume: requests and bytes per second.
VOLUME_IOPS=3000 VOLUME_BYTES=$((125 << 20))
VOLUME_SIZE=3G

can_limit() { [ -w $CGROUPS/blkio/blkio.throttle.write_iops_device ] && [ -w $CGROUPS/cpu/cgroup.procs ]; }

# throttle DEVICE REQUESTS BYTES: limits its reads and its writes per second. 0 removes a limit.
throttle() {
  local numbers direction
  numbers=$(<"/sys/block/${1##*/}/dev")
  for direction in read write; do
    echo "$numbers $2" >"$CGROUPS/blkio/blkio.throttle.${direction}_iops_device"
    echo "$numbers $3" >"$CGROUPS/blkio/blkio.throttle.${direction}_bps_device"
  done
}

# Mounts an empty volume for each node at $BENCH/volumes/N. They lie in memory, so that they share no disk.
mount_volumes() {
  local n image device
  can_limit || die "Volumes need root and version 1 of control groups"
  for n in $(seq "$nodes"); do
    image=$(mktemp -p /dev/shm)
    truncate -s $VOLUME_SIZE "$image"
    mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$image"
    mkdir -p "$BENCH/volumes/$n"
    mount -o loop "$image" "$BENCH/volumes/$n"
    rm "$image"
    mkdir "$BENCH/volumes/$n/data"
    device=$(findmnt -no SOURCE "$BENCH/volumes/$n")
    throttle "$device" $VOLUME_IOPS $VOLUME_BYTES
  done
}

unmount_volumes() {
  local volume device
  for volume in "$BENCH"/volumes/*; do
    device=$(findmnt -no SOURCE "$volume") || continue
    throttle "$device" 0 0
    umount --lazy "$volume"
  done
}

# limit_processors PERCENT PID...: each of these processes gets so many hundredths of a core.
limit_processors() {
  local percent=$1 pid group
  can_limit || die "Shares of the processors need root and version 1 of control groups"
  for pid in "${@:2}"; do
    group=$CGROUPS/cpu/warren-bench-$pid
    mkdir "$group"
    # The period is short, so that a node that has used up its share pauses for far less than an election takes.
    echo 20000 >"$group/cpu.cfs_period_us"
    echo $((200 * percent)) >"$group/cpu.cfs_quota_us"
    echo "$pid" >"$group/cgroup.procs"
  done
}

# Removes the control groups whose processes have ended.
remove_processor_limits() { rmdir $CGROUPS/cpu/warren-bench-* 2>/dev/null || true; }
