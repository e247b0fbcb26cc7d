# Prometheus alert rules for sloop. docs/operating/monitoring.md explains each alert and how to respond to it.
#
#   rule_files: [alerts.yml]
#
# The rules expect the job name `sloop`. Severity `page` needs immediate action; `ticket` can wait a few days.
groups:
  - name: sloop
    rules:
      - alert: SloopClusterDown
        expr: max by (job) (up{job="sloop"}) == 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "No node in the cluster is reachable."}

      - alert: SloopNodeDown
        expr: max by (job) (sloop_members{liveness="down"}) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value }} node(s) are down."}

      - alert: SloopRequestsFail
        expr: sum by (job) (rate(sloop_quorum_failures_total[1m])) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value | humanize }} requests per second are failing to reach a quorum."}

      - alert: SloopRequestsSlow
        expr: >
          histogram_quantile(0.99, sum by (job, kind, le)
          (rate(sloop_operation_duration_seconds_bucket{kind=~"get|put|delete"}[5m]))) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "p99 latency of {{ $labels.kind }} requests is {{ $value | humanizeDuration }}."}

      - alert: SloopOverloaded
        expr: sum by (job, instance) (rate(sloop_operations_total{outcome="overloaded"}[1m])) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} is rejecting {{ $value | humanize }} requests per second."}

      - alert: SloopDeadlinesMissed
        expr: >
          sum by (job) (rate(sloop_deadlines_total{class="tight", outcome="missed"}[5m]))
          / sum by (job) (rate(sloop_deadlines_total{class="tight"}[5m])) > 0.001
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value | humanizePercentage }} of requests with a deadline under 50 ms miss it."}

      - alert: SloopHedgesDenied
        expr: sum by (job, instance) (rate(sloop_hedges_denied_total{cause="budget"}[1m])) > 0
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has exhausted its hedging budget."}

      - alert: SloopCoreSaturated
        expr: avg_over_time(sloop_core_saturated[1m]) > 0.5
        for: 1m
        labels: {severity: ticket}
        annotations: {summary: "Core {{ $labels.core }} on {{ $labels.instance }} is saturated."}

      - alert: SloopLogFailed
        expr: sum by (job, instance) (sloop_wal_failures_total) > 0
        labels: {severity: page}
        annotations: {summary: "A core on {{ $labels.instance }} rejects writes: its write-ahead log failed."}

      - alert: SloopStoreFails
        expr: >-
          sum by (job, instance) (increase(sloop_flush_failures_total[5m])) > 0
          or min by (job, instance) (sloop_data_disk_writable_bytes) == 0
        labels: {severity: page}
        annotations: {summary: "The data disk of {{ $labels.instance }} is full or failing."}

      - alert: SloopStoreCorrupt
        expr: sloop_store_corrupt > 0 or increase(sloop_store_rebuilds_total[1d]) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has found corrupt data. Check its disk and `sloop cluster scrub`."}

      - alert: SloopCompactionBehind
        expr: avg_over_time(sloop_compaction_backpressure[5m]) > 0.25 and sloop_compaction_debt_bytes > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "Compaction debt is slowing down writes on {{ $labels.instance }}."}

      - alert: SloopFlushesStall
        expr: increase(sloop_flush_stall_seconds_total[5m]) > 5
        labels: {severity: page}
        annotations: {summary: "Flushes on {{ $labels.instance }} are waiting for compaction, so writes may stop."}

      # A mostly idle node can have a high ratio without any harm, so compaction must also write at least 10 MB/s.
      - alert: SloopWriteAmplification
        expr: >-
          rate(sloop_compaction_written_bytes_total[1h]) > 30 * rate(sloop_flush_written_bytes_total[1h])
          and rate(sloop_compaction_written_bytes_total[1h]) > 10e6
        for: 6h
        labels: {severity: ticket}
        annotations: {summary: "Compaction on {{ $labels.instance }} writes over 30 times as much as flushes do."}

      - alert: SloopSpaceAmplification
        expr: >-
          sum by (job, instance) (sloop_lsm_disk_bytes) - 2 * sum by (job, instance) (sloop_bytes)
          > 0.05 * sum by (job, instance) (sloop_data_disk_size_bytes)
        for: 2h
        labels: {severity: ticket}
        annotations: {summary: "The store on {{ $labels.instance }} takes more than twice the space of its live data."}

      - alert: SloopDiskNearlyFull
        expr: sloop_data_disk_writable_bytes / sloop_data_disk_size_bytes < 0.2
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the disk on {{ $labels.instance }} is available for puts."

      - alert: SloopNodesDisagree
        expr: max by (job) (sloop_layout_number) != min by (job) (sloop_layout_number)
        for: 1m
        labels: {severity: page}
        annotations: {summary: "Some nodes have not received layout {{ $value }}."}

      - alert: SloopCertificateExpires
        expr: min by (job, instance) (sloop_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: ticket}
        annotations: {summary: "A certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."}

      - alert: SloopReloadFailed
        expr: sloop_config_last_reload_successful == 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} failed to reload and is using its previous configuration."}

      - alert: SloopClocksDiffer
        expr: max by (job, peer) (abs(sloop_clock_offset_seconds)) > 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "The clock on {{ $labels.peer }} is off by {{ $value | humanizeDuration }}."}

      - alert: SloopOutOfSync
        expr: max by (job, instance) (sloop_out_of_sync_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has been out of sync for {{ $value | humanizeDuration }}."}

      - alert: SloopNotProvenInSync
        expr: max by (job, instance) (sloop_in_sync_age_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} was last confirmed in sync {{ $value | humanizeDuration }} ago."}

      - alert: SloopRegionLags
        expr: max by (job, region) (sloop_replication_lag_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "Some nodes may lack writes that region {{ $labels.region }} took over a minute ago."}

      - alert: SloopHintsStay
        expr: >
          sum by (job, instance) (sloop_hints) > 0
          unless on (job) max by (job) (sloop_members{liveness="down"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot deliver {{ $value }} hints, although all nodes are up."}

      - alert: SloopPaxosRecoveryStuck
        expr: sum by (job, instance) (sloop_paxos_partitions_recovering) > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} does not vote on linearizable keys in {{ $value }} partitions."}

      - alert: SloopChangeStuck
        expr: >
          max by (job) (sloop_layout_change_step) > 0
          and on (job) sum by (job) (rate(sloop_transfer_bytes_total[15m])) == 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "A layout change has transferred no data for 15 minutes."}

      - alert: SloopCleanupStuck
        expr: >
          sum by (job, instance) (sloop_cleanup_partitions) > 0
          unless on (job) max by (job) (sloop_layout_change_step) > 0
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has yet to delete {{ $value }} partitions that it handed off."}

      - alert: SloopTombstonesStay
        expr: max by (job) (sloop_tombstone_collection_lag_seconds) > 6 * 3600
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "Tombstone garbage collection is {{ $value | humanizeDuration }} behind."}

      - alert: SloopCoreStalls
        expr: sum by (job, instance, core) (rate(sloop_core_stalls_total[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "Core {{ $labels.core }} on {{ $labels.instance }} often stalls for 200 ms or more."}

      - alert: SloopLogLinesLost
        expr: sum by (job, instance) (rate(sloop_log_lines_lost_total[5m])) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} is dropping log lines: standard error is blocked."}
