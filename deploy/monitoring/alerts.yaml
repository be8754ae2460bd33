# Alert rules for Prometheus. ../guide/monitoring.md says what to do about each.
groups:
  - name: warren
    rules:
      - alert: WarrenNodeDown
        expr: up{job="warren"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: WarrenQueueWithoutMajority
        expr: warren_queues_without_majority > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of {{ $value }} queues"
      - alert: WarrenNodeWithoutMajority
        expr: warren_no_majority > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} hears no majority of its cluster, and serves no clients"
      - alert: WarrenTooFewReplicas
        expr: warren_queues_under_replicated > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} queues have too few replicas, as {{ $labels.instance }} sees it"
      - alert: WarrenZoneHasMajority
        expr: warren_groups_with_zone_majority > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} queues, or the whole cluster of {{ $labels.instance }}, would stop without one zone"
      - alert: WarrenReplicasDoNotSettle
        expr: warren_moves + warren_reconciliation_paused > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "In the cluster of {{ $labels.instance }}, replicas have been moving or reconciliation has been paused for an hour"
      - alert: WarrenQueueCrashed
        expr: warren_crashed_replicas > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} have crashed and stay down"
      - alert: WarrenMessagesLost
        expr: warren_lost_entries_total > 0
        labels: { severity: critical }
        annotations:
          summary: "Queues on {{ $labels.instance }} have lost {{ $value }} damaged log entries"
      - alert: WarrenSlowSyncs
        expr: histogram_quantile(0.9, rate(warren_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A tenth of the syncs on {{ $labels.instance }} take longer than 100 ms"
      - alert: WarrenDiskSick
        expr: warren_disk_sick > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs or is far slower than the others, and the node has given up leading"
      - alert: WarrenDiskHangs
        expr: warren_log_write_age_seconds > 10
        labels: { severity: critical }
        annotations:
          summary: "A write to the log of {{ $labels.instance }} has not ended for {{ $value }} s"
      - alert: WarrenDiskFills
        expr: predict_linear(rabbitmq_disk_space_available_bytes[1h], 4 * 3600) < rabbitmq_disk_space_available_limit_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "At this rate the disk of {{ $labels.instance }} blocks all publishers within four hours"
      - alert: WarrenPublishersBlocked
        expr: rabbitmq_alarms_free_disk_space_watermark + rabbitmq_alarms_memory_used_watermark > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is short of memory or disk space, and all publishers wait"
      - alert: WarrenMessagesWaitLong
        expr: warren_longest_wait_seconds > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "In a queue that {{ $labels.instance }} leads, a message has waited {{ $value | humanizeDuration }} for a worker"
      - alert: WarrenCertificateExpires
        expr: warren_certificate_expiry_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within two weeks, or has expired"
      - alert: WarrenClockOff
        expr: warren_clock_skewed > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is 10 s or more off from the other nodes"
