// @ts-check
// Shows values as text, and converts edited text back without changing any other byte. Like keys, values are held in
// binary strings.

import { h } from './dom.js'
import { bytes, dateTime, escapeText, parseKey, toUtf8 } from './format.js'

/** Number of bytes that are shown until the user asks for more. */
const PREVIEW_BYTES = 4096
/** A UTF-8 sequence at the end, which may be incomplete. */
const LAST_CHARACTER = /[\xc2-\xf4][\x80-\xbf]{0,3}$/

/** Whole lines of a long text. The browser lays out only the blocks that are in view. */
const BLOCK = /[^]{1,4096}[^\n]*\n?/g

/** @typedef {{text: string, isEscaped: boolean}} Text */

/**
 * Decodes a value. If any byte needs escaping, such as the CR that a text area would drop, so do its backslashes.
 * @param {string} value
 * @returns {Text}
 */
export function toText(value) {
  const text = value.replace(/[^\n\t]+/g, escapeText)
  const isEscaped = text.replaceAll('\\\\', '').includes('\\x')
  return { text: isEscaped ? text : text.replaceAll('\\\\', '\\'), isEscaped }
}

/** @param {Text} text */
export const fromText = ({ text, isEscaped }) => (isEscaped ? parseKey(text) : toUtf8(text))

/**
 * Returns the elements that show a value.
 * @param {string} value
 * @param {number} size the length of the whole value, if `value` is only its start
 * @returns {HTMLElement}
 */
export function valueBox(value, size = value.length, limit = PREVIEW_BYTES) {
  const isTruncated = size > Math.min(limit, value.length)
  const { text, isEscaped } = toText(isTruncated ? value.slice(0, limit).replace(LAST_CHARACTER, '') : value)
  const notes = [bytes(size), isEscaped && 'with bytes as \\xNN', isTruncated && 'truncated']
  const blocks = text.length > 4 * PREVIEW_BYTES ? text.match(BLOCK)?.map(lines => h('span', {}, lines)) : text
  const box = h('div', {}, h('pre', {}, blocks), h('small', {}, notes.filter(Boolean).join(', ')))
  const expand = () => box.replaceWith(valueBox(value, size, size))
  if (value.length > limit) box.append(h('button', { type: 'button', onclick: expand }, 'Show all'))
  return box
}

/**
 * Returns the table cell with the time of a write, and that of its expiry.
 * @param {{dot: string, lwwMillis: number, expiresAtMillis: number | null, expired?: boolean, by?: string}} version
 */
export function timesCell({ dot, lwwMillis, expiresAtMillis, expired, by }) {
  const expiry = expiresAtMillis !== null && `${expired ? 'expired' : 'expires'} ${dateTime(expiresAtMillis)}`
  const notes = [by && `via ${by}`, expiry].filter(Boolean).map(note => h('small', {}, note))
  return h('td', { className: 'times-of-write', title: dot }, dateTime(lwwMillis), notes)
}
