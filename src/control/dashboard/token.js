// @ts-check
// The dialog that asks for a token.

import { send } from './api.js'
import { h, setText } from './dom.js'
import { describeError } from './format.js'

/**
 * Returns why a token cannot be used, if the node does not accept it.
 * @param {string} token
 */
async function check(token) {
  if (!/^[!-~]+$/.test(token)) {
    return 'This is not a token: tokens have only ASCII letters, digits and punctuation, and no spaces.'
  }
  const error = await send('/admin/info', token).then(
    () => null,
    error => error,
  )
  if (error?.status === 401) return 'Invalid token.'
  return error && (!error.status || error.status >= 500) ? describeError(error.message) : ''
}

/**
 * Returns a token that the node accepts, or null if the user cancels.
 * @param {boolean} isNeeded whether there is no working token to go back to
 * @param {string} why
 * @returns {Promise<string | null>}
 */
export function askForToken(isNeeded, why) {
  const field = h('input', { type: 'password', id: 'token', autocomplete: 'off', required: true })
  const invalid = h('p', { className: 'problem', role: 'alert' }, why)
  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault()
    const token = field.value.trim()
    setText(invalid, '')
    const problem = await check(token)
    problem ? setText(invalid, problem) : dialog.close(token)
  }
  const cancel = h('button', { type: 'button', hidden: isNeeded, onclick: () => dialog.close() }, 'Cancel')
  const origin = ['Enter the node’s ', h('code', {}, 'token'), ' setting, or a token created with ']
  const form = h(
    'form',
    { onsubmit: submit },
    h('h2', {}, isNeeded ? 'This node requires a token' : 'Use another token'),
    h('p', {}, origin, h('code', {}, 'sloop token add'), '. It is stored only until you close this tab.'),
    h('label', { htmlFor: 'token' }, 'Token'),
    field,
    invalid,
    h('div', { className: 'buttons' }, h('button', { className: 'primary' }, 'Sign in'), cancel),
  )
  /** @type {HTMLDialogElement} */
  const dialog = h('dialog', { className: 'token' }, form)
  dialog.oncancel = () => !isNeeded
  document.body.append(dialog)
  dialog.showModal()
  return new Promise(resolve => {
    dialog.onclose = () => {
      dialog.remove()
      resolve(dialog.returnValue || null)
    }
  })
}
