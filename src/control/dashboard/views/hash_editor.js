// @ts-check
// The form that sets and removes the fields of a linearizable key.

import { h } from '../dom.js'
import { escapeKey, parseKey } from '../format.js'
import { fromText, toText } from '../values.js'

/** @param {(changes: object) => void} patch */
export function hashEditor(patch) {
  const name = h('input', { ariaLabel: 'Field', placeholder: 'Field', spellcheck: false })
  const value = h('textarea', { ariaLabel: 'Value', placeholder: 'Value', rows: 3, spellcheck: false })
  const hint = h('small', { hidden: true }, 'Write a byte as \\xNN, and a backslash as \\\\.')
  const field = () => btoa(parseKey(name.value))
  /** @type {(text: string, onclick: () => void) => HTMLElement} */
  const button = (text, onclick) => h('button', { type: 'button', onclick }, text)
  const text = () => btoa(fromText({ text: value.value, isEscaped: !hint.hidden }))
  const set = button('Set field', () => patch({ setBase64: { [field()]: text() } }))
  const remove = button('Remove field', () => patch({ remove: [field()] }))

  /** @type {(field: string, stored: string) => HTMLElement} */
  const editButton = (field, stored) =>
    button('Edit', () => {
      const { text, isEscaped } = toText(stored)
      name.value = escapeKey(field)
      value.value = text
      hint.hidden = !isEscaped
      value.focus()
    })
  const buttons = h('div', { className: 'buttons' }, set, remove)
  return { root: h('div', { className: 'merge' }, name, value, hint, buttons), editButton }
}
