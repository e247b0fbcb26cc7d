// Tests each health rule against a minimal API response.

import assert from 'node:assert/strict'
import { test } from 'node:test'

import { sentences } from '../../../control/dashboard/format.js'
import { unresponsiveFinding, health } from '../../../control/dashboard/health.js'

const NOW = 1797525188000
const REPLICAS = [
  ['a', 'b', 'c'],
  ['b', 'c', 'a'],
]

const node = (name, more) => ({
  name,
  address: `${name}:7600`,
  http: `${name}:7601`,
  state: 'member',
  liveness: 'up',
  problems: [],
  share: 0.3,
  hints: 0,
  outOfSyncPartitions: 0,
  outOfSyncMs: null,
  clockOffsetMs: 0,
  transfers: 0,
  transfersLeft: 0,
  ...more,
})

const minute = (rates = {}, times = {}) =>
  Array.from({ length: 30 }, (_, i) => ({
    t: NOW - 2000 * (30 - i),
    rates: { ok: 100, quorum: 0, error: 0, overloaded: 0, ...rates },
    times: { read: [1, 2, 3], write: [2, 3, 4], ...times },
    nodes: {},
  }))

const live = (nodes, more) => ({
  at: NOW,
  everyMs: 2000,
  cluster: { self: 'a', change: null, nodes, layout: { number: 2, copies: 3, r: 2, w: 2 }, ...more?.cluster },
  nodes: more?.activity ?? {},
})

/** Checks the health of three nodes, with the overrides in `changed`. */
function check(changed = {}, { history = minute(), replicas = REPLICAS, layoutsDifferSince, ...more } = {}) {
  const nodes = ['a', 'b', 'c'].map(name => node(name, changed[name]))
  return health(live(nodes, more), replicas && { replicas }, history, layoutsDifferSince)
}

test('three idle nodes are healthy', () => {
  const { level, title, text, minReplicasUp, steps, also } = check()
  assert.deepEqual([level, title, minReplicasUp, steps, also], ['ok', 'Healthy', 3, [], []])
  assert.equal(text, '3 nodes are up. Every key has 3 replicas.')
})

test('one node that is down is a warning, with its address', () => {
  const { level, title, minReplicasUp, steps } = check({ b: { liveness: 'down' } })
  assert.deepEqual([level, title, minReplicasUp], ['warn', 'b is down', 2])
  assert.match(steps[0].text, /b:7600/)
  assert.equal(steps[1].to, '#changes/b')
})

test('two nodes that are down make keys unavailable', () => {
  const { level, title, text } = check({ b: { liveness: 'down' }, c: { liveness: 'suspect' } })
  assert.deepEqual([level, title], ['bad', 'Keys are unavailable'])
  assert.match(text, /^b and c are not responding, so 100 % of keys have fewer than 2 live replicas/)
})

test('failed requests outrank slow requests', () => {
  const { title, text, also } = check({}, { history: minute({ quorum: 3 }, { read: [5, 90, 900] }) })
  assert.deepEqual([title, also.map(other => other.title)], ['Requests are failing', ['High latency']])
  assert.match(text, /^180 requests failed in the last minute/)
})

test('a joining node is not a warning', () => {
  const transfers = { transfers: 100, transfersLeft: 25, transfersBytes: 7500, transfersRate: 100 }
  const change = { step: 'transfer' }
  const { level, title, text } = check({ c: { state: 'staged', share: 0, ...transfers } }, { cluster: { change } })
  assert.deepEqual([level, title], ['busy', 'c is joining'])
  assert.match(text, /^75 % of the data transferred, 25 s remaining/)
})

test('node findings name the node', () => {
  const activity = more => ({ b: { layout: 2, diskFree: 50, diskSize: 100, ...more } })
  const titleOf = more => check({}, { activity: activity(more) }).title
  assert.equal(titleOf({}), 'Healthy')
  assert.equal(titleOf({ diskFree: 19 }), 'b is low on disk space')
  assert.equal(titleOf({ backpressure: 0.4 }), 'Healthy')
  assert.equal(titleOf({ backpressure: 0.5, compactionDebt: 9e9 }), 'Compaction on b is behind')
  const having = (name, blocking) => check({ b: { problems: [{ name, message: 'x', advice: 'Do y.', blocking }] } })
  assert.equal(having('disk_full', true).title, 'b is not ready')
  assert.equal(having('link_stalled', false).title, 'b has a broken link')
  assert.equal(having('link_stalled', false).steps[0].text, 'Do y.')
  assert.match(check({ b: { clockOffsetMs: -5000 } }).text, /The clock on b is 5 s behind the others/)
  const others = { clockOffsetMs: 9000 }
  assert.match(check({ b: others, c: others }).text, /The clock on a is 9 s behind the others/)
})

test('nodes that use different layouts disagree after a minute', () => {
  const activity = { a: { layout: 2 }, b: { layout: 3 } }
  assert.equal(check({}, { activity, layoutsDifferSince: NOW - 30000 }).title, 'Healthy')
  assert.match(check({}, { activity, layoutsDifferSince: NOW - 90000 }).text, /layouts for 2 min: 2 and 3/)
})

test('divergence becomes a warning after a minute', () => {
  const titleOf = outOfSyncMs => check({ b: { outOfSyncPartitions: 4, outOfSyncMs } }).title
  const titles = [2000, 9000, 90000].map(titleOf)
  assert.deepEqual(titles, ['Healthy', 'Repairing replicas', 'Replicas are out of sync'])
  assert.equal(check({ b: { hints: 2000 } }).title, 'Delivering hints')
})

test('corruption, expiring certificates and unverified sync are reported', () => {
  const day = 86400000
  const titleOf = b => check({ b }).title
  assert.equal(check({}, { activity: { b: { isCorrupt: true } } }).title, 'b has corrupt data')
  const titles = [15 * day, 13 * day, 0].map(certificateLeftMs => titleOf({ certificateLeftMs }))
  assert.deepEqual(titles, ['Healthy', 'Certificate expiring', 'Certificate expired'])
  assert.match(
    check({ b: { inSyncAgeMs: 600000 } }).text,
    /^b last verified that all its replicas were in sync 10 min ago/,
  )
  assert.equal(check({ b: { inSyncAgeMs: 600000 }, c: { liveness: 'down' } }).title, 'c is down')
})

test('rules work before the partition map has loaded', () => {
  assert.deepEqual(
    [check({}, { replicas: null }).level, check({ b: { liveness: 'down' } }, { replicas: null }).level],
    ['ok', 'warn'],
  )
})

test('an unresponsive serving node links to other nodes', () => {
  globalThis.location = { protocol: 'http:' }
  const seen = live(['a', 'b', 'c'].map(name => node(name)))
  const { title, steps } = unresponsiveFinding(seen, '12:00:00')
  assert.deepEqual([title, steps.map(step => step.to)], ['a is unresponsive', ['http://b:7601/', 'http://c:7601/']])
  assert.equal(unresponsiveFinding(seen, '12:00:00', 'the node is stopping').title, 'a is not ready')
})

test('messages of the API become sentences', () => {
  assert.deepEqual(sentences('the disk is full: free some space'), ['The disk is full.', 'Free some space.'])
  assert.deepEqual(sentences('the node is stopping'), ['The node is stopping.', ''])
})
