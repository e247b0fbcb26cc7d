// @ts-check
// The form that edits a linearizable key, or merges siblings.

import { h, setText } from '../dom.js'
import { fromText, toText } from '../values.js'

/** Larger values make a text area unresponsive. */
const MAX_BYTES = 1 << 20

/**
 * The unsaved edits by key, which outlast failed writes and visits to other views.
 * @type {Map<string, import('../values.js').Text>}
 */
const drafts = new Map()

/**
 * @param {string} key
 * @param {(contents: import('./key.js').Contents, value: string) => void} save
 */
export function editor(key, save) {
  /** @type {import('./key.js').Contents | null} */
  let shown = null
  let isEscaped = false
  const label = h('label', { htmlFor: 'draft' })
  const draft = h('textarea', { id: 'draft', rows: 5, spellcheck: false, oninput: remember })
  const hint = h('small')
  const button = h('button', { className: 'primary' })
  const reset = h('button', { type: 'button', onclick: discard }, 'Discard edits')
  const buttons = h('div', { className: 'buttons' }, button, reset)
  const root = h('form', { className: 'merge', hidden: true, onsubmit: submit }, label, draft, hint, buttons)

  function remember() {
    drafts.set(key, { text: draft.value, isEscaped })
    reset.hidden = false
  }

  function discard() {
    drafts.delete(key)
    show(shown)
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault()
    remember()
    if (shown) save(shown, fromText({ text: draft.value, isEscaped }))
  }

  /** @param {import('./key.js').Contents | null} contents null if the key could not be read */
  function show(contents) {
    shown = contents
    const values = contents?.readOnly ? [] : (contents?.values ?? [])
    const latest = atob(values[0]?.valueBase64 ?? '')
    const isOffered = values.length > (contents?.revision ? 0 : 1)
    // A draft holds a part of the value, which a token that cannot read the key must not see.
    const edited = contents || !root.hidden ? drafts.get(key) : undefined
    const text = edited ?? (isOffered && latest.length <= MAX_BYTES ? toText(latest) : null)
    root.hidden = !text
    draft.value = text?.text ?? ''
    isEscaped = text?.isEscaped ?? false
    const action = values.length > 1 ? 'Or replace these siblings with a merged value:' : 'Change this value:'
    setText(label, values.length ? action : 'Your edits, which cannot be saved now:')
    const origin = edited ? 'These edits are from before the last read. ' : ''
    setText(hint, origin + (isEscaped ? 'Write a byte as \\xNN, and a backslash as \\\\.' : ''))
    setText(button, values.length > 1 ? 'Replace all' : 'Save')
    button.disabled = !values.length
    reset.hidden = !edited
  }

  return { root, show, onSaved: () => drafts.delete(key) }
}
