// The keys view: lists keys by prefix, shows the versions of a key on each replica, and resolves siblings. It also
// edits linearizable keys, by compare-and-set.

import { h, icon, setText } from '../dom.js'
import { ago, bytes, clock, names, plural, duration, sentences } from '../format.js'
import { escapeKey, parseKey, percentDecode, percentEncode, toUtf8 } from '../format.js'

/** Number of bytes that are shown of a binary value. */
const HEX_PREVIEW_BYTES = 256
const PAGE_SIZE = 100

const decode = base64 => Uint8Array.from(atob(base64 ?? ''), c => c.charCodeAt(0))
const encode = text => btoa(toUtf8(text))
const problem = message => h('p', { className: 'problem' }, icon('bad'), message)
const isLive = version => !version.tombstone && !version.expired
const nameOf = version => version.field ?? version.counter
const isKeyTtl = version => version.field === ''

/** Marks the fields that have expired with their key. */
function withKeyTtl(versions) {
  const ttls = versions.filter(isKeyTtl)
  if (!ttls.length || !ttls.every(ttl => ttl.expired)) return versions
  const expiry = { expired: true, expiresAtMillis: lastExpiry(ttls) }
  return versions.map(each => (nameOf(each) && each.lwwMillis < expiry.expiresAtMillis ? { ...each, ...expiry } : each))
}

function describeTombstone(version) {
  if (isKeyTtl(version)) return version.expiresAtMillis === null ? 'TTL cleared' : 'TTL of the key'
  return version.expired ? 'expired' : version.counter ? `${version.counter} removed` : 'deleted'
}

/** Returns the latest expiry of the siblings, or null if one of them never expires. */
function lastExpiry(siblings) {
  const times = siblings.map(sibling => sibling.expiresAtMillis)
  return times.includes(null) ? null : Math.max(...times)
}

/** Describes when a version expires or has expired. */
function expiry({ expiresAtMillis, expired }) {
  if (expiresAtMillis == null) return ''
  const left = expiresAtMillis - Date.now()
  return h('small', {}, expired ? `expired ${ago(-left)}` : `expires in ${duration(left)}`)
}

/** Decodes the start of a value as text, without a truncated last character, or else as hexadecimal. */
function readable({ valueBase64, valueBytes }) {
  const data = decode(valueBase64)
  const isTruncated = data.length < valueBytes
  try {
    return {
      text: new TextDecoder('utf-8', { fatal: true }).decode(data, { stream: isTruncated }),
      isTruncated,
      isText: true,
    }
  } catch {
    const hex = [...data.slice(0, HEX_PREVIEW_BYTES)].map(byte => byte.toString(16).padStart(2, '0'))
    return { text: hex.join(' '), isTruncated: HEX_PREVIEW_BYTES < valueBytes, isText: false }
  }
}

/** Summarizes the state of a key across its replicas. */
function finding(replicas, versions) {
  const values = versions.filter(isLive).length
  const responded = replicas.filter(replica => replica.answered)
  const behind = responded.filter(replica => versions.some(version => !version.on.includes(replica.name)))
  if (!versions.length)
    return { level: 'ok', title: 'Not found', text: 'The key was never written, or its tombstone has been purged.' }
  const fields = new Set(versions.filter(isLive).map(nameOf).filter(Boolean)).size
  if (values > 1 && !fields) {
    const text = 'These values were written concurrently. Keep one of them, or write a merged value.'
    return { level: 'warn', title: `${values} siblings`, text }
  }
  const isExpired = versions.some(version => version.expired)
  const title = fields ? plural(fields, 'field') : values ? 'One value' : isExpired ? 'Expired' : 'Deleted'
  if (behind.length) {
    const list = behind.map(replica => replica.name)
    return {
      level: 'busy',
      title,
      text: `${names(list)} ${list.length > 1 ? 'are' : 'is'} missing a version and will be repaired automatically.`,
    }
  }
  const all = replicas.length === 1 ? 'The key has a single replica.' : `All ${replicas.length} replicas agree.`
  const some = `${responded.length} of ${plural(replicas.length, 'replica')} responded, with no differences.`
  return { level: 'ok', title, text: responded.length === replicas.length ? all : some }
}

/** Summarizes a read of a linearizable key. Replicas that differ are not in conflict: the read is authoritative. */
function revisionFinding({ found, revision, error }) {
  if (error) return { level: 'warn', title: 'Revision unknown', text: sentences(error.message).join(' ') }
  const text = 'The key is linearizable, so a majority of its replicas has confirmed this.'
  return { level: 'ok', title: found ? `Revision ${revision}` : 'Not found', text }
}

/** Creates the list of keys. It loads only on request, because most prefixes require a scan of all partitions. */
function keyList(request, onOpen) {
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
      setText(status, total ? `${plural(total, 'key')}${page.next ? ' so far' : ''}` : 'No keys have this prefix.')
    } catch (error) {
      if (current !== listing) return
      const advice = error.status === 403 ? 'To list keys, use a token with read permission for this prefix.' : ''
      status.replaceChildren(problem([...sentences(error.message), advice].join(' ').trim()))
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
    'Enter a key to see its versions on each replica. Use \\xNN for a byte and \\\\ for a backslash. Shortcut: /',
  )
  const listing = keyList(request, () => scrollTo(0, 0))

  const fail = error => found.replaceChildren(problem(error.message))

  async function lookUp(key) {
    field.value = escapeKey(key)
    if (key === '.' || key === '..') {
      found.replaceChildren(problem('Browsers cannot request this key, as they normalize URL paths. Use “sloop get”.'))
      return
    }
    const slow = setTimeout(() => setText(found, 'Querying the replicas …'), 300)
    try {
      const path = percentEncode(key)
      // The copies are worth showing even if there is no majority.
      const read = key.startsWith('=') ? await request(`/kv/${path}`).catch(error => ({ error })) : null
      show(key, await request(`/admin/copies/${path}`), read)
    } catch (error) {
      fail(error)
    }
    clearTimeout(slow)
  }

  /**
   * Replaces all siblings with the value and expiry that `choose` returns. It writes nothing if the siblings have
   * expired or been deleted since the page showed them.
   */
  async function replace(key, choose) {
    const path = `/kv/${percentEncode(key)}`
    try {
      const read = await request(path)
      const chosen = read.found && !read.fields && choose(read.siblings)
      if (chosen) {
        const body = JSON.stringify({ valueBase64: chosen.valueBase64, context: read.context })
        const headers = { 'Content-Type': 'application/json' }
        if (chosen.expiresAtMillis !== null) headers['X-Sloop-Expires-At'] = chosen.expiresAtMillis
        await request(path, { method: 'PUT', headers, body })
      }
      await lookUp(key)
    } catch (error) {
      fail(error)
    }
  }
  const keep = (key, dot) => replace(key, siblings => siblings.find(sibling => sibling.dot === dot))

  function versionRow(key, version, replicas, isOne) {
    const { text, isTruncated, isText } = readable(version)
    const name = nameOf(version) ? h('b', {}, `${nameOf(version)}: `) : ''
    const value = version.tombstone
      ? [h('em', {}, describeTombstone(version))]
      : [
          h('pre', {}, name, h(version.expired ? 's' : 'span', {}, text, isTruncated ? ' …' : '')),
          h('small', {}, version.counter ? 'counter' : `${bytes(version.valueBytes)}${isText ? '' : ', binary'}`),
        ]
    const written = [
      ago(Date.now() - version.lwwMillis),
      h('small', {}, `${clock(version.lwwMillis)} via ${version.by}`),
      expiry(version),
    ]
    const replicaCell = replica => {
      const has = replica.answered ? version.on.includes(replica.name) : 'unknown'
      const label = { true: 'present', false: 'missing', unknown: 'no response' }[has]
      return h('td', { className: 'replica', 'data-name': replica.name, 'data-has': has }, h('span', {}, label))
    }
    const choice = h('button', { type: 'button', onclick: () => keep(key, version.dot) }, 'Keep this')
    return h(
      'tr',
      {},
      h('td', {}, value),
      h('td', { title: version.dot }, written),
      replicas.map(replicaCell),
      isOne ? null : h('td', {}, isLive(version) ? choice : ''),
    )
  }

  function mergeForm(key, latest) {
    const { text, isTruncated, isText } = readable(latest)
    const draft = h('textarea', { id: 'draft', rows: 3, value: isText && !isTruncated ? text : '' })
    function submit(event) {
      event.preventDefault()
      replace(key, siblings => ({ valueBase64: encode(draft.value), expiresAtMillis: lastExpiry(siblings) }))
    }
    return h(
      'form',
      { className: 'merge', onsubmit: submit },
      h('label', { htmlFor: 'draft' }, 'Or replace all siblings with a merged value:'),
      draft,
      h('button', { className: 'primary' }, 'Replace all'),
    )
  }

  /** Creates a form that replaces the text of a linearizable key, unless the key has changed since `read`. */
  function editForm(key, read) {
    const { text, isText } = readable(read)
    if (!isText) return ''
    const draft = h('textarea', { id: 'draft', rows: 3, value: text })
    const status = h('div', { role: 'status' })
    async function submit(event) {
      event.preventDefault()
      const headers = { 'Content-Type': 'application/json', 'If-Match': `"${read.revision}"` }
      const { expiresAtMillis } = read.siblings[0]
      if (expiresAtMillis !== null) headers['X-Sloop-Expires-At'] = expiresAtMillis
      const body = JSON.stringify({ valueBase64: encode(draft.value) })
      try {
        await request(`/kv/${percentEncode(key)}`, { method: 'PUT', headers, body })
        await lookUp(key)
      } catch (error) {
        status.replaceChildren(problem(error.message))
      }
    }
    return h(
      'form',
      { className: 'merge', onsubmit: submit },
      h('label', { htmlFor: 'draft' }, 'Change the value, if it still has this revision:'),
      draft,
      h('button', { className: 'primary' }, 'Save'),
      status,
    )
  }

  /** Shows the copies of a key. `read` is the result of reading a linearizable key, and otherwise null. */
  function show(key, { replicas, versions: stored, partition }, read) {
    const versions = withKeyTtl(stored)
    const { level, title, text } = read ? revisionFinding(read) : finding(replicas, versions)
    const values = versions.filter(isLive)
    const hasFields = values.some(nameOf)
    const isOne = values.length < 2 || read !== null || hasFields
    // The receipt of a patch is a tombstone, but has deleted nothing.
    const byName = (left, right) => (nameOf(left) ?? '').localeCompare(nameOf(right) ?? '')
    const rows = hasFields ? versions.filter(version => !version.tombstone || isKeyTtl(version)).sort(byName) : versions
    const heads = ['Value', 'Written'].map(name => h('th', {}, name))
    const replicaHeads = replicas.map(replica => h('th', { className: 'replica' }, replica.name))
    const table = h(
      'table',
      { className: 'versions' },
      h('thead', {}, h('tr', {}, heads, replicaHeads, isOne ? null : h('th'))),
      h(
        'tbody',
        {},
        rows.map(version => versionRow(key, version, replicas, isOne)),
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
      read?.found ? editForm(key, read) : '',
      h(
        'p',
        { className: 'soft' },
        `The key is in partition ${partition}. ${replicas[0].name} usually coordinates its requests.`,
      ),
    )
  }

  return {
    root: h('div', { className: 'page' }, h('h1', {}, 'Keys'), form, hint, found, listing.root),
    update() {},
    open(path) {
      if (path) lookUp(percentDecode(path))
    },
    close: listing.close,
  }
}
