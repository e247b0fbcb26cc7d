// The cluster view: health, key metrics, the ring and the nodes. Selecting a node narrows the metrics to it.

import { sparkline } from '../chart.js'
import { renderList, h, icon, setAttr, setText } from '../dom.js'
import { ago, bytes, clock, count, millis, percent, rate, duration } from '../format.js'
import { FLOWS, amount, ring } from '../ring.js'

/** Under load, replicas always differ briefly. */
const OUT_OF_SYNC_MS = 10000
const MAX_OTHER_FINDINGS = 2
/** Longer headlines get a smaller font, so that they do not move the rest of the page. */
const SHORT_HEADLINE = 12
const IDLE = 0.05

const slowest = ({ times }) => Math.max(times.read?.[2] ?? 0, times.write?.[2] ?? 0) || null
const attempts = ({ rates }) => rates.ok + rates.quorum + rates.overloaded + rates.error
const successRate = point => (attempts(point) ? point.rates.ok / attempts(point) : null)

/**
 * `value` reads the cluster's value, and `index` selects a node's. With `windowMs`, the points of that period are
 * averaged, weighted by their requests.
 */
const VITALS = [
  {
    label: 'Requests',
    value: ({ rates }) => rates.reads + rates.writes,
    index: 0,
    format: n => (n == null ? '–' : `${rate(n)}/s`),
    tone: 'client',
    floor: 10,
  },
  { label: 'p99 latency', value: slowest, index: 1, format: millis, tone: 'request', floor: 1 },
  {
    label: 'Success rate (1 min)',
    value: successRate,
    index: 2,
    windowMs: 60000,
    format: percent,
    tone: 'ok',
    floor: 1,
  },
]

const dataSize = node => bytes(node.diskBytes == null ? null : node.diskBytes + node.walBytes)
const syncAge = node =>
  node.outOfSyncMs > OUT_OF_SYNC_MS ? `${duration(node.outOfSyncMs)} behind` : ago(node.inSyncAgeMs)

/** Each column has a title, a tooltip and a formatter. `activity` is undefined if the node does not respond. */
const COLUMNS = [
  ['Requests', 'client requests per second on this node', (node, activity) => activity && rate(activity.requests)],
  ['p99', '99th percentile of request latency', (node, activity) => activity && millis(activity.p99)],
  ['CPU', 'CPU usage per worker core', (node, activity) => activity && percent(activity.cpu)],
  ['Memory', 'resident memory of the process', (node, activity) => activity && bytes(activity.memory)],
  ['Network', 'internode traffic, sent and received', (node, activity) => activity && `${bytes(activity.network)}/s`],
  ['Data', 'size of the LSM tree and the unflushed write-ahead log', dataSize],
  ['Debt', 'data that is due for compaction', (node, activity) => activity && bytes(activity.compactionDebt)],
  ['Keys', 'keys stored on this node', node => count(node.keys)],
  ['Pending hints', 'writes stored for nodes that are down', node => count(node.hints), node => node.hints > 0],
  [
    'Last in sync',
    'when its data last matched that of the other replicas, not counting removed nodes',
    syncAge,
    node => node.outOfSyncMs > OUT_OF_SYNC_MS,
  ],
]

/** Returns how long ago the replicas last matched, and what that means. Nodes compare only with those that remain. */
function lastInSync({ nodes, layout, change, health }, selected) {
  const hasLostReplicas = nodes.some(node => node.state === 'removed' && node.partitions)
  if (hasLostReplicas) return [null, 'lost replicas are not restored yet']
  if (layout.copies === 1) return [null, 'each key has only one replica']
  const members = nodes.filter(node => (!selected || node.name === selected) && node.state === 'member')
  const ages = members.map(node => node.inSyncAgeMs).filter(age => age != null)
  const age = ages.length ? Math.max(...ages) : null
  if (change || health.partitions.underReplicated) return [age, 'some replicas may lack data']
  const isOld = ages.length < members.length || age > 60000
  return [age, isOld ? 'replicas may be missing newer writes' : 'the replicas had the same data then']
}

/** In larger clusters, unhealthy nodes are listed first. */
const SMALL_CLUSTER = 16
const isHealthy = node => node.liveness === 'up' && node.state === 'member'
function inOrder(nodes) {
  const byName = (a, b) => a.name.localeCompare(b.name, 'en', { numeric: true })
  const byHealth = nodes.length > SMALL_CLUSTER ? (a, b) => isHealthy(a) - isHealthy(b) : () => 0
  return nodes.toSorted((a, b) => byHealth(a, b) || byName(a, b))
}

const LEVELS = { suspect: 'warn', down: 'bad' }
const LIVENESS = { suspect: 'suspect', down: 'down' }
const STATES = { staged: 'joining', leaving: 'leaving', removed: 'removed' }

export default function cluster() {
  let selected = null
  let state = null
  function select(name) {
    selected = selected === name ? null : name
    draw()
  }

  const sign = h('span', { className: 'sign' })
  const title = h('h1')
  const text = h('p', { className: 'why' })
  const steps = h('ol', { className: 'steps' })
  const alsoTitles = h('summary')
  const alsoList = h('ul')
  const also = h('details', { className: 'also' }, alsoTitles, alsoList)
  const events = h('ol', { className: 'events', ariaLabel: 'Recent events' })
  const health = h(
    'section',
    { className: 'health', ariaLive: 'polite' },
    h('div', { className: 'headline' }, sign, title),
    text,
    steps,
    also,
    events,
  )

  const scope = h('h2')
  const back = h('button', { type: 'button', className: 'quiet', onclick: () => select(selected) }, 'Show all nodes')
  const vitals = VITALS.map(vital => {
    const value = point => (selected ? point.nodes[selected]?.[vital.index] : vital.value(point))
    const isPartial = point => !selected && point.missing > 0
    const line = sparkline({ tone: vital.tone, value, floor: vital.floor, isPartial })
    const number = h('dd')
    return {
      ...vital,
      value,
      line,
      number,
      root: h('div', { className: 'vital' }, h('dt', {}, vital.label), number, line.root),
    }
  })
  const sync = h('dd')
  const syncNote = h('small')
  const numbers = h(
    'section',
    { className: 'vitals' },
    h('div', { className: 'scope' }, scope, back),
    h(
      'dl',
      {},
      vitals.map(vital => vital.root),
      h('div', { className: 'vital' }, h('dt', {}, 'Last in sync'), sync, syncNote),
    ),
  )

  const diagram = ring({ select })
  const legend = h(
    'ul',
    { className: 'legend' },
    Object.entries(FLOWS).map(([kind, { label, title }]) => h('li', { 'data-tone': kind, title }, label, ' ', h('b'))),
  )
  const diagramPanel = h(
    'section',
    { className: 'diagram', ariaLabel: 'Token ring and internode traffic' },
    diagram.root,
    legend,
  )

  const rows = h('tbody')
  const heads = [
    h('th', { scope: 'col' }, 'Node'),
    ...COLUMNS.map(([name, title]) => h('th', { scope: 'col', title }, name)),
  ]
  const table = h('table', { className: 'nodes' }, h('caption', {}, 'Nodes'), h('thead', {}, h('tr', {}, heads)), rows)

  const root = h(
    'div',
    { className: 'overview' },
    health,
    numbers,
    diagramPanel,
    h('section', { className: 'list' }, table),
  )
  root.addEventListener('keydown', event => {
    if (event.key === 'Escape' && selected) select(selected)
  })

  function drawHealth({ live, health: found }) {
    setAttr(health, 'data-level', found.level)
    if (sign.dataset.level !== found.level) {
      sign.replaceChildren(icon(found.level))
      sign.dataset.level = found.level
    }
    setAttr(health, 'data-long', found.title.length > SHORT_HEADLINE)
    setText(title, found.title)
    setText(text, found.text)
    const todo = found.steps.length ? found.steps : [{ text: 'No action needed.' }]
    renderList(
      steps,
      todo,
      step => step.text,
      step => h('li', {}, step.to ? h('a', { href: step.to }, step.text) : step.text),
    )
    const others = found.also.slice(0, MAX_OTHER_FINDINGS).map(other => other.title)
    if (found.also.length > others.length) others.push(`${found.also.length - others.length} more`)
    also.hidden = !others.length
    setText(alsoTitles, `Also: ${others.join(' · ')}`)
    const details = ({ title, text, steps }) => h('li', {}, h('b', {}, title), `. ${text} ${steps[0].text}`)
    renderList(alsoList, found.also, JSON.stringify, details)
    const event = ({ t, text }) => h('li', {}, h('time', {}, clock(t)), text)
    renderList(events, [...live.events].reverse(), ({ t, text }) => t + text, event)
  }

  function average({ value, windowMs }, history, now) {
    let sum = 0
    let total = 0
    for (const point of history.filter(point => point.t > now - windowMs && value(point) != null)) {
      const weight = selected ? point.attempts[selected] : attempts(point)
      sum += weight * value(point)
      total += weight
    }
    return total ? sum / total : null
  }

  function drawVitals({ live, history }) {
    const missing = history.at(-1)?.missing
    setText(scope, selected ?? (missing ? `All nodes (no data from ${missing})` : 'All nodes'))
    back.hidden = !selected
    for (const vital of vitals) {
      vital.line.update(history)
      const latest = history.at(-1)
      const number = vital.windowMs ? average(vital, history, live.at) : latest && vital.value(latest)
      setText(vital.number, vital.format(number))
    }
    const [age, note] = lastInSync(live.cluster, selected)
    setText(sync, ago(age))
    setText(syncNote, note)
  }

  function drawFlow({ live, history }) {
    const latest = history.at(-1)
    const sums = { client: latest ? latest.rates.reads + latest.rates.writes : 0 }
    for (const flow of live.flow) sums[flow.kind] = (sums[flow.kind] ?? 0) + amount(flow)
    for (const item of legend.children) {
      const kind = item.dataset.tone
      const sum = sums[kind] ?? 0
      setText(item.lastChild, `${kind === 'transfer' ? bytes(Math.round(sum)) : rate(sum)}/s`)
      setAttr(item, 'data-idle', sum < IDLE)
    }
  }

  function row(node) {
    const name = h('th', { scope: 'row' }, h('span', { className: 'state' }), h('b', {}, node.name), h('small'))
    return h(
      'tr',
      { onclick: () => select(node.name) },
      name,
      COLUMNS.map(([title]) => h('td', { 'data-name': title })),
    )
  }

  function drawRow(row, node) {
    const activity = state.live.nodes[node.name]
    const isSlow = state.live.cluster.health.findings.some(it => it.name === 'node_slow' && it.node === node.name)
    const readyLevel = isSlow ? LEVELS.suspect : node.state === 'member' ? 'ok' : 'busy'
    const level = LEVELS[node.liveness] ?? (node.ready === false ? 'bad' : readyLevel)
    setAttr(row, 'aria-selected', node.name === selected)
    setAttr(row, 'data-away', node.liveness === 'down')
    const sign = row.querySelector('.state')
    if (sign.dataset.level !== level) {
      sign.replaceChildren(icon(level))
      sign.dataset.level = level
    }
    const notes = [
      LIVENESS[node.liveness],
      node.liveness === 'up' && node.ready === false && 'not ready',
      isSlow && 'slow',
      STATES[node.state],
      node.zone && `zone ${node.zone}`,
    ]
    setText(row.querySelector('small'), notes.filter(Boolean).join(', '))
    COLUMNS.forEach(([, , text, isNote], i) => {
      const cell = row.children[i + 1]
      setText(cell, text(node, activity) ?? '–')
      if (isNote) setAttr(cell, 'data-note', isNote(node))
    })
  }

  function draw() {
    const { nodes } = state.live.cluster
    if (!nodes.some(node => node.name === selected)) selected = null
    drawHealth(state)
    drawVitals(state)
    diagram.update(state, selected)
    drawFlow(state)
    renderList(rows, inOrder(nodes), node => node.name, row, drawRow)
  }

  function update(next) {
    state = next
    draw()
  }
  return { root, update, close: diagram.close }
}
