# Alerts for Prometheus. What each one means, and what to do: docs/operating/recover.md, "Alarms".
#
#   rule_files: [alerts.yml]
#
# The job is called `sloop`, as in docs/reference/metrics.md. "page": act now. "ticket": act in the next days.
groups:
  - name: sloop
    rules:
      - alert: SloopClusterDown
        expr: max by (job) (up{job="sloop"}) == 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "No node of the cluster responds."}

      - alert: SloopNodeDown
        expr: max by (job) (sloop_members{liveness="down"}) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value }} nodes are down."}

      - alert: SloopRequestsFail
        expr: sum by (job) (rate(sloop_quorum_failures_total[1m])) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value | humanize }} requests a second fail: too few copies respond in time."}

      - alert: SloopRequestsSlow
        expr: >
          histogram_quantile(0.99, sum by (job, kind, le)
          (rate(sloop_operation_duration_seconds_bucket{kind=~"get|put|delete"}[5m]))) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "One {{ $labels.kind }} in a hundred takes more than {{ $value | humanizeDuration }}."}

      - alert: SloopOverloaded
        expr: sum by (job, instance) (rate(sloop_operations_total{outcome="overloaded"}[1m])) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests a second."}

      - alert: SloopDeadlinesMissed
        expr: >
          sum by (job) (rate(sloop_deadlines_total{class="tight", outcome="missed"}[5m]))
          / sum by (job) (rate(sloop_deadlines_total{class="tight"}[5m])) > 0.001
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value | humanizePercentage }} of the requests with a deadline below 50 ms miss it."}

      - alert: SloopHedgesDenied
        expr: sum by (job, instance) (rate(sloop_hedges_denied_total{cause="budget"}[1m])) > 0
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} waits for slow owners: its budget of hedges is used up."}

      - alert: SloopCoreSaturated
        expr: avg_over_time(sloop_core_saturated[1m]) > 0.5
        for: 1m
        labels: {severity: ticket}
        annotations: {summary: "Core {{ $labels.core }} of {{ $labels.instance }} gets more work than it can do."}

      - alert: SloopLogFailed
        expr: sum by (job, instance) (sloop_wal_failures_total) > 0
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} takes no writes on a core: its log has failed."}

      - alert: SloopStoreFails
        expr: >-
          sum by (job, instance) (increase(sloop_flush_failures_total[5m])) > 0
          or min by (job, instance) (sloop_data_disk_writable_bytes) == 0
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} cannot write to its LSM tree."}

      - alert: SloopStoreDamaged
        expr: sloop_store_corrupt > 0
        labels: {severity: ticket}
        annotations: {summary: "A part of the store of {{ $labels.instance }} is damaged: restart the node."}

      - alert: SloopDiskNearlyFull
        expr: sloop_data_disk_writable_bytes / sloop_data_disk_size_bytes < 0.2
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the data disk of {{ $labels.instance }} is left for puts."

      - alert: SloopNodesDisagree
        expr: max by (job) (sloop_layout_number) != min by (job) (sloop_layout_number)
        for: 1m
        labels: {severity: page}
        annotations: {summary: "Some nodes do not use layout {{ $value }}: they do not hear of the others."}

      - alert: SloopCertificateExpires
        expr: min by (job, instance) (sloop_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: ticket}
        annotations: {summary: "A certificate that {{ $labels.instance }} depends on expires in {{ $value | humanizeDuration }}."}

      - alert: SloopReloadFailed
        expr: sloop_config_last_reload_successful == 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} goes on with its old tokens, secrets and certificates."}

      - alert: SloopClocksDiffer
        expr: max by (job, peer) (abs(sloop_clock_offset_seconds)) > 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "The clock of {{ $labels.peer }} differs by {{ $value | humanizeDuration }}."}

      - alert: SloopOutOfSync
        expr: max by (job, instance) (sloop_out_of_sync_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} and another owner differ for {{ $value | humanizeDuration }}."}

      - alert: SloopNotProvenInSync
        expr: max by (job, instance) (sloop_in_sync_age_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} was last proven in sync {{ $value | humanizeDuration }} ago."}

      - alert: SloopHintsStay
        expr: >
          sum by (job, instance) (sloop_hints) > 0
          unless on (job) max by (job) (sloop_members{liveness="down"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot deliver {{ $value }} hints, though all nodes are up."}

      - alert: SloopChangeStuck
        expr: >
          max by (job) (sloop_layout_change_step) > 0
          and on (job) sum by (job) (rate(sloop_transfer_bytes_total[15m])) == 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "A layout change is in progress, and no data has moved for 15 minutes."}

      - alert: SloopCleanupStuck
        expr: >
          sum by (job, instance) (sloop_cleanup_partitions) > 0
          unless on (job) max by (job) (sloop_layout_change_step) > 0
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} still has {{ $value }} partitions that it does not own."}

      - alert: SloopTombstonesStay
        expr: max by (job) (sloop_tombstone_collection_lag_seconds) > 6 * 3600
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "Garbage collection is {{ $value | humanizeDuration }} behind."}

      - alert: SloopCoreStalls
        expr: sum by (job, instance, core) (rate(sloop_core_stalls_total[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "Core {{ $labels.core }} of {{ $labels.instance }} often stops for 200 ms or longer."}

      - alert: SloopLogLinesLost
        expr: sum by (job, instance) (rate(sloop_log_lines_lost_total[5m])) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} loses log lines: nobody reads its standard error."}
