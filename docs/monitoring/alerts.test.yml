# promtool test rules docs/monitoring/alerts.test.yml
#
# The first test checks that a healthy cluster raises no alerts. Each of the others simulates one failure, and checks
# that only the corresponding alert fires.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster with a layout change and a brief node outage
    interval: 1m
    input_series:
      - {series: 'up{job="sloop", instance="n1"}', values: "1x4500"}
      - {series: 'up{job="sloop", instance="n2"}', values: "0x4500"}
      - {series: 'sloop_members{job="sloop", liveness="down"}', values: "0x4500"}
      - {series: 'sloop_deadlines_total{job="sloop", class="tight", outcome="met"}', values: "0+9999x4500"}
      - {series: 'sloop_deadlines_total{job="sloop", class="tight", outcome="missed"}', values: "0+1x4500"}
      - {series: 'sloop_hedges_denied_total{job="sloop", cause="budget"}', values: "9x4500"}
      - {series: 'sloop_core_saturated{job="sloop", core="0"}', values: "0 0 0 1 0 0 0x4494"}
      - {series: 'sloop_store_rebuilds_total{job="sloop"}', values: "0x4500"}
      - {series: 'sloop_redis_rejected_total{job="sloop", command="client"}', values: "0+9x4500"}
      - {series: 'sloop_flush_stall_seconds_total{job="sloop"}', values: "30x4500"}
      - {series: 'sloop_flush_written_bytes_total{job="sloop"}', values: "0+600000000x4500"}
      - {series: 'sloop_compaction_written_bytes_total{job="sloop"}', values: "0+6000000000x4500"}
      - {series: 'sloop_lsm_disk_bytes{job="sloop"}', values: "60x60 44x4439"}
      - {series: 'sloop_bytes{job="sloop"}', values: "20x4500"}
      - {series: 'sloop_data_disk_size_bytes{job="sloop"}', values: "100x4500"}
      - {series: 'sloop_config_last_reload_successful{job="sloop"}', values: "1x4500"}
      - series: 'sloop_last_backup_timestamp_seconds{job="sloop"}'
        values: "0x1439 86400x60 0x1378 172800x1439 259200x180"
      - {series: 'sloop_replication_lag_seconds{job="sloop", region="eu"}', values: "+Inf 5x4499"}
      - {series: 'sloop_hints{job="sloop"}', values: "50x10 0x4489"}
      - {series: 'sloop_layout_change_step{job="sloop"}', values: "2x30 0x4469"}
      - {series: 'sloop_transfer_bytes_total{job="sloop"}', values: "0+900x30 27000x4469"}
      - {series: 'sloop_cleanup_partitions{job="sloop"}', values: "9x50 0x4449"}
      - {series: 'sloop_tombstone_collection_lag_seconds{job="sloop"}', values: "0+60x30 10x4469"}
      - {series: 'sloop_core_stalls_total{job="sloop", core="0"}', values: "0+1x4500"}
      - {series: 'sloop_log_lines_lost_total{job="sloop"}', values: "5x4500"}
      - series: 'sloop_partitions_lost{job="sloop"}'
        values: "1 0x4499"
      - series: 'sloop_partitions_without_quorum{job="sloop", kind="read"}'
        values: "1 0x4499"
      - series: 'sloop_partitions_under_replicated{job="sloop"}'
        values: "1 0x4499"
      - series: 'sloop_health_finding{job="sloop", finding="node_down", level="warning", member="n2"}'
        values: "1 0x4499"
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 45m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25h, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 47h, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 74h, exp_samples: []}

  - interval: 1m
    input_series:
      - {series: 'up{job="sloop", instance="n1"}', values: "0x10"}
      - {series: 'up{job="sloop", instance="n2"}', values: "0x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="SloopClusterDown"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_partitions_lost{job="sloop"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopPartitionsLost"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_partitions_without_quorum{job="sloop", kind="read"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopPartitionsUnavailable"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_partitions_under_replicated{job="sloop"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopPartitionsUnderReplicated"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_health_finding{job="sloop", finding="node_down", level="warning", member="n2"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopNodeDown"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_health_finding{job="sloop", finding="disk_stalled", level="critical", member="n2"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopNodeCritical"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_health_finding{job="sloop", finding="disk_low", level="warning", member="n2"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopNodeWarning"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_health_finding{job="sloop", finding="node_slow", level="warning", member="n2"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopNodeSlow"}', value: 1}]

  - interval: 1m
    input_series:
      - series: 'sloop_store_rebuilds_total{job="sloop"}'
        values: "0 1x20"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopStoreRebuilt"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_deadlines_total{job="sloop", class="tight", outcome="met"}', values: "0+990x20"}
      - {series: 'sloop_deadlines_total{job="sloop", class="tight", outcome="missed"}', values: "0+10x20"}
      - {series: 'sloop_deadlines_total{job="calm", class="tight", outcome="met"}', values: "0+9999x20"}
      - {series: 'sloop_deadlines_total{job="calm", class="tight", outcome="missed"}', values: "0+1x20"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="SloopDeadlinesMissed", job="sloop"}', value: 1}]

  - interval: 30s
    input_series:
      - {series: 'sloop_hedges_denied_total{job="sloop", cause="budget"}', values: "0+5x30"}
      - {series: 'sloop_hedges_denied_total{job="sloop", cause="saturated"}', values: "0+5x30"}
      - {series: 'sloop_hedges_denied_total{job="calm", cause="budget"}', values: "7x30"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="SloopHedgesDenied", job="sloop"}', value: 1}]

  - interval: 10s
    input_series:
      - {series: 'sloop_core_saturated{job="sloop", core="0"}', values: "1x30"}
      - {series: 'sloop_core_saturated{job="sloop", core="1"}', values: "0 0 0 1 0 0 0 0 0 0 1 0 0 0 0 0 0 0 0 0 0 0"}
    promql_expr_test:
      - expr: count by (alertname, core) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="SloopCoreSaturated", core="0"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_config_last_reload_successful{job="sloop"}', values: "0x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="SloopReloadFailed"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_replication_lag_seconds{job="sloop", region="eu"}', values: "5x10"}
      - {series: 'sloop_replication_lag_seconds{job="sloop", region="us"}', values: "70+60x10"}
    promql_expr_test:
      - expr: count by (alertname, region) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="SloopRegionLags", region="us"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_hints{job="sloop"}', values: "50x30"}
      - {series: 'sloop_members{job="sloop", liveness="down"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="SloopHintsStay"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_layout_change_step{job="sloop"}', values: "2x60"}
      - {series: 'sloop_transfer_bytes_total{job="sloop"}', values: "0+900x5 4500x55"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="SloopChangeStuck"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_cleanup_partitions{job="sloop"}', values: "9x90"}
      - {series: 'sloop_layout_change_step{job="sloop"}', values: "0x90"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{alertname="SloopCleanupStuck"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_tombstone_collection_lag_seconds{job="sloop"}', values: "0+60x420"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7h
        exp_samples: [{labels: '{alertname="SloopTombstonesStay"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_core_stalls_total{job="sloop", core="0"}', values: "0+9x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="SloopCoreStalls"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_log_lines_lost_total{job="sloop"}', values: "0+9x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="SloopLogLinesLost"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_flush_stall_seconds_total{job="sloop"}', values: "0+10x10"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="SloopFlushesStall", job="sloop"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_flush_written_bytes_total{job="sloop"}', values: "0+30000000x480"}
      - {series: 'sloop_compaction_written_bytes_total{job="sloop"}', values: "0+1200000000x480"}
      - {series: 'sloop_flush_written_bytes_total{job="calm"}', values: "0+300x480"}
      - {series: 'sloop_compaction_written_bytes_total{job="calm"}', values: "0+12000x480"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 7h
        exp_samples: [{labels: '{alertname="SloopWriteAmplification", job="sloop"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_lsm_disk_bytes{job="sloop"}', values: "50x200"}
      - {series: 'sloop_bytes{job="sloop"}', values: "20x200"}
      - {series: 'sloop_data_disk_size_bytes{job="sloop"}', values: "100x200"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples: [{labels: '{alertname="SloopSpaceAmplification", job="sloop"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'sloop_last_backup_timestamp_seconds{job="stopped"}', values: "0x119 7200x1900"}
      - {series: 'sloop_last_backup_timestamp_seconds{job="restarted"}', values: "0x119 7200x10 0x1890"}
      - {series: 'sloop_last_backup_timestamp_seconds{job="never"}', values: "0x2020"}
      - {series: 'sloop_last_backup_timestamp_seconds{job="new"}', values: "_x1000 0x1020"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 31h
        exp_samples: [{labels: '{alertname="SloopBackupMissing", job="never"}', value: 1}]
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 33h
        exp_samples:
          - {labels: '{alertname="SloopBackupMissing", job="stopped"}', value: 1}
          - {labels: '{alertname="SloopBackupMissing", job="restarted"}', value: 1}
          - {labels: '{alertname="SloopBackupMissing", job="never"}', value: 1}

  - interval: 1m
    input_series:
      - {series: 'sloop_redis_rejected_total{job="sloop", command="unknown"}', values: "0+5x90"}
      - {series: 'sloop_redis_rejected_total{job="sloop", command="client"}', values: "0+5x90"}
      - {series: 'sloop_redis_rejected_total{job="sloop", command="hset"}', values: "3x29 4x60"}
      - {series: 'sloop_redis_rejected_total{job="sloop", command="blpop"}', values: "_x30 1x60"}
    promql_expr_test:
      - expr: count by (alertname, command) (ALERTS{alertstate="firing"})
        eval_time: 10m
      - expr: count by (alertname, command) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="SloopRedisCommandsRejected", command="hset"}', value: 1}
          - {labels: '{alertname="SloopRedisCommandsRejected", command="blpop"}', value: 1}
      - expr: count by (alertname, command) (ALERTS{alertstate="firing"})
        eval_time: 60m
