// @ts-check
// Shows the versions that each replica stores of a key. It draws no conclusions from them.

import { h, table } from '../dom.js'
import { escapeKey, names, plural, toUtf8 } from '../format.js'
import { timesCell, valueBox } from '../values.js'

/** @typedef {{name: string, answered: boolean}} Replica */
/**
 * @typedef {Parameters<typeof timesCell>[0] & {kind: keyof typeof LABELS | 'receipt', field?: string, counter?: string,
 *   valueBase64: string | null, valueBytes: number, decoded?: Decoded, on: string[]}} Version
 */
/**
 * @typedef {{redisType: string, length: number,
 *   elements: {nameBase64: string, valueBase64: string, valueBytes: number}[]}} Decoded
 */

const LABELS = {
  value: '',
  part: 'part of the count',
  deleted: 'deleted',
  expired: 'expired',
  deletedOrExpired: 'deleted or expired',
  ttl: 'TTL of the fields',
  ttlCleared: 'TTL cleared',
}

/** @param {Version} version */
function value({ valueBase64, valueBytes, decoded }) {
  if (!decoded) return valueBase64 === null ? [] : [valueBox(atob(valueBase64), valueBytes)]
  const { redisType, length, elements } = decoded
  const boxes = elements.map(({ valueBase64, valueBytes }) => valueBox(atob(valueBase64), valueBytes))
  if (redisType === 'string') return boxes
  const items = elements.flatMap(({ nameBase64, valueBase64 }, i) => [
    h('dt', {}, redisType === 'list' ? String(i) : escapeKey(atob(nameBase64))),
    h('dd', {}, redisType === 'hash' || redisType === 'list' ? boxes[i] : atob(valueBase64)),
  ])
  const size = plural(length, redisType === 'hash' ? 'field' : redisType === 'list' ? 'element' : 'member')
  return [h('small', {}, `${redisType} of ${size}${elements.length < length ? ', truncated' : ''}`), h('dl', {}, items)]
}

/**
 * @param {Version} version
 * @param {Replica[]} replicas
 */
function row(version, replicas) {
  if (version.kind === 'receipt') return null
  const name = version.field ?? version.counter
  const content = [
    name ? h('b', {}, escapeKey(toUtf8(name)), ' ') : '',
    h('em', {}, LABELS[version.kind]),
    ...value(version),
  ]
  const cells = replicas.map(({ name, answered }) => {
    const has = answered ? version.on.includes(name) : 'unknown'
    const label = answered ? (has ? 'present' : 'missing') : 'no response'
    return h('td', { className: 'replica', 'data-name': name, 'data-has': has }, h('span', {}, label))
  })
  return h('tr', {}, h('td', {}, content), timesCell(version), cells)
}

/**
 * @param {{partition: number, replicas: Replica[], versions: Version[], variants: Version[]}} copies the response of
 *   /admin/copies
 */
export function copies({ partition, replicas, versions, variants }) {
  const all = replicas.map(replica => replica.name)
  const unresponsive = replicas.filter(replica => !replica.answered).map(replica => replica.name)
  const notes = [
    `The key is in partition ${partition}, on ${names(all)}.`,
    unresponsive.length ? `${names(unresponsive)} did not respond.` : '',
    versions.length ? 'Copies include writes in flight, and versions that have been replaced or have expired.' : '',
    !versions.length && unresponsive.length < all.length ? 'The replicas that responded store nothing.' : '',
  ]
  const rows = versions.flatMap(version => {
    const others = variants.filter(variant => variant.dot === version.dot)
    const on = version.on.filter(name => !others.some(variant => variant.on.includes(name)))
    return [{ ...version, on }, ...others].map(copy => row(copy, replicas))
  })
  const heads = ['Version', 'Written', ...all.map(name => h('th', { className: 'replica' }, name))]
  return [h('p', { className: 'soft' }, notes.join(' ')), rows.length ? table('versions', heads, rows) : '']
}
