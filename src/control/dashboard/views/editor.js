// @ts-check
// The form that edits a linearizable key, or merges siblings.

import { h, problem, setText } from '../dom.js'
import { fromText, toText } from '../values.js'

/** @typedef {import('./key.js').Contents} Contents */

/** Larger values make a text area unresponsive. */
export const MAX_BYTES = 1 << 20

/**
 * The unsaved edits by key, which outlast failed writes and visits to other views. `base` is the `versionOf` the
 * contents that were edited.
 * @type {Map<string, import('../values.js').Text & {base: string}>}
 */
const drafts = new Map()

export const forgetDrafts = () => drafts.clear()

/**
 * Identifies the values that a write would replace.
 * @param {Contents | null} contents
 */
const versionOf = contents => JSON.stringify([contents?.revision, contents?.values.map(value => value.dot)])

/**
 * @param {string} key
 * @param {(contents: Contents, value: string) => void} save
 */
export function editor(key, save) {
  /** @type {Contents | null} */
  let shown = null
  let base = ''
  let isEscaped = false
  const label = h('label', { htmlFor: 'draft' })
  const draft = h('textarea', { id: 'draft', rows: 5, spellcheck: false, oninput: remember })
  const hint = h('small')
  const conflict = problem('the value has changed since you began these edits: compare them with what is shown above')
  const button = h('button', { className: 'primary' })
  const reset = h('button', { type: 'button', onclick: discard }, 'Discard edits')
  // A button of its own, so that a repeated click on the first one cannot overwrite.
  const overwrite = h('button', { type: 'button', onclick: send }, 'Overwrite')
  const buttons = h('div', { className: 'buttons' }, button, reset, overwrite)
  const form = h('form', { className: 'merge', hidden: true, onsubmit: submit }, label, draft, hint, conflict, buttons)
  const tooLarge = h('p', { className: 'soft', hidden: true }, 'Values over 1 MiB cannot be edited here: use a client.')

  function remember() {
    drafts.set(key, { text: draft.value, isEscaped, base })
    reset.hidden = false
  }

  function discard() {
    drafts.delete(key)
    show(shown)
  }

  function send() {
    if (shown) save(shown, fromText({ text: draft.value, isEscaped }))
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault()
    if (!button.disabled) send()
  }

  /** @param {Contents | null} contents null if the key could not be read */
  function show(contents) {
    shown = contents
    const values = contents?.readOnly ? [] : (contents?.values ?? [])
    const latest = atob(values[0]?.valueBase64 ?? '')
    const isOffered = values.length > (contents?.revision ? 0 : 1)
    // A draft holds a part of the value, which a token that cannot read the key must not see.
    const edited = contents || !form.hidden ? drafts.get(key) : undefined
    const text = edited ?? (isOffered && latest.length <= MAX_BYTES ? toText(latest) : null)
    base = edited?.base ?? versionOf(contents)
    const hasChanged = values.length > 0 && base !== versionOf(contents)
    form.hidden = !text
    tooLarge.hidden = !isOffered || !!text
    draft.value = text?.text ?? ''
    isEscaped = text?.isEscaped ?? false
    const action = values.length > 1 ? 'Or replace these siblings with a merged value:' : 'Change this value:'
    setText(label, values.length ? action : 'Your edits, which cannot be saved now:')
    const origin = edited ? 'These edits are from before the last read. ' : ''
    setText(hint, origin + (isEscaped ? 'Write a byte as \\xNN, and a backslash as \\\\.' : ''))
    setText(button, values.length > 1 ? 'Replace all' : 'Save')
    button.disabled = !values.length || hasChanged
    conflict.hidden = overwrite.hidden = !hasChanged
    reset.hidden = !edited
  }

  return { elements: [form, tooLarge], show, onSaved: () => drafts.delete(key) }
}
