// @ts-check
// Presents what `sloop cluster plan` and `sloop cluster transfers` print.

import { renderList, h, icon, problem, setText, table } from '../dom.js'
import { bytes, describeError, duration, names, plural, quoteCommands } from '../format.js'

/** @typedef {Record<string, any>} Json a response, or a part of it, as the OpenAPI document describes it */

/** @type {(level: string, text: string) => HTMLElement} */
export const notice = (level, text) => h('li', { 'data-level': level }, icon(level), quoteCommands(text))

/** @param {Json} plan */
export function heading({ pending, leaving, staged, explanation }) {
  if (pending) return explanation.cancellation ? 'Cancelling the layout change' : 'Layout change in progress'
  if (leaving.length) return `${plural(leaving.length, 'node is', 'nodes are')} still leaving`
  return staged.length ? `${plural(staged.length, 'change')} staged` : 'No staged changes'
}

/** @param {Json} change */
function progress({ nodes, step, estimatedLeftMs }) {
  /** @type {(test: (node: Json) => boolean) => string} */
  const those = test => names(nodes.filter(test).map((/** @type {Json} */ node) => node.name))
  const blockers = those(node => node.liveness === 'down' || node.lacksSpace)
  if (blockers) return `It is blocked by ${blockers}.`
  const left = step === 'transfer' && estimatedLeftMs ? `, about ${duration(estimatedLeftMs)} left` : ''
  return `Waiting for ${those(node => node.isWaitedFor) || 'no node'}${left}.`
}

/** @type {(plan: Json, change: Json | null) => string} */
export function summary({ stored, pending, staged, explanation }, change) {
  if (explanation.cancellation) return describeError(explanation.cancellation)
  if (pending) return `From layout ${stored.number} to ${pending.number}. ${change ? progress(change) : ''}`
  const advice = staged.length ? '' : ' Start a node with --join, or stage a change below.'
  return `Layout ${stored.number} is active.${advice}`
}

/** @param {Json} plan */
function cost({ estimatedBytes, estimatedMs, rate, copies }) {
  const size = estimatedBytes === null ? 'An unknown amount' : `About ${bytes(estimatedBytes)}`
  const time = estimatedMs === null ? '' : ` in ${duration(estimatedMs)} or more`
  const replicas = `Every key will have ${plural(copies, 'replica')}.`
  return `${size} to copy,${time} at ${bytes(rate)} per second per node. ${replicas}`
}

/**
 * Creates the elements that describe the staged changes, for the page and for the confirmation.
 * @param {Json} plan
 */
export function review(plan) {
  const { changes, consequences, warnings, isQueued } = plan.explanation
  if (!changes.length) return []
  /** @type {(text: string, i: number) => HTMLElement} */
  const item = (text, i) => h('li', {}, text, plan.staged[i].isCommitted ? ' (committed)' : '')
  const notices = [...consequences, ...warnings].map(text => notice('warn', text))
  return [
    h('ul', { className: 'staged' }, changes.map(item)),
    h('p', { className: 'cost' }, cost(plan), isQueued ? ' This follows the change in progress by itself.' : ''),
    h('ul', { className: 'notices' }, notices),
    plan.rejection && !isQueued ? problem(`Cannot commit yet: ${plan.rejection}`) : '',
  ]
}

/**
 * Creates a table with a row for each node. A column that returns an element is drawn anew each time.
 * @param {string} className
 * @param {string} caption
 * @param {Record<string, (node: Json) => string | number | HTMLElement[] | null>} columns
 */
function nodeTable(className, caption, columns) {
  const root = Object.assign(table(className, ['Node', ...Object.keys(columns)], []), { hidden: true })
  root.createCaption().append(caption)
  const cells = Object.values(columns)
  /** @param {Json} node */
  const create = ({ name }) => h('tr', {}, h('th', { scope: 'row' }, name, h('small')), ...cells.map(() => h('td')))
  /** @type {(row: HTMLTableRowElement, node: Json) => void} */
  function fill(row, node) {
    const notes = node.notes.filter(Boolean).join(', ')
    setText(row.querySelector('small'), notes && ` ${notes}`)
    cells.forEach((cell, i) => {
      const content = cell(node) ?? '–'
      Array.isArray(content) ? row.cells[i + 1].replaceChildren(...content) : setText(row.cells[i + 1], content)
    })
  }
  /** @param {Json[]} nodes */
  function update(nodes) {
    root.hidden = !nodes.length
    renderList(root.tBodies[0], nodes, (/** @type {Json} */ node) => node.name, create, fill)
  }
  return { root, update }
}

export const planTable = () =>
  nodeTable('plan', 'Partitions per node', {
    Zone: node => node.zone || null,
    Partitions: node => node.before,
    After: node => node.after,
    Gains: node => node.gains,
    Bytes: node => (node.gains ? bytes(node.estimatedBytes) : null),
    Time: node => (node.gains ? duration(node.estimatedMs) : null),
    'Current and planned': ({ before, after, max }) => [
      h('meter', { className: 'before', max, value: before, hidden: before === after }),
      h('meter', { className: 'after', max, value: after }),
    ],
  })

export const transferTable = () =>
  nodeTable('transfers', 'Transfers', {
    'Step done': node => node.progress,
    Left: node => node.left,
    Of: node => node.transfers,
    Copied: node => bytes(node.bytes),
    'Per second': node => bytes(node.rate),
    'Time left': node => (node.left ? duration(node.estimatedLeftMs) : null),
  })
