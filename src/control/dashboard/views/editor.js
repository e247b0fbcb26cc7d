// @ts-check
// The form that edits a linearizable string or a field of a hash, or merges siblings.

import { h, problem, setText } from '../dom.js'
import { escapeKey, parseKey } from '../format.js'
import { fromText, toText } from '../values.js'

/** @typedef {import('./key.js').Contents} Contents */
/**
 * Edits of `base`. In a hash, `name` is the field as it is typed, and `picked` the one whose Edit button was clicked.
 * @typedef {{base: Contents, name: string, picked?: string, isTyped?: boolean, isRemoval?: boolean}} Edits
 * @typedef {import('../values.js').Text & Edits} Draft
 */

/** Larger values make a text area unresponsive. */
export const MAX_BYTES = 1 << 20
/** Larger values take a while to lay out, so they are put into the text area only on request. */
const PREFILL_BYTES = 1 << 15

/** @type {Map<string, Draft>} The unsaved edits by key, which outlast failed writes and visits to other views. */
const drafts = new Map()

export const forgetDrafts = () => drafts.clear()

/** @param {Contents | null | undefined} contents */
const isHash = contents => contents?.redisType === 'hash'

/**
 * Returns the values that a write would replace: those of the field `name` in a hash, and otherwise all.
 * @param {Contents} contents
 * @param {string} name
 */
function replaced(contents, name) {
  if (!isHash(contents)) return contents.readOnly ? [] : contents.values
  const wanted = btoa(parseKey(name))
  return contents.fields.find(field => field.nameBase64 === wanted)?.values ?? []
}

/**
 * Identifies those values. A field has no version of its own, so its bytes count.
 * @param {Contents} contents
 * @param {string} name
 */
function versionOf(contents, name) {
  const values = replaced(contents, name)
  return JSON.stringify(isHash(contents) ? values[0]?.valueBase64 : [contents.revision, values.map(({ dot }) => dot)])
}

/**
 * @param {string} key
 * @param {(method: string, body: object) => void} send writes to /admin/contents
 * @param {(message: string) => void} reject
 */
export function editor(key, send, reject) {
  /** @type {Contents | null} */
  let shown = null
  /** @type {Draft | undefined} What the form holds. It is among the `drafts` once the user has begun to edit. */
  let draft
  /** @type {(text: string, onclick: () => void) => HTMLButtonElement} */
  const button = (text, onclick) => h('button', { type: 'button', onclick }, text)
  const label = h('label', { htmlFor: 'draft' })
  const name = h('input', { ariaLabel: 'Field', placeholder: 'Field', spellcheck: false })
  const box = h('textarea', { id: 'draft', rows: 5, spellcheck: false })
  const hint = h('small')
  const conflict = problem('the value has changed since you began these edits: compare them with what is shown above')
  const save = h('button', { className: 'primary' })
  const remove = button('Remove field', () => write(true))
  const reset = button('Discard edits', discard)
  const overwrite = button('Overwrite', () => write(!!draft?.isRemoval))
  const buttons = h('div', { className: 'buttons' }, save, remove, reset, overwrite)
  const events = { oninput: remember, onsubmit: submit }
  const form = h('form', { className: 'merge', hidden: true, ...events }, label, name, box, hint, conflict, buttons)
  const open = Object.assign(button('Edit this value', edit.bind(null, '')), { hidden: true })
  const tooLarge = h('p', { className: 'soft', hidden: true }, 'Values over 1 MiB cannot be edited here: use a client.')

  function remember() {
    if (!draft) return
    draft = { ...draft, name: name.value, text: box.value, isTyped: true, isRemoval: false }
    drafts.set(key, draft)
    drawButtons()
  }

  function discard() {
    drafts.delete(key)
    show(shown)
  }

  /**
   * Begins to edit a field of the hash that is shown, or else its latest value.
   * @param {string} field
   */
  function edit(field) {
    if (!shown) return
    if (drafts.get(key)?.isTyped) return reject('you have unsaved edits below: save or discard them first')
    const picked = escapeKey(field)
    drafts.set(key, { ...toText(atob(replaced(shown, picked)[0].valueBase64)), base: shown, name: picked, picked })
    show(shown)
    box.focus()
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault()
    if (!save.disabled) write(false)
  }

  /** @param {boolean} isRemoval */
  function write(isRemoval) {
    if (!shown || !draft) return
    draft.isRemoval = isRemoval
    const { context } = shown
    const old = replaced(shown, draft.name)
    const field = btoa(parseKey(draft.name))
    const patch = { context, namesInBase64: true }
    if (isHash(shown) && !field && draft.picked !== '') return reject('the field has no name, so nothing was written')
    if (isRemoval) {
      const mayExist = old.length > 0 || (shown.length ?? 0) > shown.fields.length
      return mayExist ? send('PATCH', { ...patch, remove: [field] }) : reject(`there is no field "${draft.name}"`)
    }
    const valueBase64 = btoa(fromText(draft))
    if (!valueBase64 && (!old.length || old.some(value => value.valueBase64))) {
      return reject('the box is empty, so nothing was written: use a client to store an empty value')
    }
    if (isHash(shown)) send('PATCH', { ...patch, setBase64: { [field]: valueBase64 } })
    else send('PUT', { context, from: old.map(value => value.dot), valueBase64 })
  }

  function drawButtons() {
    if (!draft) return
    const isField = isHash(draft.base)
    const count = shown ? replaced(shown, draft.name).length : 0
    const canSave = isField === isHash(shown) && (isField || count > 0)
    const hasChanged = canSave && !!shown && versionOf(draft.base, draft.name) !== versionOf(shown, draft.name)
    const [action, text] = isField
      ? ['Set field', 'Set or remove a field:']
      : count > 1
        ? ['Replace all', 'Or replace these siblings with a merged value:']
        : ['Save', 'Change this value:']
    setText(save, action)
    setText(overwrite, draft.isRemoval ? 'Remove anyway' : 'Overwrite')
    setText(label, canSave ? text : 'Your edits, which cannot be saved now:')
    name.hidden = remove.hidden = !isField
    box.ariaLabel = isField ? 'Value' : null
    save.disabled = remove.disabled = !canSave || hasChanged
    conflict.hidden = overwrite.hidden = !hasChanged
    reset.hidden = !drafts.has(key)
  }

  /** @param {Contents | null} contents null if the key could not be read */
  function show(contents) {
    shown = contents
    const values = contents && !isHash(contents) ? replaced(contents, '') : []
    const latest = atob(values[0]?.valueBase64 ?? '')
    const isOffered = isHash(contents) || values.length > (contents?.revision ? 0 : 1)
    // A draft holds a part of the value, which a token that cannot read the key must not see.
    draft = contents || !form.hidden ? drafts.get(key) : undefined
    const origin = draft && draft.base !== contents ? 'These edits are from before the last read. ' : ''
    const isPrefilled = contents && isOffered && latest.length <= PREFILL_BYTES
    if (isPrefilled) draft ??= { ...toText(latest), base: contents, name: '' }
    form.hidden = !draft
    open.hidden = !isOffered || !!draft || latest.length > MAX_BYTES
    tooLarge.hidden = !isOffered || !!draft || !open.hidden
    name.value = draft?.name ?? ''
    box.value = draft?.text ?? ''
    setText(hint, origin + (draft?.isEscaped ? 'Write a byte as \\xNN, and a backslash as \\\\.' : ''))
    drawButtons()
  }

  /** Drops the draft after a write, unless the user has gone on with it in a later visit. */
  const onSaved = () => drafts.get(key) === draft && drafts.delete(key)
  return { elements: [form, open, tooLarge], show, edit, onSaved }
}
