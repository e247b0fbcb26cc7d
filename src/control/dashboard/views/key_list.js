// Lists keys by prefix.

import { h, problem, setText } from '../dom.js'
import { escapeKey, parseKey, percentEncode, plural } from '../format.js'

const PAGE_SIZE = 100

/** Creates the list of keys. It loads only on request, because most prefixes require a scan of all partitions. */
export function keyList(request, onOpen) {
  /** The prefix and cursor of the current listing. Responses for an earlier one are dropped. */
  let listing = null
  const field = h('input', { id: 'prefix', type: 'search', autocomplete: 'off', spellcheck: false })
  const list = h('ul', { className: 'key-list' })
  const status = h('div', { className: 'soft', role: 'status' })
  const more = h('button', { type: 'button', hidden: true, onclick: () => loadPage(listing) }, 'Load more')

  const link = key => h('li', {}, h('a', { href: `#keys/${percentEncode(key)}`, onclick: onOpen }, escapeKey(key)))

  async function loadPage(current) {
    if (current.isLoading) return
    current.isLoading = true
    setText(status, 'Listing keys …')
    try {
      let page
      // An empty page does not mark the end: the node may have reached its time limit before it found a key.
      do {
        const cursor = current.cursor ? `&cursor=${encodeURIComponent(current.cursor)}` : ''
        page = await request(`/kv/?prefix=${percentEncode(current.prefix)}&limit=${PAGE_SIZE}${cursor}`)
        if (current !== listing) return
        current.cursor = page.next
      } while (page.next && !page.keys.length)
      list.append(...page.keys.map(({ keyBase64 }) => link(atob(keyBase64))))
      const total = list.children.length
      const none = 'No keys have this prefix. Those of Redis start with =db0/.'
      setText(status, total ? `${plural(total, 'key')}${page.next ? ' so far' : ''}` : none)
    } catch (error) {
      if (current !== listing) return
      const advice = error.status === 403 ? '. To list keys, use a token with read permission for this prefix' : ''
      status.replaceChildren(problem(error.message + advice))
    }
    current.isLoading = false
    more.hidden = !current.cursor
  }

  function start(event) {
    event.preventDefault()
    listing = { prefix: parseKey(field.value), cursor: null, isLoading: false }
    list.replaceChildren()
    more.hidden = true
    loadPage(listing)
  }

  const form = h(
    'form',
    { className: 'browse', onsubmit: start },
    h('label', { htmlFor: 'prefix' }, 'Prefix'),
    field,
    h('button', {}, 'List keys'),
  )
  const hint = h('p', { className: 'soft' }, 'Leave the prefix empty to list all keys. Keys are ordered by partition.')
  function close() {
    listing = null
  }
  return { root: h('section', { className: 'listing' }, form, hint, list, status, more), close }
}
