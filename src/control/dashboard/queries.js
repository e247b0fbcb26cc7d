// The PromQL query behind each chart. A test checks that the metrics in this file exist.

const rate = (by, metric) => `sum by (${by}) (rate(${metric}[1m]))`
const quantile = (q, histogram) => `histogram_quantile(${q}, ${rate('le', histogram)})`

export const REQUESTS = rate('kind', 'sloop_operations_total')
export const FAILURES = rate('outcome', 'sloop_operations_total{outcome=~"quorum|overloaded|error"}')
export const CLIENT_ERRORS = rate('kind', 'sloop_operations_total{outcome="rejected"}')
export const READ_TIME = quantile(0.99, 'sloop_operation_duration_seconds_bucket{kind="get"}')
export const WRITE_TIME = quantile(0.99, 'sloop_operation_duration_seconds_bucket{kind=~"put|delete|edit"}')
export const DEADLINES = rate('outcome', 'sloop_deadlines_total')
export const HEDGES = rate('cause', 'sloop_hedges_total')
export const DEGRADED_READS = 'sum(rate(sloop_reads_degraded_total[1m]))'
export const STALENESS = quantile(0.99, 'sloop_read_staleness_seconds_bucket')
export const WRITE_DELAY = quantile(0.99, 'sloop_write_delay_seconds_bucket')
const FLUSHED = 'sum(rate(sloop_flush_written_bytes_total[1m]))'
const COMPACTED = 'sum(rate(sloop_compaction_written_bytes_total[1m]))'
export const LSM_WRITES = `${FLUSHED} + ${COMPACTED}`
export const WRITE_AMPLIFICATION = `1 + ${COMPACTED} / ${FLUSHED}`.replaceAll('[1m]', '[15m]')
export const FLUSH_STALLS = 'sum(rate(sloop_flush_stall_seconds_total[1m]))'
