// Serves the dashboard with invented data, so that each state can be looked at without a cluster.
//
//   node src/cli/tests/dashboard/pretend.mjs [PORT]          then open http://127.0.0.1:PORT/?state=down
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
/** The same numbers in each run. */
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
    problems: [],
    zone: zones > 1 ? 'abcdefgh'[i % zones] : '',
    weight: 1,
    cores: 8,
    clockOffsetMs: 0,
    partitions: PARTITIONS,
    share: 0.3,
    keys: 4.1e6 + i * 1000,
    diskBytes: 80 * GIB,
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

/** What a node does that carries its part of `load` requests a second. */
const doing = (load, i) => ({
  cpu: 0.2 + 0.2 * noise(i + 1),
  memory: 9 * GIB,
  network: load * 900,
  requests: load,
  p99: load ? 2 + noise(i + 3) : null,
  diskFree: 900 * GIB,
  diskSize: 1000 * GIB,
  isCorrupt: false,
  layout: 2,
})

/** A cluster of so many nodes, which answers `load` requests a second. */
export function cluster({ nodes = 3, zones = 1, load = 700 } = {}) {
  const all = range(nodes, i => node(i, { zones }))
  return {
    nodes: all,
    load,
    zones,
    change: null,
    staged: [],
    rejection: null,
    events: [],
    experiments: [],
    doing: Object.fromEntries(all.map(({ name }, i) => [name, doing(load / nodes, i)])),
    flow: [],
    rates: {},
    times: { read: [0.4, 1.1, 2.3], write: [1.2, 2.4, 4.8] },
    versions: [version('hello', 1, all)],
    token: null,
    isStarting: false,
    isGone: false,
  }
}

const version = (text, by, nodes, more = {}) => ({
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

function lose(world, ...names) {
  for (const one of world.nodes.filter(({ name }) => names.includes(name))) {
    const unknown = { keys: null, diskBytes: null, hints: null, outOfSyncPartitions: null, inSyncAgeMs: null }
    Object.assign(one, { liveness: 'down', ...unknown })
    delete world.doing[one.name]
    world.events.push({ t: Date.now() - 30000, text: `${one.name} went down` })
  }
  for (const one of world.nodes.filter(({ liveness }) => liveness === 'up'))
    Object.assign(one, { hints: 2838, inSyncAgeMs: 26000 })
  return world
}

function joining(world) {
  const last = world.nodes.at(-1)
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
  world.change = { from: { number: 2 }, to: { number: 3 }, step: 'transfer' }
  world.flow = world.nodes
    .slice(0, -1)
    .map(({ name }) => ({ from: name, to: last.name, kind: 'transfer', requests: 40, bytes: 2e7 }))
  world.events.push(
    { t: Date.now() - 60000, text: `${last.name} joined` },
    { t: Date.now() - 58000, text: 'Data began to move' },
  )
  return world
}

const run = (id, more) => ({
  id,
  workload: 'a',
  rate: 500,
  seconds: 60,
  startedAt: Date.now() - 20000 * id,
  endedAt: null,
  result: null,
  claims: [],
  report: null,
  failure: null,
  ...more,
})

/** Every state of the page, by name. */
export const STATES = {
  calm: () => cluster(),
  idle: () => Object.assign(cluster({ load: 0 }), { times: {} }),
  one: () => cluster({ nodes: 1, load: 40 }),
  down: () => lose(cluster(), 'n2'),
  unavailable: () => lose(cluster({ nodes: 5, load: 900 }), 'n2', 'n4'),
  silent() {
    const world = cluster()
    world.nodes[2].liveness = 'suspect'
    return world
  },
  joining: () => joining(cluster({ nodes: 4 })),
  staged() {
    const world = cluster({ nodes: 4 })
    world.nodes[3].state = 'staged'
    world.staged = [
      { node: 'n4', change: 'join', from: null, to: null },
      { node: 'n1', change: 'weight', from: '1', to: '2' },
      { node: 'n2', change: 'zone', from: '', to: 'rack-b' },
    ]
    return world
  },
  refused() {
    const world = cluster()
    world.staged = [{ node: 'n3', change: 'leave', from: null, to: null }]
    world.rejection = '2 nodes would be left, and each key has 3 copies: add a node first'
    return world
  },
  failing() {
    const world = cluster()
    Object.assign(world.rates, { ok: 640, quorum: 12, overloaded: 40, error: 3 })
    world.times = { read: [12, 300, 900], write: [30, 800, 2400] }
    return world
  },
  broken() {
    const world = cluster()
    const message = 'core 0 accepts no writes, because its log has failed'
    const problem = { name: 'log_failed', message, advice: 'Check the disk, and restart the node.', blocking: true }
    Object.assign(world.nodes[1], { ready: false, problems: [problem] })
    Object.assign(world.doing.n3, { diskFree: 60 * GIB })
    world.nodes[2].clockOffsetMs = 5300
    return world
  },
  decaying() {
    const world = cluster()
    world.doing.n3.isCorrupt = true
    world.nodes[0].certificateLeftMs = 9 * 86400000
    return world
  },
  repairing() {
    const world = cluster()
    Object.assign(world.nodes[1], { outOfSyncPartitions: 14, outOfSyncMs: 21000 })
    world.flow = [
      { from: 'n1', to: 'n2', kind: 'repair', requests: 40, bytes: 9000 },
      { from: 'n3', to: 'n2', kind: 'hint', requests: 300, bytes: 60000 },
    ]
    return world
  },
  many: () => lose(cluster({ nodes: 48, zones: 3, load: 50000 }), 'n5'),
  siblings() {
    const world = cluster()
    const [a, b] = [
      version('{"items": ["apple"]}', 1, world.nodes),
      version('{"items": ["pear", "plum"]}', 2, world.nodes),
    ]
    world.versions = [a, { ...b, on: ['n1', 'n3'] }]
    world.experiments = [
      run(3),
      run(2, { endedAt: Date.now() - 9000, result: { throughput: 499.8, errors: 0, readP99: 2.1, writeP99: 5.4 } }),
      run(1, { endedAt: Date.now() - 30000, failure: 'stopped' }),
      run(4, { job: 'ycsb', endedAt: Date.now() - 60000, report: '/tmp/sloop-experiments/ycsb/report.html' }),
    ]
    return world
  },
  deleted() {
    const world = cluster()
    world.versions = [
      version('', 2, world.nodes, { tombstone: true, valueBase64: null, valueBytes: null, on: ['n1', 'n2'] }),
    ]
    return world
  },
  expired() {
    const world = cluster()
    world.versions = [version('token', 2, world.nodes, { expiresAtMillis: Date.now() - 60000, expired: true })]
    return world
  },
  binary() {
    const world = cluster()
    const bytes = Buffer.from(range(4096, i => (i * 37) % 256))
    world.versions = [version('', 3, world.nodes, { valueBase64: bytes.toString('base64'), valueBytes: 9000000 })]
    return world
  },
  features() {
    const world = cluster()
    Object.assign(world.rates, {
      inTime: 640,
      degraded: 9,
      missed: 0.4,
      hedgesOfUnresponsive: 0.4,
      hedgesOfSlow: 7,
      readsDegraded: 2,
    })
    world.times.staleness = [2, 9, 40]
    return world
  },
  token: () => Object.assign(cluster(), { token: 'right' }),
  starting: () => Object.assign(cluster(), { isStarting: true }),
  /** The node answers once, and then no more. */
  gone: () => Object.assign(cluster(), { isGone: true }),
}

/** A token that is valid, and allows nothing here. */
export const POOR_TOKEN = 'poor'

function moment(world, t) {
  const rates = {
    reads: world.load * 0.9,
    writes: world.load * 0.1,
    ok: world.load,
    quorum: 0,
    overloaded: 0,
    error: 0,
    refused: 0,
  }
  const wave = 1 + 0.08 * noise(t / EVERY_MS)
  const scaled = Object.entries({ ...rates, ...world.rates }).map(([name, rate]) => [name, rate * wave])
  const times = Object.entries(world.times).map(([name, all]) => [name, all.map(time => time * wave)])
  const nodes = Object.entries(world.doing).map(([name, now]) => [
    name,
    [now.requests * wave, now.p99 * wave, now.requests ? 1 : null],
  ])
  return { t, rates: Object.fromEntries(scaled), times: Object.fromEntries(times), nodes: Object.fromEntries(nodes) }
}

function replication(world) {
  const names = Object.keys(world.doing)
  const requests = world.load / names.length
  return names.flatMap(from =>
    names
      .filter(to => to !== from)
      .map(to => ({ from, to, kind: 'request', requests: requests / names.length, bytes: requests * 200 })),
  )
}

function live(world, since) {
  const at = Date.now()
  const last = at - (at % EVERY_MS)
  const layout = { number: 2, n: 3, r: 2, w: 2, copies: Math.min(3, world.nodes.length), partitions: PARTITIONS }
  return {
    at,
    everyMs: EVERY_MS,
    cluster: { self: 'n1', layout, change: world.change, nodes: world.nodes },
    nodes: world.doing,
    flow: [...(world.load ? replication(world) : []), ...world.flow],
    events: world.events,
    experiments: true,
    history: range(HISTORY, i => last - (HISTORY - 1 - i) * EVERY_MS)
      .filter(t => t > since)
      .map(t => moment(world, t)),
  }
}

function layout(world) {
  const names = world.nodes.filter(({ state }) => state === 'member').map(({ name }) => name)
  const replicas = range(PARTITIONS, p =>
    range(Math.min(3, names.length), k => (p + k * (names.length > 3 ? 1 + (p % 2) : 1)) % names.length),
  )
  return { number: 2, nodes: names, replicas }
}

function plan(world) {
  const moves = world.staged.some(({ change }) => change === 'join') || !!world.change
  const load = ({ name, state }) => {
    const [before, after] = !moves ? [1024, 1024] : state === 'staged' ? [0, 768] : [1024, 768]
    const gains = Math.max(0, after - before)
    return { name, before, after, gains, estimatedBytes: gains * 9e6, estimatedMs: gains * 140 }
  }
  const nodes = world.nodes.map(load)
  const estimated = { estimatedBytes: moves ? 768 * 9e6 : 0, estimatedMs: moves ? 768 * 140 : 0 }
  return { staged: world.staged, rejection: world.rejection, nodes, copies: 3, ...estimated }
}

function transfers({ change, nodes }) {
  const member = ({ name, transfers, transfersLeft }) => ({
    name,
    transfers,
    left: transfersLeft,
    isWaitedFor: transfersLeft > 0,
  })
  return { change: change && { ...change, nodes: nodes.map(member) } }
}

const copies = world => ({
  key: 'cart:17',
  partition: 602,
  versions: world.versions,
  replicas: world.nodes.slice(0, 3).map(({ name, liveness }) => ({ name, liveness, answered: liveness === 'up' })),
})

function respond(world, { pathname, searchParams }) {
  if (pathname === '/admin/live') return live(world, +searchParams.get('since'))
  if (pathname === '/admin/hotspots') {
    const hotKeys = [
      { key: 'cart:17', requestsPerSecond: 610 },
      { key: null, requestsPerSecond: 42 },
    ]
    return { requestsPerSecond: 1000, hotKeys, largestPartition: null, tag: null, silent: [] }
  }
  if (pathname === '/admin/layout') return layout(world)
  if (pathname === '/admin/cluster/plan') return plan(world)
  if (pathname === '/admin/cluster/transfers') return transfers(world)
  if (pathname === '/admin/experiments') return world.experiments
  if (pathname.startsWith('/admin/copies/')) return copies(world)
  return null
}

/** Serves the state that the page's own address names. Gives the server and its address. */
export async function pretend(port = 0) {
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
    const world = (STATES[page.searchParams.get('state')] ?? STATES.calm)()
    const { authorization } = request.headers
    if (world.token && authorization === `Bearer ${POOR_TOKEN}`)
      return json(403, { error: 'not allowed: the token "shop" does not have the right "metrics"' })
    if (world.token && authorization !== `Bearer ${world.token}`) return json(401, { error: 'no token' })
    if (world.isStarting) return json(503, { error: 'starting: the node recovers its data' })
    if (world.isGone && +url.searchParams.get('since')) return request.socket.destroy()
    const body = respond(world, url)
    return body ? json(200, body) : json(404, { error: 'not found' })
  }
  const server = createServer(serve)
  await new Promise(done => server.listen(port, '127.0.0.1', done))
  return { server, url: `http://127.0.0.1:${server.address().port}` }
}

if (import.meta.url === pathToFileURL(process.argv[1]).href) {
  const { url } = await pretend(+(process.argv[2] ?? 28080))
  console.log(`${url}/?state=calm, or another one of: ${Object.keys(STATES).join(', ')}`)
}
