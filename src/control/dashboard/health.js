// Health rules: what is wrong, how it affects clients, and what to do. They are pure functions of the API response, so
// they can be tested without a browser.

import { ago, bytes, millis, names, percent, plural, sentences, duration } from './format.js'

const MINUTE_MS = 60000
const SLOW_MS = 500
const MAX_CLOCK_SKEW_MS = 1000
const MIN_DISK_FREE = 0.2
const MAX_BACKPRESSURE = 0.5
// Under load, replicas always differ briefly, and a few hints are always pending.
const OUT_OF_SYNC_MS = 5000
const NORMAL_HINTS = 100
const UNVERIFIED_MS = 5 * MINUTE_MS
const CERTIFICATE_MS = 14 * 24 * 60 * MINUTE_MS

/** Severities: act now, act soon, wait, healthy. */
const LEVELS = ['bad', 'warn', 'busy', 'ok']

/** The result of a rule. Each step is a recommended action, with an optional link. */
const finding = (level, title, text, ...steps) => ({ level, title, text, steps })
const step = (text, to) => ({ text, to })

const sum = (items, value) => items.reduce((all, item) => all + (value(item) ?? 0), 0)
const verb = (count, one, many) => (count === 1 ? one : many)

/** Returns the fractions of all keys that have 0, 1, 2, ... replicas up. */
export function replicasUp(cluster, layout) {
  const up = new Set(cluster.nodes.filter(node => node.liveness === 'up').map(node => node.name))
  const fractions = Array(cluster.layout.copies + 1).fill(0)
  for (const replicas of layout?.replicas ?? []) {
    const copies = replicas.filter(name => up.has(name)).length
    fractions[Math.min(cluster.layout.copies, copies)] += 1 / layout.replicas.length
  }
  return fractions
}

/** Estimates the remaining time of the transfers from their mean size and the current throughput. */
export function timeLeft(nodes) {
  const times = nodes
    .filter(node => node.transfersLeft && node.transfersRate && node.transfers > node.transfersLeft)
    .map(node => {
      const bytesEach = node.transfersBytes / (node.transfers - node.transfersLeft)
      return ((node.transfersLeft * bytesEach) / node.transfersRate) * 1000
    })
  return times.length ? `, ${duration(Math.max(...times))} remaining` : ''
}

/** Derives the facts that the rules check. */
function summarize(live, layout, history, layoutsDifferSince) {
  const { cluster, everyMs } = live
  const members = cluster.nodes.filter(node => node.state === 'member' || node.state === 'leaving')
  const namesWith = liveness => members.filter(node => node.liveness === liveness).map(node => node.name)
  const minute = history.slice(-MINUTE_MS / everyMs)
  const [down, suspect, fractions] = [namesWith('down'), namesWith('suspect'), replicasUp(cluster, layout)]
  // A local quorum may be a single replica. Nodes that cannot reach theirs report that they are not ready.
  const needed = Math.max(...[cluster.layout.r, cluster.layout.w].map(quorum => (quorum === 'local' ? 1 : quorum)))
  return {
    live,
    cluster,
    nodes: cluster.nodes,
    members,
    history,
    down,
    suspect,
    notUp: [...down, ...suspect],
    fractions,
    needed,
    unavailable: layout ? sum(fractions.slice(0, needed), fraction => fraction) : 0,
    layoutsDifferMs: layoutsDifferSince ? live.at - layoutsDifferSince : 0,
    /** Counts the events of one kind in the last minute. */
    lastMinute: name => Math.round(sum(minute, point => point.rates[name]) * (everyMs / 1000)),
  }
}

/** Returns the steps for recovering nodes that are down. */
function recover({ nodes }, [first, ...others]) {
  const { address } = nodes.find(node => node.name === first)
  const restart = others.length
    ? 'Restart them with their existing data directories.'
    : `Restart ${first} (${address}) with its existing data directory.`
  return [step(restart), step(`If ${first} has lost its data, replace it.`, `#changes/${first}`)]
}

function unavailable(facts) {
  const { notUp, unavailable, needed } = facts
  if (unavailable <= 0 || !notUp.length) return null
  const text =
    `${names(notUp)} ${verb(notUp.length, 'is', 'are')} not responding, so ${percent(unavailable)} of keys have ` +
    `fewer than ${plural(needed, 'live replica')}. No acknowledged writes have been lost.`
  return finding('bad', 'Keys are unavailable', text, ...recover(facts, notUp))
}

function down(facts) {
  const { down, unavailable } = facts
  if (!down.length || unavailable > 0) return null
  const text = 'All keys are still available, but another node failure could cause requests to fail.'
  return finding('warn', `${names(down)} ${verb(down.length, 'is', 'are')} down`, text, ...recover(facts, down))
}

function suspect({ suspect, down, unavailable }) {
  if (!suspect.length || down.length || unavailable > 0) return null
  const text = `${names(suspect)} ${verb(suspect.length, 'is', 'are')} not responding. All keys are still available.`
  const wait = step('Wait a few seconds: the node will either recover or be marked down.')
  return finding('warn', `${names(suspect)} ${verb(suspect.length, 'is', 'are')} unresponsive`, text, wait)
}

/** Returns the first problem that passes `test`, with the name of its node. */
function findProblem(nodes, test) {
  const node = nodes.find(node => node.problems.some(test))
  return node ? { ...node.problems.find(test), node: node.name } : null
}

function unready({ nodes }) {
  const problem = findProblem(nodes, ({ blocking }) => blocking)
  if (!problem) return null
  return finding(
    'bad',
    `${problem.node} is not ready`,
    sentences(problem.message).join(' ').trim(),
    step(problem.advice),
  )
}

function brokenLink({ nodes }) {
  const problem = findProblem(nodes, ({ name }) => name === 'link_disconnected' || name === 'link_stalled')
  if (!problem) return null
  return finding('warn', `${problem.node} has a broken link`, `${problem.message}.`, step(problem.advice))
}

function failing({ lastMinute }) {
  const failed = lastMinute('quorum') + lastMinute('error')
  if (!failed) return null
  const text = `${plural(failed, 'request')} failed in the last minute because of replica timeouts or errors.`
  return finding('bad', 'Requests are failing', text, step('Check the nodes below for a slow disk or CPU.'))
}

function overloaded({ lastMinute }) {
  const rejected = lastMinute('overloaded')
  if (!rejected) return null
  const text = `Nodes shed ${plural(rejected, 'request')} in the last minute because their disks cannot keep up.`
  return finding('warn', 'Nodes are overloaded', text, step('Reduce the load or add nodes.'))
}

function compactionBehind({ live }) {
  const [name, node] = Object.entries(live.nodes).find(([, node]) => node.backpressure >= MAX_BACKPRESSURE) ?? []
  if (!name) return null
  const text = `${bytes(node.compactionDebt)} is due for compaction, so the node is slowing down writes.`
  return finding('warn', `Compaction on ${name} is behind`, text, step('Reduce the write load or add nodes.'))
}

function nearlyFull({ live }) {
  const isFull = ([, node]) => node.diskSize && node.diskFree < MIN_DISK_FREE * node.diskSize
  const [name, node] = Object.entries(live.nodes).find(isFull) ?? []
  if (!name) return null
  const text = `${bytes(node.diskFree)} of ${bytes(node.diskSize)} free. A node with a full disk rejects writes.`
  return finding('warn', `${name} is low on disk space`, text, step('Free up disk space or add nodes.'))
}

function corrupt({ live }) {
  const all = Object.keys(live.nodes).filter(name => live.nodes[name].isCorrupt)
  if (!all.length) return null
  const text = `Some data files on ${names(all)} are unreadable. Replicated keys are restored automatically.`
  return finding('warn', `${all[0]} has corrupt data`, text, step('Run `sloop cluster scrub` to follow the repair.'))
}

function slow({ history }) {
  const worst = point => Math.max(point.times.read?.[2] ?? 0, point.times.write?.[2] ?? 0)
  const lastMinute = history.slice(-15).map(worst)
  const median = lastMinute.sort((a, b) => a - b)[7] ?? 0
  if (median <= SLOW_MS) return null
  const text = `The p99 latency is ${millis(median)}.`
  return finding('warn', 'High latency', text, step('Check the nodes below for a slow disk or CPU.'))
}

function disagreeing({ live, layoutsDifferMs }) {
  if (layoutsDifferMs < MINUTE_MS) return null
  const layouts = [...new Set(Object.values(live.nodes).map(node => node.layout))].sort((a, b) => a - b)
  const text = `Nodes have used different layouts for ${duration(layoutsDifferMs)}: ${names(layouts)}.`
  const check = 'Check that all nodes can reach each other over TCP and UDP and share the same cluster secret.'
  return finding('warn', 'Layout mismatch', text, step(check))
}

function clocks({ nodes }) {
  const known = nodes.filter(node => node.liveness === 'up' && node.clockOffsetMs !== null)
  const offsets = known.map(node => node.clockOffsetMs).sort((a, b) => a - b)
  const median = offsets[Math.floor((offsets.length - 1) / 2)]
  const skew = node => node.clockOffsetMs - median
  const node = known.find(node => Math.abs(skew(node)) > MAX_CLOCK_SKEW_MS)
  if (!node) return null
  const { name } = node
  const text =
    `The clock on ${name} is ${duration(Math.abs(skew(node)))} ${skew(node) > 0 ? 'ahead of' : 'behind'} the others. ` +
    `${name} uses the median of all clocks until this is fixed.`
  return finding('warn', 'Clock skew', text, step(`Check NTP on ${name}.`))
}

function expiring({ nodes }) {
  const known = nodes.filter(node => node.certificateLeftMs != null)
  const node = known.toSorted((a, b) => a.certificateLeftMs - b.certificateLeftMs)[0]
  if (!node || node.certificateLeftMs >= CERTIFICATE_MS) return null
  const { name, certificateLeftMs: left } = node
  const text = left
    ? `The certificate for ${name} expires in ${duration(left)}, after which TLS connections will fail.`
    : `The certificate for ${name} has expired, so clients and other nodes reject it.`
  const renew = step('Renew it with “sloop tls init”. If the node’s log names the CA, renew the CA.')
  return finding(left ? 'warn' : 'bad', `Certificate ${left ? 'expiring' : 'expired'}`, text, renew)
}

function changing({ cluster, nodes }) {
  if (!cluster.change) return null
  const all = sum(nodes, node => node.transfers)
  const left = sum(nodes, node => node.transfersLeft)
  const isNew = node => node.state === 'staged' || (node.transfers && !node.share)
  const joining = nodes.filter(isNew).map(node => node.name)
  const title = joining.length ? `${names(joining)} ${verb(joining.length, 'is', 'are')} joining` : 'Rebalancing'
  const done = all
    ? `${percent(1 - left / all)} of the data transferred${timeLeft(nodes)}`
    : 'Preparing the layout change'
  return finding('busy', title, `${done}. The cluster remains available.`)
}

function behind({ cluster, nodes, notUp }) {
  if (notUp.length) return null
  const hasLocalQuorum = cluster.layout.r === 'local' || cluster.layout.w === 'local'
  const readers = hasLocalQuorum
    ? 'Reads may miss writes from other regions.'
    : 'Quorum reads already return the latest values.'
  const hints = sum(nodes, node => node.hints)
  if (hints > NORMAL_HINTS) {
    const text = `${plural(hints, 'hint')} are being delivered to nodes that were down.`
    return finding('busy', 'Delivering hints', `${text} ${readers}`)
  }
  const oldest = Math.max(0, ...nodes.map(node => node.outOfSyncMs ?? 0))
  if (cluster.change || oldest < OUT_OF_SYNC_MS) return null
  const partitions = sum(nodes, node => node.outOfSyncPartitions)
  const some = `${plural(partitions, 'partition')} ${verb(partitions, 'is', 'are')} out of sync`
  if (oldest < MINUTE_MS) return finding('busy', 'Repairing replicas', `${some}. ${readers}`)
  const advice = step('Check the logs of the affected nodes.')
  return finding('warn', 'Replicas are out of sync', `${some} (for ${duration(oldest)}). ${readers}`, advice)
}

function unverified({ cluster, nodes, notUp }) {
  const oldest = Math.max(0, ...nodes.map(node => node.inSyncAgeMs ?? 0))
  if (notUp.length || cluster.change || oldest < UNVERIFIED_MS) return null
  const { name } = nodes.find(node => node.inSyncAgeMs === oldest)
  const text = `${name} last verified that all its replicas were in sync ${ago(oldest)}. Newer writes may be missing.`
  return finding('warn', 'Anti-entropy is overdue', text, step(`Check the logs of ${name} and its peers.`))
}

function staged({ cluster, nodes }) {
  const list = nodes.filter(node => node.state === 'staged').map(node => node.name)
  if (cluster.change || !list.length) return null
  const text = `${names(list)} joined the cluster, but ${verb(list.length, 'owns', 'own')} no partitions yet.`
  const title = `${names(list)} ${verb(list.length, 'is', 'are')} staged`
  return finding('busy', title, text, step('Review and commit the plan.', '#changes'))
}

function healthy({ cluster, members }) {
  const up = `${plural(members.length, 'node')} ${verb(members.length, 'is', 'are')} up`
  return finding('ok', 'Healthy', `${up}. Every key has ${plural(cluster.layout.copies, 'replica')}.`)
}

/** Among findings of equal severity, the first one in this order becomes the headline. */
const RULES = [
  ...[unavailable, down, suspect, unready, failing, overloaded, nearlyFull, corrupt, compactionBehind, slow],
  ...[disagreeing, clocks, brokenLink, expiring, unverified, changing, behind, staged],
]

/** Returns the worst finding, with the others in `also`. `layoutsDifferSince` is when nodes began to disagree. */
export function health(live, layout, history, layoutsDifferSince = null) {
  const facts = summarize(live, layout, history, layoutsDifferSince)
  const found = RULES.map(rule => rule(facts)).filter(Boolean)
  if (!found.length) found.push(healthy(facts))
  found.sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level))
  const minReplicasUp = facts.fractions.findIndex(fraction => fraction > 0)
  return {
    ...found[0],
    also: found.slice(1),
    fractions: facts.fractions,
    minReplicasUp,
    replicationFactor: facts.cluster.layout.copies,
  }
}

/** Returns the finding for when the node that serves the page is unreachable, or responds with `problem`. */
export function unresponsiveFinding(live, since, problem = null) {
  const { self, nodes, layout } = live.cluster
  const others = nodes.filter(node => node.name !== self && node.liveness === 'up').slice(0, 2)
  const steps = others.map(({ name, http }) => step(`Open ${name} at ${http}`, `${location.protocol}//${http}/`))
  const suspect = `${self} serves this page and last responded at ${since}. The other nodes may be healthy.`
  const found = problem
    ? finding('bad', `${self} is not ready`, sentences(problem).join(' '), ...steps)
    : finding('bad', `${self} is unresponsive`, suspect, ...steps)
  return { ...found, also: [], fractions: [], minReplicasUp: -1, replicationFactor: layout.copies }
}
