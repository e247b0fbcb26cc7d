// Is all well, what to do if not, and the cluster at work. If one node is chosen, the same place tells about that node.

import { spark } from '../chart.js'
import { each, h, icon, mark, say } from '../dom.js'
import { ago, bytes, clock, count, millis, percent, rate, span } from '../format.js'
import { FLOWS, amount, ring } from '../ring.js'

/** Under load, copies always differ for a moment. */
const OUT_OF_SYNC_MS = 10000
const IDLE = 0.05

const slowest = ({ times }) => Math.max(times.read?.[2] ?? 0, times.write?.[2] ?? 0) || null
function answered({ rates }) {
  const all = rates.ok + rates.quorum + rates.overloaded + rates.error
  return all ? rates.ok / all : null
}

/** `value` is that of the cluster; `at` is where a moment has that of one node. `over`: the mean of so many moments. */
const VITALS = [
  {
    label: 'Requests',
    value: ({ rates }) => rates.reads + rates.writes,
    at: 0,
    format: n => `${rate(n)}/s`,
    tone: 'client',
    floor: 10,
  },
  { label: 'Latency, p99', value: slowest, at: 1, format: millis, tone: 'request', floor: 1 },
  { label: 'Answered, last minute', value: answered, at: 2, over: 30, format: percent, tone: 'ok', floor: 1 },
]

const syncAge = node =>
  node.outOfSyncMs > OUT_OF_SYNC_MS ? `not for ${span(node.outOfSyncMs)}` : ago(node.inSyncAgeMs)

/** Title, explanation, and the text for a node; `doing` is what the node does just now, if it responds. */
const COLUMNS = [
  ['Requests', 'of clients, each second, that this node answers', (node, doing) => doing && rate(doing.requests)],
  ['p99', 'latency: one request in a hundred takes longer', (node, doing) => doing && millis(doing.p99)],
  ['CPU', 'of its data cores', (node, doing) => doing && percent(doing.cpu)],
  ['Memory', 'of the process', (node, doing) => doing && bytes(doing.memory)],
  ['Network', 'to and from other nodes', (node, doing) => doing && `${bytes(doing.network)}/s`],
  ['Data', 'files on the disk', node => bytes(node.diskBytes)],
  ['Keys', 'of which the node has a copy', node => count(node.keys)],
  ['Hints', 'writes that the node keeps for nodes that are away', node => count(node.hints), node => node.hints > 0],
  [
    'In sync',
    'when all that the node shares was last proven equal on all replicas',
    syncAge,
    node => node.outOfSyncMs > OUT_OF_SYNC_MS,
  ],
]

/** Nodes that are not well come first if there are many. */
const NODES_FEW = 16
const isWell = node => node.liveness === 'up' && node.state === 'member'
function inOrder(nodes) {
  const byName = (a, b) => a.name.localeCompare(b.name, 'en', { numeric: true })
  const byHealth = nodes.length > NODES_FEW ? (a, b) => isWell(a) - isWell(b) : () => 0
  return nodes.toSorted((a, b) => byHealth(a, b) || byName(a, b))
}

const LEVELS = { suspect: 'warn', down: 'bad' }
const LIVENESS = { suspect: 'silent', down: 'down' }
const STATES = { staged: 'joins', leaving: 'leaves' }

export default function cluster() {
  let chosen = null
  let state = null
  function choose(name) {
    chosen = chosen === name ? null : name
    draw()
  }

  const sign = h('span', { className: 'sign' })
  const title = h('h1')
  const text = h('p', { className: 'why' })
  const steps = h('ol', { className: 'steps' })
  const also = h('p', { className: 'also' })
  const events = h('ol', { className: 'events', ariaLabel: 'Lately' })
  const verdict = h(
    'section',
    { className: 'verdict', ariaLive: 'polite' },
    h('div', { className: 'headline' }, sign, title),
    text,
    steps,
    also,
    events,
  )

  const scope = h('h2')
  const back = h('button', { type: 'button', className: 'quiet', onclick: () => choose(chosen) }, 'Whole cluster')
  const vitals = VITALS.map(vital => {
    const value = moment => (chosen ? moment.nodes[chosen]?.[vital.at] : vital.value(moment))
    const line = spark({ tone: vital.tone, value, floor: vital.floor })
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
      h('div', { className: 'vital' }, h('dt', {}, 'In sync'), sync, syncNote),
    ),
  )

  const picture = ring({ choose })
  const legend = h(
    'ul',
    { className: 'legend' },
    Object.entries(FLOWS).map(([kind, { label, title }]) => h('li', { 'data-tone': kind, title }, label, ' ', h('b'))),
  )
  const sea = h(
    'section',
    { className: 'sea', ariaLabel: 'The ring of data, the nodes, and the traffic between them' },
    picture.root,
    legend,
  )

  const rows = h('tbody')
  const heads = [
    h('th', { scope: 'col' }, 'Node'),
    ...COLUMNS.map(([name, title]) => h('th', { scope: 'col', title }, name)),
  ]
  const table = h('table', { className: 'nodes' }, h('caption', {}, 'Nodes'), h('thead', {}, h('tr', {}, heads)), rows)

  const root = h('div', { className: 'deck' }, verdict, numbers, sea, h('section', { className: 'list' }, table))
  root.addEventListener('keydown', event => {
    if (event.key === 'Escape' && chosen) choose(chosen)
  })

  function drawVerdict({ live, verdict: found }) {
    mark(verdict, 'data-level', found.level)
    if (sign.dataset.level !== found.level) {
      sign.replaceChildren(icon(found.level))
      sign.dataset.level = found.level
    }
    say(title, found.title)
    say(text, found.text)
    const todo = found.steps.length ? found.steps : [{ say: 'Nothing to do.' }]
    each(
      steps,
      todo,
      step => step.say,
      step => h('li', {}, step.to ? h('a', { href: step.to }, step.say) : step.say),
    )
    say(also, found.also.length ? `Also: ${found.also.map(other => other.title).join(' · ')}` : '')
    const event = ({ t, text }) => h('li', {}, h('time', {}, clock(t)), text)
    each(events, [...live.events].reverse(), ({ t, text }) => t + text, event)
  }

  function drawVitals({ live, history }) {
    say(scope, chosen ?? 'All nodes')
    back.hidden = !chosen
    for (const vital of vitals) {
      vital.line.update(history)
      const told = history
        .slice(-(vital.over ?? 1))
        .map(vital.value)
        .filter(value => value != null)
      say(vital.number, vital.format(told.length ? told.reduce((sum, value) => sum + value, 0) / told.length : null))
    }
    const members = live.cluster.nodes.filter(node => (!chosen || node.name === chosen) && node.state === 'member')
    const ages = members.map(node => node.inSyncAgeMs).filter(age => age != null)
    const isOld = ages.length < members.length || Math.max(...ages) > 60000
    say(sync, ages.length ? ago(Math.max(...ages)) : '–')
    say(syncNote, isOld ? 'a copy may lack writes since then' : 'every copy has all older writes')
  }

  function drawFlow({ live, history }) {
    const latest = history.at(-1)
    const sums = { client: latest ? latest.rates.reads + latest.rates.writes : 0 }
    for (const flow of live.flow) sums[flow.kind] = (sums[flow.kind] ?? 0) + amount(flow)
    for (const item of legend.children) {
      const kind = item.dataset.tone
      const sum = sums[kind] ?? 0
      say(item.lastChild, sum < IDLE ? '0' : `${kind === 'transfer' ? bytes(sum) : rate(sum)}/s`)
      mark(item, 'data-idle', sum < IDLE)
    }
  }

  function row(node) {
    const name = h('th', { scope: 'row' }, h('span', { className: 'state' }), h('b', {}, node.name), h('small'))
    return h(
      'tr',
      { onclick: () => choose(node.name) },
      name,
      COLUMNS.map(([title]) => h('td', { 'data-name': title })),
    )
  }

  function drawRow(row, node) {
    const doing = state.live.nodes[node.name]
    const level = LEVELS[node.liveness] ?? (node.ready === false ? 'bad' : node.state === 'member' ? 'ok' : 'busy')
    mark(row, 'aria-selected', node.name === chosen)
    mark(row, 'data-away', node.liveness === 'down')
    const sign = row.querySelector('.state')
    if (sign.dataset.level !== level) {
      sign.replaceChildren(icon(level))
      sign.dataset.level = level
    }
    const notes = [
      LIVENESS[node.liveness],
      node.liveness === 'up' && node.ready === false && 'not ready',
      STATES[node.state],
      node.zone && `zone ${node.zone}`,
    ]
    say(row.querySelector('small'), notes.filter(Boolean).join(', '))
    COLUMNS.forEach(([, , text, isNote], i) => {
      const cell = row.children[i + 1]
      say(cell, text(node, doing) ?? '–')
      if (isNote) mark(cell, 'data-note', isNote(node))
    })
  }

  function draw() {
    const { nodes } = state.live.cluster
    if (!nodes.some(node => node.name === chosen)) chosen = null
    drawVerdict(state)
    drawVitals(state)
    picture.update(state, chosen)
    drawFlow(state)
    each(rows, inOrder(nodes), node => node.name, row, drawRow)
  }

  function update(next) {
    state = next
    draw()
  }
  return { root, update, close: picture.close }
}
