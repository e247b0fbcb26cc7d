// The requests view: throughput, latency and outcomes. Optional charts are hidden while no node reports their data.

import { chart } from '../chart.js'
import { renderList, h, setText } from '../dom.js'
import { bytes, escapeKey, millis, percent, rate } from '../format.js'
import * as queries from '../queries.js'

const perSecond = n => `${rate(n)}/s`
const rateLine = (name, label, tone) => ({
  label,
  tone,
  value: point => point.rates[name],
  has: point => name in point.rates,
})

/** Adds the write amplification since the first point to each point. Flushes are too bursty for a shorter period. */
function withAmplification(history) {
  let flushed = 0
  let compacted = 0
  return history.map(point => {
    flushed += point.rates.flushedBytes ?? 0
    compacted += point.rates.compactedBytes ?? 0
    return { ...point, amplification: flushed ? 1 + compacted / flushed : null }
  })
}
const amplification = point => point.amplification

/** Describes a chart of p50, p95 and p99. */
function times(name, title, query) {
  const has = point => name in point.times
  const line = (label, tone, i) => ({ label, tone, value: point => point.times[name]?.[i], has })
  const lines = [line('p50', 'ok', 0), line('p95', 'transfer', 1), line('p99', 'hint', 2)]
  return { title, query, lines, format: millis, log: true }
}

const CHARTS = [
  {
    title: 'Requests',
    query: queries.REQUESTS,
    lines: [rateLine('reads', 'reads', 'request'), rateLine('writes', 'writes', 'hint')],
    floor: 10,
    always: true,
  },
  {
    title: 'Failures',
    query: queries.FAILURES,
    lines: [
      rateLine('quorum', 'no quorum', 'bad'),
      rateLine('overloaded', 'overloaded', 'hint'),
      rateLine('error', 'errors', 'repair'),
    ],
    always: true,
  },
  { ...times('read', 'Read latency', queries.READ_TIME), always: true },
  { ...times('write', 'Write latency', queries.WRITE_TIME), always: true },
  {
    title: 'Client errors',
    query: queries.CLIENT_ERRORS,
    lines: [rateLine('rejected', 'precondition not met or invalid request', 'transfer')],
  },
  {
    title: 'Deadlines',
    query: queries.DEADLINES,
    lines: [
      rateLine('inTime', 'met', 'ok'),
      rateLine('degraded', 'met with fewer replicas', 'hint'),
      rateLine('missed', 'missed', 'bad'),
    ],
  },
  {
    title: 'Hedged reads',
    query: queries.HEDGES,
    lines: [
      rateLine('hedgesOfUnresponsive', 'unresponsive replica', 'bad'),
      rateLine('hedgesOfSlow', 'slow replica', 'hint'),
    ],
  },
  {
    title: 'Degraded reads',
    query: queries.DEGRADED_READS,
    lines: [rateLine('readsDegraded', 'served by fewer than R replicas', 'repair')],
  },
  times('staleness', 'Read staleness bound', queries.STALENESS),
  {
    title: 'LSM tree writes',
    query: queries.LSM_WRITES,
    lines: [rateLine('flushedBytes', 'flushes', 'request'), rateLine('compactedBytes', 'compaction', 'repair')],
    format: n => `${bytes(n == null ? n : Math.round(n))}/s`,
    floor: 1e6,
  },
  {
    title: 'Write amplification',
    query: queries.WRITE_AMPLIFICATION,
    lines: [{ label: 'average', tone: 'repair', value: amplification, has: amplification }],
    format: rate,
  },
  times('writeDelay', 'Write delay from backpressure', queries.WRITE_DELAY),
  {
    title: 'Flush stalls',
    query: queries.FLUSH_STALLS,
    lines: [{ ...rateLine('flushStalls', 'cores that wait', 'bad'), has: point => point.rates.flushStalls > 0 }],
    format: rate,
  },
]

/** The table of the hottest keys. It is hidden while no key stands out. */
function hotKeys(request) {
  const rows = h('tbody')
  const heads = ['Share', 'Requests', 'Key'].map(name => h('th', { scope: 'col' }, name))
  const caption = h('caption', {}, 'Hot keys (last minute)')
  const root = h('table', { className: 'hot', hidden: true }, caption, h('thead', {}, h('tr', {}, heads)), rows)
  let isFetching = false
  async function update() {
    if (isFetching) return
    isFetching = true
    const { hotKeys = [], requestsPerSecond } = await request('/admin/hotspots').catch(() => ({}))
    isFetching = false
    root.hidden = !hotKeys.length
    const create = () => h('tr', {}, h('td'), h('td'), h('td'))
    const fill = ({ cells }, hot) => {
      setText(cells[0], percent(Math.min(1, hot.requestsPerSecond / requestsPerSecond)))
      setText(cells[1], perSecond(hot.requestsPerSecond))
      setText(cells[2], hot.keyBase64 ? escapeKey(atob(hot.keyBase64)) : 'Hidden (no read permission)')
    }
    renderList(rows, hotKeys, hot => hotKeys.indexOf(hot), create, fill)
  }
  return { root, update }
}

export default function requests({ request }) {
  const hot = hotKeys(request)
  const charts = CHARTS.map(spec => ({ ...spec, ...chart({ format: perSecond, ...spec }) }))
  return {
    root: h(
      'div',
      { className: 'charts' },
      h('h1', {}, 'Requests'),
      charts.map(panel => panel.root),
      hot.root,
    ),
    update(state) {
      const history = withAmplification(state.history)
      for (const panel of charts) {
        panel.root.hidden = !panel.always && !history.some(point => panel.lines.some(line => line.has(point)))
        if (!panel.root.hidden) panel.update(history)
      }
      hot.update()
    },
  }
}
