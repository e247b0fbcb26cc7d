// @ts-check
// Shows what the node has read from one key, and writes with the context of that read. Each key gets its own elements,
// so a late response cannot appear under another key.

import { h, icon, problem, table } from '../dom.js'
import { clock, dateTime, describeError, escapeKey, names, percentEncode, plural, toHex } from '../format.js'
import { timesCell, valueBox } from '../values.js'
import { copies } from './copies.js'
import { editor, MAX_BYTES } from './editor.js'

/** @typedef {{dot: string, valueBase64: string, lwwMillis: number, expiresAtMillis: number | null}} Value */
/** @typedef {{nameBase64: string, isCounter: boolean, values: Value[]}} Field */
/**
 * @typedef {{at: number, answeredBy: string[], context: string, revision: string | null, values: Value[],
 *   fields: Field[], redisType: string | null, length: number | null, readOnly: string | null}} Contents
 *   the response of /admin/contents
 */

/** @param {Contents} contents */
function title({ values, fields, revision }) {
  if (!values.length && !fields.length) return 'Not found'
  if (revision) return `Revision ${revision}`
  const value = values.length > 1 ? `${values.length} siblings` : 'One value'
  return [values.length && value, fields.length && plural(fields.length, 'field')].filter(Boolean).join(' and ')
}

/**
 * The entries of a Redis collection have no times of their own, so any of them stands for the key.
 * @param {Value} element
 */
const lastWrite = ({ lwwMillis, expiresAtMillis }) =>
  dateTime(lwwMillis) + (expiresAtMillis === null ? '' : `. It expires ${dateTime(expiresAtMillis)}`)

/**
 * @param {string} key
 * @param {Contents} contents
 */
function notes(key, { values, fields, revision, redisType, length, readOnly }) {
  const isAbsent = !values.length && !fields.length
  const isReadOnly = readOnly && redisType !== 'hash'
  const redisKey = `=db0/${key}`
  const redisLink = h('a', { href: `#keys/${percentEncode(redisKey)}` }, escapeKey(redisKey))
  return [
    isAbsent && 'The key has no value: it was never written, has been deleted or has expired.',
    isAbsent && !/^=db\d+\//.test(key) && ['The Redis key with this name is ', redisLink, ' in database 0.'],
    values.length > 1 && 'The siblings were written concurrently. A get returns the first as the latest.',
    fields.some(field => field.values.length > 1) && 'Of concurrent values of a field, a get returns the first.',
    redisType && `This is a Redis ${redisType}, last written ${lastWrite(fields[0].values[0])}.`,
    length !== null && length > fields.length && `These are the first ${fields.length} of its ${length} entries.`,
    isReadOnly && (revision || values.length > 1) && describeError(`Read-only here, because ${readOnly}`),
  ].filter(Boolean)
}

/** @type {Record<string, string[]>} */
const HEADS = {
  hash: ['Field', 'Value'],
  'sorted set': ['Member', 'Score'],
  list: ['Index', 'Element'],
  set: ['Member'],
}

/**
 * @param {Contents} contents
 * @param {(field: string) => void} edit
 */
function fieldTable({ fields, redisType }, edit) {
  const rows = fields.flatMap(({ nameBase64, isCounter, values }, index) =>
    values.map((value, i) => {
      const kind = isCounter ? 'counter' : values.length > 1 ? `sibling ${i + 1} of ${values.length}` : ''
      const text = atob(value.valueBase64)
      const label = redisType === 'list' ? String(index) : escapeKey(atob(nameBase64))
      const name = h('td', {}, h('pre', {}, label), h('small', {}, kind))
      const button = h('button', { type: 'button', onclick: () => edit(atob(nameBase64)) }, 'Edit')
      if (redisType === 'hash' && text.length <= MAX_BYTES) name.append(button)
      const isNumber = isCounter || redisType === 'sorted set'
      const cell = h('td', {}, isNumber ? h('pre', {}, text) : valueBox(text))
      return h('tr', {}, name, redisType === 'set' ? '' : cell, redisType ? '' : timesCell(value))
    }),
  )
  return rows.length ? table('versions fields', redisType ? HEADS[redisType] : [...HEADS.hash, 'Written'], rows) : ''
}

/**
 * @param {'ok' | 'warn' | 'bad'} level
 * @param {string} heading
 * @param {unknown[]} paragraphs
 */
function answer(level, heading, paragraphs) {
  const text = h(
    'div',
    {},
    h('h2', {}, heading),
    paragraphs.map(paragraph => h('p', {}, paragraph)),
  )
  return h('div', { className: 'answer', 'data-level': level }, icon(level), text)
}

/**
 * @param {import('../api.js').Request} request
 * @param {string} key
 */
export function keyPanel(request, key) {
  const query = `?hex=${toHex(key)}`
  let reads = 0
  const result = h('div', { className: 'result' }, h('p', { className: 'soft' }, 'Reading …'))
  const outcome = h('div', { className: 'outcome', role: 'status' })
  const stored = h('section', { className: 'copies' })
  /** @param {string} message */
  const reject = message => outcome.replaceChildren(problem(message))
  const form = editor(key, send, reject)
  const root = h('fieldset', {}, result, outcome, form.elements, stored)

  /** @param {Contents} contents */
  function showContents(contents) {
    const { context, values, fields, readOnly } = contents
    root.dataset.shows = JSON.stringify([context, values.map(value => value.dot)])
    const hasChoice = values.length > 1 && !readOnly
    const rows = values.map(value => {
      const onclick = () => send('PUT', { context, from: [value.dot] })
      const keep = h('button', { type: 'button', onclick }, 'Keep this')
      const box = valueBox(atob(value.valueBase64))
      return h('tr', {}, h('td', {}, box), timesCell(value), hasChoice ? h('td', {}, keep) : '')
    })
    const hasSiblings = [contents, ...fields].some(item => item.values.length > 1)
    const from = contents.answeredBy.length ? ` from ${names(contents.answeredBy)}` : ''
    const source = [h('code', {}, escapeKey(key)), `, as read at ${clock(contents.at)}${from}.`]
    result.replaceChildren(
      answer(hasSiblings ? 'warn' : 'ok', title(contents), [source, ...notes(key, contents)]),
      rows.length ? table('versions values', ['Value', 'Written', ...(hasChoice ? [h('td')] : [])], rows) : '',
      fieldTable(contents, form.edit),
    )
  }

  async function read() {
    const current = ++reads
    root.ariaBusy = true
    const paths = [`/admin/contents${query}`, `/admin/copies/${query}`]
    const [contents, versions] = await Promise.allSettled(paths.map(path => request(path)))
    if (current !== reads) return
    root.ariaBusy = false
    if (contents.status === 'fulfilled') showContents(contents.value)
    else result.replaceChildren(answer('bad', 'Cannot be read', [describeError(contents.reason.message)]))
    form.show(contents.status === 'fulfilled' ? contents.value : null)
    const body = versions.status === 'fulfilled' ? copies(versions.value) : [problem(versions.reason.message)]
    stored.replaceChildren(h('h2', {}, 'Copies on each replica'), ...body)
  }

  /**
   * @param {string} method
   * @param {object} body
   */
  async function send(method, body) {
    root.disabled = true
    outcome.replaceChildren('Writing …')
    try {
      await request(`/admin/contents${query}`, { method, body: JSON.stringify(body) })
      form.onSaved()
      outcome.replaceChildren(`Saved at ${clock(Date.now())}.`)
    } catch (error) {
      reject(/** @type {Error} */ (error).message)
    }
    await read()
    root.disabled = false
  }

  function lookUp() {
    if (!root.disabled) outcome.replaceChildren()
    read()
  }
  return { key, root, lookUp }
}
