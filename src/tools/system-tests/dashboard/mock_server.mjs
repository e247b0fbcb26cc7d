// Serves the dashboard with mock data, so that each state can be viewed without a cluster.
//
//   node src/tools/system-tests/dashboard/mock_server.mjs [PORT]    then open http://127.0.0.1:PORT/?state=down
//
// The states are below. To work on the page, edit src/control/dashboard/ and reload.

import { readFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import { pathToFileURL } from 'node:url'

const FILES = new URL('../../../control/dashboard/', import.meta.url)
const TYPES = { html: 'text/html; charset=utf-8', js: 'text/javascript; charset=utf-8', css: 'text/css; charset=utf-8' }
const EVERY_MS = 2000
const HISTORY = 450
const PARTITIONS = 1024
const GIB = 2 ** 30

const base64 = text => Buffer.from(text).toString('base64')
/** Deterministic pseudo-random numbers from 0 to 1. */
const noise = i => (((i * 16807) % 2147483647) % 1000) / 1000
const range = (count, of) => Array.from({ length: count }, (_, i) => of(i))

function node(i, { zones = 1 } = {}) {
  return {
    name: `n${i + 1}`,
    address: `10.0.${i % zones}.${i + 1}:7600`,
    http: `10.0.${i % zones}.${i + 1}:7601`,
    state: 'member',
    liveness: 'up',
    ready: true,
    zone: zones > 1 ? 'abcdefgh'[i % zones] : '',
    weight: 1,
    cores: 8,
    clockOffsetMs: 0,
    rttMs: 0,
    partitions: PARTITIONS,
    share: 0.3,
    keys: 4.1e6 + i * 1000,
    diskBytes: 79 * GIB,
    walBytes: GIB,
    hints: 0,
    outOfSyncPartitions: 0,
    outOfSyncMs: null,
    inSyncAgeMs: 3000,
    transfers: 0,
    transfersLeft: 0,
    transfersBytes: 0,
    transfersRate: 0,
    certificateLeftMs: null,
  }
}

/** Returns the activity of a node that serves `load` requests per second. */
const activity = (load, i) => ({
  cpu: 0.2 + 0.2 * noise(i + 1),
  memory: 9 * GIB,
  network: load * 900,
  requests: load,
  p99: load ? 2 + noise(i + 3) : null,
  compactionDebt: Math.round(noise(i + 5) * 0.2 * GIB),
})

/** Returns a healthy cluster that serves `load` requests per second. */
export function cluster({ nodes = 3, zones = 1, load = 700 } = {}) {
  const all = range(nodes, i => node(i, { zones }))
  return {
    nodes: all,
    load,
    zones,
    change: null,
    findings: [],
    staged: [],
    rejection: null,
    leaving: [],
    events: [],
    experiments: [],
    activity: Object.fromEntries(all.map(({ name }, i) => [name, activity(load / nodes, i)])),
    flow: [],
    rates: {},
    /** Until this time, the history lacks a node. */
    restartedAt: 0,
    times: { read: [0.4, 1.1, 2.3], write: [1.2, 2.4, 4.8] },
    versions: [version('hello', 1, all)],
    token: null,
    isStarting: false,
    isGone: false,
  }
}

const version = (text, by, nodes, more = {}) => ({
  kind: 'value',
  dot: `1a97da50da7e7e4a:${by}`,
  by: `n${by}`,
  lwwMillis: Date.now() - 90000 * by,
  tombstone: false,
  expiresAtMillis: null,
  expired: false,
  valueBase64: base64(text),
  valueBytes: Buffer.byteLength(text),
  on: nodes.slice(0, 3).map(({ name }) => name),
  ...more,
})

function report(state, name, severity, node, condition) {
  const cause = 'This sentence says what has happened, and how it affects clients.'
  const advice = `This one recommends an action, such as running \`sloop cluster replace ${node}\`.`
  state.findings.push({ name, severity, node, summary: `${node} ${condition}`, cause, advice })
}

function markDown(state, ...names) {
  for (const member of state.nodes.filter(({ name }) => names.includes(name))) {
    member.liveness = 'down'
    report(state, 'node_down', 'warning', member.name, 'is down')
    for (const name of ['keys', 'diskBytes', 'walBytes', 'hints', 'outOfSyncPartitions', 'inSyncAgeMs'])
      member[name] = null
    delete state.activity[member.name]
    state.events.push({ t: Date.now() - 30000, text: `${member.name} went down` })
  }
  for (const member of state.nodes.filter(({ liveness }) => liveness === 'up'))
    Object.assign(member, { hints: 2838, inSyncAgeMs: 26000 })
  return state
}

function joining(state) {
  const last = state.nodes.at(-1)
  const bytes = { transfersBytes: 2 * GIB, transfersRate: 60 * 2 ** 20 }
  Object.assign(last, {
    state: 'staged',
    share: 0,
    partitions: 0,
    keys: 1.2e6,
    transfers: 768,
    transfersLeft: 300,
    ...bytes,
  })
  report(state, 'node_staged', 'info', last.name, 'is staged')
  state.change = { from: { number: 2 }, to: { number: 3 }, step: 'transfer' }
  state.flow = state.nodes
    .slice(0, -1)
    .map(({ name }) => ({ from: name, to: last.name, kind: 'transfer', requests: 40, bytes: 2e7 }))
  state.events.push(
    { t: Date.now() - 60000, text: `${last.name} joined` },
    { t: Date.now() - 58000, text: 'Data transfer started' },
  )
  return state
}

const run = (id, more) => ({
  id,
  workload: 'a',
  rate: 500,
  seconds: 60,
  startedAt: Date.now() - 20000 * id,
  endedAt: null,
  result: null,
  assertions: [],
  report: null,
  failure: null,
  ...more,
})

/** The mock states, by name. */
export const STATES = {
  healthy: () => cluster(),
  idle: () => Object.assign(cluster({ load: 0 }), { times: {} }),
  restarted: () => Object.assign(cluster(), { restartedAt: Date.now() - 120000 }),
  single: () => cluster({ nodes: 1, load: 40 }),
  down: () => markDown(cluster(), 'n2'),
  unavailable: () => markDown(cluster({ nodes: 5, load: 900 }), 'n2', 'n4'),
  suspect() {
    const state = cluster()
    state.nodes[2].liveness = 'suspect'
    report(state, 'node_suspect', 'warning', 'n3', 'is not responding')
    return state
  },
  joining: () => joining(cluster({ nodes: 4 })),
  staged() {
    const state = cluster({ nodes: 4 })
    state.nodes[3].state = 'staged'
    report(state, 'node_staged', 'info', 'n4', 'is staged')
    state.staged = [
      { node: 'n4', change: 'join', from: null, to: null },
      { node: 'n1', change: 'weight', from: '1', to: '2' },
      { node: 'n2', change: 'zone', from: '', to: 'rack-b' },
    ]
    return state
  },
  rejected() {
    const state = cluster()
    state.staged = [{ node: 'n3', change: 'leave', from: null, to: null }]
    state.rejection = '2 nodes would be left, but the replication factor is 3: add nodes first'
    return state
  },
  /** The layout has changed, but n4 has yet to hand over its data. */
  leaving() {
    const state = cluster({ nodes: 4 })
    state.nodes[3].state = 'leaving'
    report(state, 'node_leaving', 'info', 'n4', 'is leaving')
    return Object.assign(state, { leaving: ['n4'] })
  },
  failing() {
    const state = cluster()
    Object.assign(state.rates, { ok: 640, quorum: 12, overloaded: 40, error: 3 })
    report(state, 'overloaded', 'critical', 'n1', 'is overloaded')
    for (const { name } of state.nodes) report(state, 'requests_failing', 'critical', name, 'has failed requests')
    state.times = { read: [12, 300, 900], write: [30, 800, 2400] }
    return state
  },
  /** Many conditional writes are rejected, as under contention. */
  contended: () => Object.assign(cluster(), { rates: { ok: 650, rejected: 50 } }),
  broken() {
    const state = cluster()
    state.nodes[1].ready = false
    report(state, 'log_failed', 'critical', 'n2', 'cannot store writes')
    report(state, 'disk_low', 'warning', 'n3', 'is low on disk space')
    return state
  },
  repairing() {
    const state = cluster()
    Object.assign(state.nodes[1], { outOfSyncPartitions: 14, outOfSyncMs: 21000 })
    state.flow = [
      { from: 'n1', to: 'n2', kind: 'repair', requests: 40, bytes: 9000 },
      { from: 'n3', to: 'n2', kind: 'hint', requests: 300, bytes: 60000 },
    ]
    return state
  },
  many: () => markDown(cluster({ nodes: 48, zones: 3, load: 50000 }), 'n5'),
  siblings() {
    const state = cluster()
    const [a, b] = [
      version('{"items": ["apple"]}', 1, state.nodes),
      version('{"items": ["pear", "plum"]}', 2, state.nodes),
    ]
    state.versions = [a, { ...b, on: ['n1', 'n3'] }]
    state.experiments = [
      run(3),
      run(2, { endedAt: Date.now() - 9000, result: { throughput: 499.8, errors: 0, readP99: 2.1, writeP99: 5.4 } }),
      run(1, { endedAt: Date.now() - 30000, failure: 'stopped' }),
      run(4, { job: 'ycsb', endedAt: Date.now() - 60000, report: '/tmp/sloop-experiments/ycsb/report.html' }),
    ]
    return state
  },
  deleted() {
    const state = cluster()
    state.versions = [
      version('', 2, state.nodes, { kind: 'deleted', valueBase64: null, valueBytes: null, on: ['n1', 'n2'] }),
    ]
    return state
  },
  expired() {
    const state = cluster()
    state.versions = [version('token', 2, state.nodes, { expiresAtMillis: Date.now() - 60000, expired: true })]
    return state
  },
  binary() {
    const state = cluster()
    const bytes = Buffer.from(range(4096, i => (i * 37) % 256))
    state.versions = [version('', 3, state.nodes, { valueBase64: bytes.toString('base64'), valueBytes: 9000000 })]
    return state
  },
  features() {
    const state = cluster()
    Object.assign(state.rates, {
      inTime: 640,
      degraded: 9,
      missed: 0.4,
      hedgesOfUnresponsive: 0.4,
      hedgesOfSlow: 7,
      readsDegraded: 2,
      flushedBytes: 9e6,
      compactedBytes: 3e7,
      flushStalls: 0.5,
    })
    state.times.staleness = [2, 9, 40]
    state.times.writeDelay = [1, 4, 9]
    return state
  },
  token: () => Object.assign(cluster(), { token: 'right' }),
  starting: () => Object.assign(cluster(), { isStarting: true }),
  /** The node responds once, and then stops. */
  gone: () => Object.assign(cluster(), { isGone: true }),
}

/** A valid token without the permissions that the dashboard needs. */
export const UNPRIVILEGED_TOKEN = 'unprivileged'

/** A token that may see the dashboard, but not read keys. */
export const METRICS_TOKEN = 'metrics'

function dataPoint(state, t) {
  const rates = {
    reads: state.load * 0.9,
    writes: state.load * 0.1,
    ok: state.load,
    quorum: 0,
    overloaded: 0,
    error: 0,
    rejected: 0,
  }
  const missing = t < state.restartedAt ? 1 : 0
  const wave = (1 + 0.08 * noise(t / EVERY_MS)) * (1 - missing / state.nodes.length)
  const scaled = Object.entries({ ...rates, ...state.rates }).map(([name, rate]) => [name, rate * wave])
  const times = Object.entries(state.times).map(([name, all]) => [name, all.map(time => time * wave)])
  const nodes = Object.entries(state.activity).map(([name, now]) => [
    name,
    [now.requests * wave, now.p99 * wave, now.requests ? 1 : null],
  ])
  const attempts = Object.entries(state.activity).map(([name, now]) => [name, now.requests * 2])
  return {
    t,
    rates: Object.fromEntries(scaled),
    times: Object.fromEntries(times),
    nodes: Object.fromEntries(nodes),
    attempts: Object.fromEntries(attempts),
    missing,
  }
}

function replication(state) {
  const names = Object.keys(state.activity)
  const requests = state.load / names.length
  return names.flatMap(from =>
    names
      .filter(to => to !== from)
      .map(to => ({ from, to, kind: 'request', requests: requests / names.length, bytes: requests * 200 })),
  )
}

function health(state) {
  const { nodes, replicas } = layout(state)
  const working = replicas.map(indexes => indexes.filter(i => nodes[i] in state.activity).length)
  const byWorkingReplicas = range(replicas[0].length + 1, count => working.filter(other => other === count).length)
  const underReplicated = working.filter(count => count < replicas[0].length).length
  const noQuorum = { any: working.filter(count => 2 * count <= replicas[0].length).length }
  return { partitions: { byWorkingReplicas, underReplicated, noQuorum }, findings: state.findings }
}

function live(state, since) {
  const at = Date.now()
  const last = at - (at % EVERY_MS)
  const layout = { number: 2, n: 3, r: 2, w: 2, copies: Math.min(3, state.nodes.length), partitions: PARTITIONS }
  return {
    at,
    everyMs: EVERY_MS,
    cluster: { self: 'n1', layout, change: state.change, health: health(state), nodes: state.nodes },
    nodes: state.activity,
    flow: [...(state.load ? replication(state) : []), ...state.flow],
    events: state.events,
    experiments: true,
    history: range(HISTORY, i => last - (HISTORY - 1 - i) * EVERY_MS)
      .filter(t => t > since)
      .map(t => dataPoint(state, t)),
  }
}

function layout(state) {
  const names = state.nodes.filter(({ state }) => state === 'member').map(({ name }) => name)
  const replicas = range(PARTITIONS, p =>
    range(Math.min(3, names.length), k => (p + k * (names.length > 3 ? 1 + (p % 2) : 1)) % names.length),
  )
  return { number: 2, nodes: names, replicas }
}

function plan(state) {
  const moves = state.staged.some(({ change }) => change === 'join') || !!state.change
  const load = ({ name, zone, state }) => {
    const [before, after] = !moves ? [1024, 1024] : state === 'staged' ? [0, 768] : [1024, 768]
    const gains = Math.max(0, after - before)
    return { name, zone, before, after, gains, estimatedBytes: gains * 9e6, estimatedMs: gains * 140 }
  }
  const nodes = state.nodes.filter(({ name }) => !state.leaving.includes(name)).map(load)
  const estimated = { estimatedBytes: moves ? 768 * 9e6 : 0, estimatedMs: moves ? 768 * 140 : 0 }
  const explanation = {
    changes: state.staged.map(({ node, change }) => `${node}: ${change}`),
    warnings: ['This sentence names a likely mistake, and a command such as `sloop cluster zone`.'],
    consequences: [],
    departures: state.leaving.map(name => `${name} is leaving: keep it running.`),
    cancellation: null,
    isQueued: false,
  }
  const { staged, rejection, leaving, change } = state
  const layouts = { stored: { number: 2 }, pending: change?.to ?? null, canCancel: !!change, revision: '1' }
  return { ...layouts, staged, rejection, leaving, explanation, nodes, copies: 3, rate: 2 ** 26, ...estimated }
}

function transfers({ change, nodes }) {
  const member = ({ name, liveness, transfers, transfersLeft, transfersBytes, transfersRate }) => ({
    name,
    liveness,
    progress: transfersLeft ? 'write' : 'transfer',
    bytes: transfersBytes,
    rate: transfersRate,
    estimatedLeftMs: transfersLeft * 140,
    transfers,
    left: transfersLeft,
    isWaitedFor: transfersLeft > 0,
  })
  return { change: change && { ...change, nodes: nodes.map(member), estimatedLeftMs: 42000 } }
}

const contents = state => ({
  at: Date.now(),
  answeredBy: ['n1', 'n2'],
  context: base64('context'),
  revision: null,
  values: state.versions
    .filter(({ valueBase64, expired }) => valueBase64 && !expired)
    .map(({ dot, valueBase64, lwwMillis, expiresAtMillis }) => ({ dot, valueBase64, lwwMillis, expiresAtMillis })),
  fields: [],
  redisType: null,
  length: null,
  readOnly: null,
})

const copies = state => ({
  key: 'cart:17',
  partition: 602,
  versions: state.versions,
  variants: [],
  replicas: state.nodes.slice(0, 3).map(({ name, liveness }) => ({ name, liveness, answered: liveness === 'up' })),
})

/** Keys that are unsafe to show or to put in a URL as they are. */
const HOSTILE_KEYS = ['<img src=x onerror=alert(1)>', 'a/../b?c#d%+', '\u202egpj.exe', 'two\nlines ', '\\x41', 'größe']
const KEYS = [
  ...HOSTILE_KEYS.map(key => Buffer.from(key)),
  Buffer.from([0xff, 0x00, 0x41]),
  Buffer.from('..'),
  Buffer.from('w'.repeat(1000)),
  ...range(150, i => Buffer.from(`cart:${i}`)),
]

/** Returns a page of keys. The first page is empty, as when a scan reaches its time limit. */
function listKeys(parameters) {
  if (!parameters.has('cursor')) return { keys: [], next: '0' }
  const matches = KEYS.filter(key => key.toString().startsWith(parameters.get('prefix')))
  const start = +parameters.get('cursor')
  const end = start + +parameters.get('limit')
  const keys = matches.slice(start, end).map(key => ({ key: key.toString(), keyBase64: base64(key) }))
  return { keys, next: end < matches.length ? `${end}` : null }
}

function respond(state, { pathname, searchParams }) {
  if (pathname === '/kv/') return listKeys(searchParams)
  if (pathname === '/admin/live') return live(state, +searchParams.get('since'))
  if (pathname === '/admin/hotspots') {
    const hotKeys = [
      { keyBase64: base64('cart:17'), requestsPerSecond: 610 },
      { keyBase64: null, requestsPerSecond: 42 },
    ]
    return { requestsPerSecond: 1000, hotKeys, largestPartition: null, tag: null, unresponsive: [] }
  }
  if (pathname === '/admin/info') return { name: 'n1' }
  if (pathname === '/admin/layout') return layout(state)
  if (pathname === '/admin/cluster/plan') return plan(state)
  if (pathname === '/admin/cluster/transfers') return transfers(state)
  if (pathname === '/admin/experiments') return state.experiments
  if (pathname === '/admin/contents') return contents(state)
  if (pathname.startsWith('/admin/copies/')) return copies(state)
  return null
}

/** Starts a server for the state in the page's `state` parameter. Returns the server and its URL. */
export async function startMockServer(port = 0) {
  async function serve(request, response) {
    const url = new URL(request.url, 'http://localhost')
    const send = (status, type, body) => response.writeHead(status, { 'Content-Type': type }).end(body)
    const json = (status, body) => send(status, 'application/json', JSON.stringify(body))
    if (!/^.(admin|kv)./.test(url.pathname)) {
      const name = url.pathname.slice(1) || 'index.html'
      const text = await readFile(new URL(name, FILES)).catch(() => null)
      return text ? send(200, TYPES[name.split('.').at(-1)], text) : json(404, { error: 'not found' })
    }
    const page = new URL(request.headers.referer ?? url, url)
    const state = (STATES[page.searchParams.get('state')] ?? STATES.healthy)()
    const { authorization } = request.headers
    if (state.token && authorization === `Bearer ${UNPRIVILEGED_TOKEN}`)
      return json(403, { error: 'permission denied: the token "shop" does not have the permission "metrics"' })
    const isMetricsOnly = authorization === `Bearer ${METRICS_TOKEN}`
    if (isMetricsOnly && /^.(kv|admin.(contents|copies))/.test(url.pathname))
      return json(403, { error: 'permission denied: the token "monitor" does not have the permission "read"' })
    if (state.token && !isMetricsOnly && authorization !== `Bearer ${state.token}`)
      return json(401, { error: 'no token' })
    if (state.isStarting) return json(503, { error: 'starting: the node is recovering its data' })
    if (state.isGone && +url.searchParams.get('since')) return request.socket.destroy()
    const body = respond(state, url)
    return body ? json(200, body) : json(404, { error: 'not found' })
  }
  const server = createServer(serve)
  await new Promise(done => server.listen(port, '127.0.0.1', done))
  return { server, url: `http://127.0.0.1:${server.address().port}` }
}

if (import.meta.url === pathToFileURL(process.argv[1]).href) {
  const { url } = await startMockServer(+(process.argv[2] ?? 28080))
  console.log(`${url}/?state=healthy, or another one of: ${Object.keys(STATES).join(', ')}`)
}
