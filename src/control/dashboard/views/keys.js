// The keys view: looks up one key, and lists keys by prefix.

import { h } from '../dom.js'
import { escapeKey, parseKey, percentDecode, percentEncode } from '../format.js'
import { keyPanel } from './key.js'
import { keyList } from './key_list.js'

export default function keys({ request }) {
  const field = h('input', {
    id: 'key',
    type: 'search',
    autocomplete: 'off',
    spellcheck: false,
    placeholder: 'cart:17',
    required: true,
    'data-first': '',
  })
  const found = h('div', { className: 'found', ariaLive: 'polite' })
  function submit(event) {
    event.preventDefault()
    const key = parseKey(field.value)
    const hash = `#keys/${percentEncode(key)}`
    if (location.hash === hash) lookUp(key)
    else location.hash = hash
  }
  const form = h(
    'form',
    { className: 'lookup', onsubmit: submit },
    h('label', { htmlFor: 'key' }, 'Key'),
    field,
    h('button', { className: 'primary' }, 'Look up'),
  )
  const hint = h(
    'p',
    { className: 'soft' },
    'Redis keys start with =db0/ to =db15/. Use \\xNN for a byte and \\\\ for a backslash. Shortcut: /',
  )
  const listing = keyList(request, () => scrollTo(0, 0))

  let panel = null
  function lookUp(key) {
    field.value = escapeKey(key)
    if (panel?.key !== key) {
      panel = keyPanel(request, key)
      found.replaceChildren(panel.root)
    }
    panel.lookUp()
  }

  return {
    root: h('div', { className: 'page' }, h('h1', {}, 'Keys'), form, hint, found, listing.root),
    /** The view works without the cluster's state, which takes the permission `metrics`. */
    isStandalone: true,
    update() {},
    open(path) {
      if (path) lookUp(percentDecode(path))
    },
    close: listing.close,
  }
}
