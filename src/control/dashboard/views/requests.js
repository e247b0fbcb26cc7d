// What clients get: how many requests, how fast, and what became of them. A chart takes no room if no node counts what
// it shows.

import { chart } from '../chart.js'
import { each, h, say } from '../dom.js'
import { millis, percent, rate } from '../format.js'
import * as metrics from '../metrics.js'

const perSecond = n => `${rate(n)}/s`
const rated = (name, label, tone) => ({
  label,
  tone,
  value: moment => moment.rates[name],
  has: moment => name in moment.rates,
})

/** The times within which half of all, 95 % and 99 % were done. */
function times(name, title, query) {
  const has = moment => name in moment.times
  const line = (label, tone, i) => ({ label, tone, value: moment => moment.times[name]?.[i], has })
  const lines = [line('p50', 'ok', 0), line('p95', 'transfer', 1), line('p99', 'hint', 2)]
  return { title, query, lines, format: millis, log: true }
}

const CHARTS = [
  {
    title: 'Requests',
    query: metrics.REQUESTS,
    lines: [rated('reads', 'reads', 'request'), rated('writes', 'writes', 'hint')],
    floor: 10,
    always: true,
  },
  {
    title: 'Failures',
    query: metrics.FAILURES,
    lines: [
      rated('quorum', 'too few copies', 'bad'),
      rated('overloaded', 'overloaded', 'hint'),
      rated('error', 'errors', 'repair'),
      rated('refused', 'refused', 'transfer'),
    ],
    always: true,
  },
  { ...times('read', 'Read latency', metrics.READ_TIME), always: true },
  { ...times('write', 'Write latency', metrics.WRITE_TIME), always: true },
  {
    title: 'Deadlines',
    query: metrics.DEADLINES,
    lines: [
      rated('inTime', 'met', 'ok'),
      rated('degraded', 'met with fewer copies', 'hint'),
      rated('missed', 'missed', 'bad'),
    ],
  },
  {
    title: 'Reads that asked one more replica',
    query: metrics.HEDGES,
    lines: [rated('hedgesOfUnresponsive', 'one was silent', 'bad'), rated('hedgesOfSlow', 'one was slow', 'hint')],
  },
  {
    title: 'Reads with fewer copies than R',
    query: metrics.REDUCED_READS,
    lines: [rated('readsDegraded', 'allowed by the client', 'repair')],
  },
  times('staleness', 'Staleness of reads, at most', metrics.STALENESS),
]

/** The table of the hottest keys. It is hidden while no key stands out. */
function hotKeys(ask) {
  const rows = h('tbody')
  const heads = ['Share', 'Requests', 'Key'].map(name => h('th', { scope: 'col' }, name))
  const caption = h('caption', {}, 'Hottest keys, last minute')
  const root = h('table', { className: 'hot', hidden: true }, caption, h('thead', {}, h('tr', {}, heads)), rows)
  let isAsking = false
  async function update() {
    if (isAsking) return
    isAsking = true
    const { hotKeys = [], requestsPerSecond } = await ask('/admin/hotspots').catch(() => ({}))
    isAsking = false
    root.hidden = !hotKeys.length
    const make = () => h('tr', {}, h('td'), h('td'), h('td'))
    const fill = ({ cells }, hot) => {
      say(cells[0], percent(Math.min(1, hot.requestsPerSecond / requestsPerSecond)))
      say(cells[1], perSecond(hot.requestsPerSecond))
      say(cells[2], hot.key ?? 'Hidden: the token may not read this key')
    }
    each(rows, hotKeys, hot => hotKeys.indexOf(hot), make, fill)
  }
  return { root, update }
}

export default function requests({ ask }) {
  const hot = hotKeys(ask)
  const charts = CHARTS.map(spec => ({ ...spec, ...chart({ format: perSecond, ...spec }) }))
  return {
    root: h(
      'div',
      { className: 'charts' },
      h('h1', {}, 'Requests'),
      charts.map(one => one.root),
      hot.root,
    ),
    update({ history }) {
      for (const one of charts) {
        one.root.hidden = !one.always && !history.some(moment => one.lines.some(line => line.has(moment)))
        if (!one.root.hidden) one.update(history)
      }
      hot.update()
    },
  }
}
