// Is all well? If not: what is wrong, what does it mean for clients, and what is to be done? Nothing is drawn here, so
// that each rule can be tested with a document in and a sentence out.

import { ago, bytes, millis, names, percent, plural, sentences, span } from './format.js'

const MINUTE_MS = 60000
const SLOW_MS = 500
const CLOCK_OFF_MS = 1000
const DISK_FREE_MIN = 0.2
// Under load, copies always differ for a moment, and some hints always wait.
const OUT_OF_SYNC_MS = 5000
const HINTS_USUAL = 100
const UNPROVEN_MS = 5 * MINUTE_MS
const CERTIFICATE_MS = 14 * 24 * 60 * MINUTE_MS

/** Act now; act soon; nothing to do, it takes its time; all is well. */
const LEVELS = ['bad', 'warn', 'busy', 'ok']

/** What is shown. A step is a sentence, or a link. */
const finding = (level, title, text, ...steps) => ({ level, title, text, steps })
const step = (say, to) => ({ say, to })

const sum = (items, value) => items.reduce((all, item) => all + (value(item) ?? 0), 0)
const verb = (count, one, many) => (count === 1 ? one : many)

/** The parts of all keys with no copy, one copy, two copies, .. on nodes that are up. */
export function copiesUp(cluster, layout) {
  const up = new Set(cluster.nodes.filter(node => node.liveness === 'up').map(node => node.name))
  const parts = Array(cluster.layout.copies + 1).fill(0)
  for (const replicas of layout?.replicas ?? []) {
    const copies = replicas.filter(name => up.has(name)).length
    parts[Math.min(cluster.layout.copies, copies)] += 1 / layout.replicas.length
  }
  return parts
}

/** How long transfers still take, by the bytes that each has taken so far, and the bytes that come now. */
export function timeLeft(nodes) {
  const times = nodes
    .filter(node => node.transfersLeft && node.transfersRate && node.transfers > node.transfersLeft)
    .map(node => {
      const bytesEach = node.transfersBytes / (node.transfers - node.transfersLeft)
      return ((node.transfersLeft * bytesEach) / node.transfersRate) * 1000
    })
  return times.length ? `, ${span(Math.max(...times))} left` : ''
}

/** What the rules look at. */
function look(live, layout, history, apartSince) {
  const { cluster, everyMs } = live
  const members = cluster.nodes.filter(node => node.state === 'member' || node.state === 'leaving')
  const those = liveness => members.filter(node => node.liveness === liveness).map(node => node.name)
  const minute = history.slice(-MINUTE_MS / everyMs)
  const [down, silent, parts] = [those('down'), those('suspect'), copiesUp(cluster, layout)]
  const needed = Math.max(cluster.layout.r, cluster.layout.w)
  return {
    live,
    cluster,
    nodes: cluster.nodes,
    members,
    history,
    down,
    silent,
    away: [...down, ...silent],
    parts,
    needed,
    unavailable: layout ? sum(parts.slice(0, needed), part => part) : 0,
    apartMs: apartSince ? live.at - apartSince : 0,
    /** How often something happened in the last minute. */
    lately: name => Math.round(sum(minute, moment => moment.rates[name]) * (everyMs / 1000)),
  }
}

/** What to do about nodes that are down. */
function recover({ nodes }, [first, ...others]) {
  const { address } = nodes.find(node => node.name === first)
  const restart = others.length
    ? 'Start them again, each on its own data.'
    : `Start ${first} again on its own data. It was at ${address}.`
  return [step(restart), step(`Is the disk of ${first} lost? Replace ${first}.`, `#changes/${first}`)]
}

function unavailable(facts) {
  const { away, unavailable, needed } = facts
  if (unavailable <= 0 || !away.length) return null
  const text =
    `${names(away)} ${verb(away.length, 'does', 'do')} not respond: ${percent(unavailable)} of the keys have fewer ` +
    `than ${plural(needed, 'copy', 'copies')} up. No acknowledged write is lost.`
  return finding('bad', 'Keys are unavailable', text, ...recover(facts, away))
}

function down(facts) {
  const { down, unavailable } = facts
  if (!down.length || unavailable > 0) return null
  const text = 'The other nodes serve all keys. If one more node fails, requests could stop.'
  return finding('warn', `${names(down)} ${verb(down.length, 'is', 'are')} down`, text, ...recover(facts, down))
}

function silent({ silent, down, unavailable }) {
  if (!silent.length || down.length || unavailable > 0) return null
  const text = `${names(silent)} ${verb(silent.length, 'does', 'do')} not respond. The other nodes serve all keys.`
  const wait = step('Wait some seconds: a silent node responds again, or counts as down.')
  return finding('warn', `${names(silent)} ${verb(silent.length, 'is', 'are')} silent`, text, wait)
}

/** The first node with a problem that passes `test`, and that problem. */
function findProblem(nodes, test) {
  const node = nodes.find(node => node.problems.some(test))
  return node ? { ...node.problems.find(test), node: node.name } : null
}

function unready({ nodes }) {
  const problem = findProblem(nodes, ({ blocking }) => blocking)
  if (!problem) return null
  return finding('bad', `${problem.node} is not ready`, sentences(problem.message).join(' ').trim(), step(problem.advice))
}

function brokenLink({ nodes }) {
  const problem = findProblem(nodes, ({ name }) => name === 'link_disconnected' || name === 'link_stalled')
  if (!problem) return null
  return finding('warn', `${problem.node} has a broken link`, `${problem.message}.`, step(problem.advice))
}

function failing({ lately }) {
  const failed = lately('quorum') + lately('error')
  if (!failed) return null
  const text = `${plural(failed, 'request')} failed in the last minute: copies responded too late, or with an error.`
  return finding('bad', 'Requests fail', text, step('Compare the nodes below: is a disk or a CPU too slow?'))
}

function overloaded({ lately }) {
  const refused = lately('overloaded')
  if (!refused) return null
  const text = `${plural(refused, 'request')} were refused in the last minute: too much data waits for the disks.`
  return finding('warn', 'Nodes are overloaded', text, step('Send fewer requests, or add nodes.'))
}

function nearlyFull({ live }) {
  const isFull = ([, node]) => node.diskSize && node.diskFree < DISK_FREE_MIN * node.diskSize
  const [name, node] = Object.entries(live.nodes).find(isFull) ?? []
  if (!name) return null
  const text = `${bytes(node.diskFree)} of ${bytes(node.diskSize)} are free. A node with a full disk refuses writes.`
  return finding('warn', `${name} is nearly full`, text, step('Make room on the disk, or add nodes.'))
}

function damaged({ live }) {
  const all = Object.keys(live.nodes).filter(name => live.nodes[name].isCorrupt)
  if (!all.length) return null
  const text = `Some files of ${names(all)} cannot be read. The other nodes serve their keys.`
  const restart = step(`Restart ${all[0]}: the node then repairs itself.`)
  return finding('warn', `${all[0]} is damaged`, text, restart)
}

function slow({ history }) {
  const worst = moment => Math.max(moment.times.read?.[2] ?? 0, moment.times.write?.[2] ?? 0)
  const lately = history.slice(-15).map(worst)
  const median = lately.sort((a, b) => a - b)[7] ?? 0
  if (median <= SLOW_MS) return null
  const text = `One request in a hundred takes more than ${millis(median)}.`
  return finding('warn', 'Requests are slow', text, step('Compare the nodes below: is a disk or a CPU too slow?'))
}

function disagreeing({ live, apartMs }) {
  if (apartMs < MINUTE_MS) return null
  const layouts = [...new Set(Object.values(live.nodes).map(node => node.layout))].sort((a, b) => a - b)
  const text = `Nodes have used different layouts for ${span(apartMs)}: ${names(layouts)}.`
  const check = 'Check that all nodes reach each other by TCP and UDP, and have the same cluster secret.'
  return finding('warn', 'Nodes disagree', text, step(check))
}

function clocks({ nodes }) {
  const known = nodes.filter(node => node.liveness === 'up' && node.clockOffsetMs !== null)
  const offsets = known.map(node => node.clockOffsetMs).sort((a, b) => a - b)
  const median = offsets[Math.floor((offsets.length - 1) / 2)]
  const off = node => node.clockOffsetMs - median
  const node = known.find(node => Math.abs(off(node)) > CLOCK_OFF_MS)
  if (!node) return null
  const { name } = node
  const text =
    `The clock of ${name} is ${span(Math.abs(off(node)))} ${off(node) > 0 ? 'ahead of' : 'behind'} the others. ` +
    `${name} goes by the median of all clocks until it is right.`
  return finding('warn', 'Clocks differ', text, step(`Set the clock of ${name} by NTP.`))
}

function expiring({ nodes }) {
  const known = nodes.filter(node => node.certificateLeftMs != null)
  const node = known.toSorted((a, b) => a.certificateLeftMs - b.certificateLeftMs)[0]
  if (!node || node.certificateLeftMs >= CERTIFICATE_MS) return null
  const { name, certificateLeftMs: left } = node
  const text = left
    ? `The certificate of ${name} expires in ${span(left)}. Then clients and nodes refuse it.`
    : `The certificate of ${name} has expired: clients and nodes refuse it.`
  const renew = step('Renew it with “sloop tls init”, or its CA if the node’s log names that.')
  return finding(left ? 'warn' : 'bad', `Certificate ${left ? 'expires' : 'expired'}`, text, renew)
}

function changing({ cluster, nodes }) {
  if (!cluster.change) return null
  const all = sum(nodes, node => node.transfers)
  const left = sum(nodes, node => node.transfersLeft)
  const isNew = node => node.state === 'staged' || (node.transfers && !node.share)
  const joining = nodes.filter(isNew).map(node => node.name)
  const title = joining.length ? `${names(joining)} ${verb(joining.length, 'joins', 'join')}` : 'Data is moving'
  const done = all ? `${percent(1 - left / all)} of the data is copied${timeLeft(nodes)}` : 'The nodes prepare it'
  return finding('busy', title, `${done}. Requests go on.`)
}

function behind({ cluster, nodes, away }) {
  if (away.length) return null
  const hints = sum(nodes, node => node.hints)
  if (hints > HINTS_USUAL) {
    const text = `${plural(hints, 'hint')} wait for nodes that were away. Clients already read the newest values.`
    return finding('busy', 'Catching up', text)
  }
  const oldest = Math.max(0, ...nodes.map(node => node.outOfSyncMs ?? 0))
  if (cluster.change || oldest < OUT_OF_SYNC_MS) return null
  const partitions = sum(nodes, node => node.outOfSyncPartitions)
  const some = `${plural(partitions, 'partition')} ${verb(partitions, 'is', 'are')} out of sync`
  const readers = 'Clients already read the newest values.'
  if (oldest < MINUTE_MS) return finding('busy', 'Repairing copies', `${some}. ${readers}`)
  const advice = step('Look at the logs of the nodes that are out of sync.')
  return finding('warn', 'Copies are out of sync', `${some} for ${span(oldest)}. ${readers}`, advice)
}

function unproven({ cluster, nodes, away }) {
  const oldest = Math.max(0, ...nodes.map(node => node.inSyncAgeMs ?? 0))
  if (away.length || cluster.change || oldest < UNPROVEN_MS) return null
  const { name } = nodes.find(node => node.inSyncAgeMs === oldest)
  const text = `${name} last saw all its data equal on all replicas ${ago(oldest)}. A copy may lack writes since then.`
  return finding('warn', 'Sync is unproven', text, step(`Look at the logs of ${name} and of its neighbours.`))
}

function staged({ cluster, nodes }) {
  const list = nodes.filter(node => node.state === 'staged').map(node => node.name)
  if (cluster.change || !list.length) return null
  const text = `${names(list)} ${verb(list.length, 'has', 'have')} joined the cluster, and no data yet.`
  const title = `${names(list)} ${verb(list.length, 'waits', 'wait')}`
  return finding('busy', title, text, step('Look at the plan, and commit it.', '#changes'))
}

function well({ cluster, members }) {
  const up = `${plural(members.length, 'node')} ${verb(members.length, 'is', 'are')} up`
  return finding('ok', 'All’s well', `${up}. Every key has ${plural(cluster.layout.copies, 'copy', 'copies')}.`)
}

/** Of two findings that are equally bad, the first one gives the headline. */
const RULES = [
  ...[unavailable, down, silent, unready, failing, overloaded, nearlyFull, damaged, slow, disagreeing, clocks],
  ...[brokenLink, expiring, unproven, changing, behind, staged],
]

/** The headline, and what else there is. `apartSince`: since when nodes have used different layouts. */
export function verdict(live, layout, history, apartSince = null) {
  const facts = look(live, layout, history, apartSince)
  const found = RULES.map(rule => rule(facts)).filter(Boolean)
  if (!found.length) found.push(well(facts))
  found.sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level))
  const least = facts.parts.findIndex(part => part > 0)
  return { ...found[0], also: found.slice(1), parts: facts.parts, least, wanted: facts.cluster.layout.copies }
}

/** The node that serves this page does not respond, or only with a `problem`. Old numbers must not look alive. */
export function silence(live, since, problem = null) {
  const { self, nodes, layout } = live.cluster
  const others = nodes.filter(node => node.name !== self && node.liveness === 'up').slice(0, 2)
  const steps = others.map(({ name, http }) => step(`Open ${name} at ${http}`, `${location.protocol}//${http}/`))
  const silent = `${self} serves this page, and last responded at ${since}. The other nodes may well go on.`
  const found = problem
    ? finding('bad', `${self} is not ready`, sentences(problem).join(' '), ...steps)
    : finding('bad', `${self} is silent`, silent, ...steps)
  return { ...found, also: [], parts: [], least: -1, wanted: layout.copies }
}
