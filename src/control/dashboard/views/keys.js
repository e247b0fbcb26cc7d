// One key: who owns it, what each replica has, who wrote that and when; and making one value out of several. Keys are
// looked up, never listed: a list would read the whole store.

import { h, icon, say } from '../dom.js'
import { ago, bytes, clock, names, plural, span } from '../format.js'

/** Bytes that are shown of a value that is not text. */
const HEX_SHOWN = 256

const decode = base64 => Uint8Array.from(atob(base64 ?? ''), c => c.charCodeAt(0))
const encode = text => btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(''))
const pathOf = key => encodeURIComponent(key)
const isLive = version => !version.tombstone && !version.expired

/** When the last of the siblings expires; null if one of them never does. */
function lastExpiry(siblings) {
  const times = siblings.map(sibling => sibling.expiresAtMillis)
  return times.includes(null) ? null : Math.max(...times)
}

/** Describes when a version expires or has expired. */
function expiry({ expiresAtMillis, expired }) {
  if (expiresAtMillis == null) return ''
  const left = expiresAtMillis - Date.now()
  return h('small', {}, expired ? `expired ${ago(-left)}` : `expires in ${span(left)}`)
}

/** The first bytes of a value as text; a character that is cut off at the end is left out. */
function readable({ valueBase64, valueBytes }) {
  const data = decode(valueBase64)
  const isCut = data.length < valueBytes
  try {
    return { text: new TextDecoder('utf-8', { fatal: true }).decode(data, { stream: isCut }), isCut, isText: true }
  } catch {
    const hex = [...data.slice(0, HEX_SHOWN)].map(byte => byte.toString(16).padStart(2, '0'))
    return { text: hex.join(' '), isCut: HEX_SHOWN < valueBytes, isText: false }
  }
}

/** What all copies together say of the key. */
function finding(replicas, versions) {
  const values = versions.filter(isLive).length
  const answering = replicas.filter(replica => replica.answered)
  const behind = answering.filter(replica => versions.some(version => !version.on.includes(replica.name)))
  if (!versions.length)
    return { level: 'ok', title: 'No value', text: 'The key was never written, or was deleted long ago.' }
  if (values > 1) {
    const text =
      'Clients wrote them at the same time, without reading each other. Keep one, or write a value that joins them.'
    return { level: 'warn', title: `${values} values`, text }
  }
  const title = values ? 'One value' : versions[0].expired ? 'Expired' : 'Deleted'
  if (behind.length) {
    const list = behind.map(replica => replica.name)
    return {
      level: 'busy',
      title,
      text: `${names(list)} ${list.length > 1 ? 'lack' : 'lacks'} a version. The nodes repair that by themselves.`,
    }
  }
  const all = `All ${plural(replicas.length, 'replica')} have the same.`
  const some = `${answering.length} of ${plural(replicas.length, 'replica')} respond, and have the same.`
  return { level: 'ok', title, text: answering.length === replicas.length ? all : some }
}

export default function keys({ ask }) {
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
    const hash = `#keys/${pathOf(field.value)}`
    if (location.hash === hash) look(field.value)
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
    'Type a whole key. You see its replicas, what each of them has, and who wrote it. Press / from anywhere.',
  )

  const fail = error => found.replaceChildren(h('p', { className: 'problem' }, icon('bad'), error.message))

  async function look(key) {
    field.value = key
    const slow = setTimeout(() => say(found, 'Asking the replicas …'), 300)
    try {
      show(key, await ask(`/admin/copies/${pathOf(key)}`))
    } catch (error) {
      fail(error)
    }
    clearTimeout(slow)
  }

  /**
   * Writes one value in place of all that were read: the context says which. `choose` returns the value and its
   * expiry. Nothing is written if the values have expired or were deleted since the page showed them.
   */
  async function replace(key, choose) {
    const path = `/kv/${pathOf(key)}`
    try {
      const read = await ask(path)
      const chosen = read.found && choose(read.siblings)
      if (chosen) {
        const body = JSON.stringify({ valueBase64: chosen.valueBase64, context: read.context })
        const headers = { 'Content-Type': 'application/json' }
        if (chosen.expiresAtMillis !== null) headers['X-Sloop-Expires-At'] = chosen.expiresAtMillis
        await ask(path, { method: 'PUT', headers, body })
      }
      await look(key)
    } catch (error) {
      fail(error)
    }
  }
  const keep = (key, dot) => replace(key, siblings => siblings.find(sibling => sibling.dot === dot))

  function versionRow(key, version, replicas, isOne) {
    const { text, isCut, isText } = readable(version)
    const value = version.tombstone
      ? [h('em', {}, version.expired ? 'expired' : 'deleted')]
      : [
          h('pre', {}, h(version.expired ? 's' : 'span', {}, text, isCut ? ' …' : '')),
          h('small', {}, `${bytes(version.valueBytes)}${isText ? '' : ', not text'}`),
        ]
    const written = [
      ago(Date.now() - version.lwwMillis),
      h('small', {}, `${clock(version.lwwMillis)}, by ${version.by}`),
      expiry(version),
    ]
    const copy = replica => {
      const has = replica.answered ? version.on.includes(replica.name) : 'unknown'
      const says = { true: 'has it', false: 'lacks it', unknown: 'no response' }[has]
      return h('td', { className: 'replica', 'data-name': replica.name, 'data-has': has }, h('span', {}, says))
    }
    const choice = h('button', { type: 'button', onclick: () => keep(key, version.dot) }, 'Keep this')
    return h(
      'tr',
      {},
      h('td', {}, value),
      h('td', { title: version.dot }, written),
      replicas.map(copy),
      isOne ? null : h('td', {}, isLive(version) ? choice : ''),
    )
  }

  function mergeForm(key, latest) {
    const { text, isCut, isText } = readable(latest)
    const draft = h('textarea', { id: 'draft', rows: 3, value: isText && !isCut ? text : '' })
    function submit(event) {
      event.preventDefault()
      replace(key, siblings => ({ valueBase64: encode(draft.value), expiresAtMillis: lastExpiry(siblings) }))
    }
    return h(
      'form',
      { className: 'merge', onsubmit: submit },
      h('label', { htmlFor: 'draft' }, 'Or write one value in place of all of them:'),
      draft,
      h('button', { className: 'primary' }, 'Replace all'),
    )
  }

  function show(key, { replicas, versions, partition }) {
    const { level, title, text } = finding(replicas, versions)
    const values = versions.filter(isLive)
    const isOne = values.length < 2
    const heads = ['Value', 'Written'].map(name => h('th', {}, name))
    const replicaHeads = replicas.map(replica => h('th', { className: 'replica' }, replica.name))
    const table = h(
      'table',
      { className: 'versions' },
      h('thead', {}, h('tr', {}, heads, replicaHeads, isOne ? null : h('th'))),
      h(
        'tbody',
        {},
        versions.map(version => versionRow(key, version, replicas, isOne)),
      ),
    )
    found.replaceChildren(
      h(
        'div',
        { className: 'answer', 'data-level': level },
        versions.length ? icon(level) : '',
        h('div', {}, h('h2', {}, title), h('p', {}, text)),
      ),
      versions.length ? table : '',
      isOne ? '' : mergeForm(key, values[0]),
      h(
        'p',
        { className: 'soft' },
        `The key is in partition ${partition}. ${replicas[0].name} usually coordinates its requests.`,
      ),
    )
  }

  return {
    root: h('div', { className: 'page' }, h('h1', {}, 'Keys'), form, hint, found),
    update() {},
    open(key) {
      if (key) look(key)
    },
  }
}
