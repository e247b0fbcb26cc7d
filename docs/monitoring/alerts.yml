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

      - alert: SloopPartitionsLost
        expr: min by (job) (sloop_partitions_lost) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value }} partitions have no readable replica."}

      - alert: SloopPartitionsUnavailable
        expr: max by (job, kind) (sloop_partitions_without_quorum) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value }} partitions have no quorum for a {{ $labels.kind }}."}

      - alert: SloopPartitionsUnderReplicated
        expr: max by (job) (sloop_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} partitions have too few working replicas."}

      - alert: SloopNodeDown
        expr: max by (job, member) (sloop_health_finding{finding="node_down"}) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.member }} is down."}

      - alert: SloopNodeSlow
        expr: max by (job, member) (sloop_health_finding{finding="node_slow"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.member }} is slow: `sloop cluster status` gives the cause."}

      - alert: SloopNodeCritical
        expr: max by (job, member, finding) (sloop_health_finding{level="critical", member!=""}) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.member }} has the finding {{ $labels.finding }}: see `sloop cluster status`."}

      - alert: SloopNodeWarning
        expr: >
          max by (job, member, finding)
          (sloop_health_finding{level="warning", member!="", finding!~"node_down|node_slow"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.member }} has the finding {{ $labels.finding }}: see `sloop cluster status`."}

      # The rules above present the health that the nodes decide. Those below watch trends in other metrics.
      - alert: SloopStoreRebuilt
        expr: increase(sloop_store_rebuilds_total[1d]) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has repaired corrupt data. Check its disk."}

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

      - alert: SloopReloadFailed
        expr: sloop_config_last_reload_successful == 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} failed to reload and is using its previous configuration."}

      # Prometheus remembers the backups that a restarted node has forgotten. A new cluster has 30 hours for its first.
      - alert: SloopBackupMissing
        expr: >
          time() - max by (job) (max_over_time(sloop_last_backup_timestamp_seconds[30h])) > 30 * 3600
          and on (job) count by (job) (last_over_time(sloop_last_backup_timestamp_seconds[1d] offset 30h))
        labels: {severity: ticket}
        annotations: {summary: "No backup has succeeded for 30 hours."}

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

      # Libraries probe with CLIENT and with commands that Redis lacks, and then do without. A command's series appears
      # with its first rejection, which `increase` does not count.
      - alert: SloopRedisCommandsRejected
        expr: >
          sum by (job, command) (
            increase(sloop_redis_rejected_total{command!~"client|unknown"}[15m]) > 0
            or (
              sloop_redis_rejected_total{command!~"client|unknown"} > 0
              unless sloop_redis_rejected_total offset 15m
              and on (job, instance) sloop_redis_rejected_total offset 15m
            )
          )
        labels: {severity: ticket}
        annotations: {summary: "The Redis command {{ $labels.command }} is unsupported, or exceeds a limit."}
