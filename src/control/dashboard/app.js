// The shell: asks the node for what is shown, draws the view that the address names, and remembers settings.

import { h, icon, iconUrl, mark, say } from './dom.js'
import { clock, sentences } from './format.js'
import { silence, verdict } from './verdict.js'
import cluster from './views/cluster.js'
import requests from './views/requests.js'
import keys from './views/keys.js'
import changes from './views/changes.js'
import experiments from './views/experiments.js'

const VIEWS = { cluster, requests, keys, changes, experiments }
const HISTORY_MS = 15 * 60 * 1000
/** A response may take so long beyond the refresh before the node counts as silent. */
const PATIENCE_MS = 2500
const RETRY_MS = 1000

const $ = id => document.getElementById(id)
const state = { live: null, layout: null, history: [], verdict: null, isSilent: false, apartSince: null }
let view = null
let viewName = null
let seenAt = Date.now()
/** What the node says instead of its numbers, if it responds at all. */
let problem = null
/** What stands in place of a view. */
let explained = ''

/** Every request goes through here. It carries the token, and asks the operator for one if the node wants it. */
export async function ask(path, { timeout = 10000, ...options } = {}) {
  const token = sessionStorage.getItem('token')
  const headers = { ...options.headers, 'X-Requested-With': 'sloop' }
  if (token) headers.Authorization = `Bearer ${token}`
  // Relative to the page, which a proxy may serve under a prefix.
  const response = await fetch(`.${path}`, { signal: AbortSignal.timeout(timeout), ...options, headers })
  if (response.status === 401) {
    await askForToken({ isNeeded: true, why: token ? 'This token is wrong. ' : '' })
    return ask(path, { timeout, ...options })
  }
  const told = await response.json()
  if (!response.ok && response.status !== 404) throw Object.assign(new Error(told.error), { status: response.status })
  return told
}

/** One dialog for all requests that wait for a token. A token that the node accepts may stay: Esc closes the dialog. */
let dialog = null
function askForToken({ isNeeded, why = '' }) {
  dialog ??= new Promise(done => {
    const field = h('input', { type: 'password', id: 'token', autocomplete: 'off', required: true })
    function close() {
      dialog = null
      seenAt = Date.now()
      $('access').hidden = !sessionStorage.getItem('token')
      box.remove()
      done()
    }
    const form = h(
      'form',
      { method: 'dialog', onsubmit: () => sessionStorage.setItem('token', field.value) },
      h('h2', {}, isNeeded ? 'This node wants a token' : 'Use another token'),
      h(
        'p',
        {},
        why,
        'The token is in the configuration of the node, as ',
        h('code', {}, 'token'),
        ', or was made by ',
        h('code', {}, 'sloop token add'),
        '. This tab forgets it when it closes.',
      ),
      h('label', { htmlFor: 'token' }, 'Token'),
      field,
      h('button', { className: 'primary' }, 'Open'),
    )
    const cancel = event => isNeeded && event.preventDefault()
    const box = h('dialog', { className: 'token', oncancel: cancel, onclose: close }, form)
    document.body.append(box)
    box.showModal()
  })
  return dialog
}
const changeToken = () => askForToken({ isNeeded: false }).then(refresh)

const period = () => +$('every').value * 1000
let timer = 0
let isAsking = false

async function refresh() {
  clearTimeout(timer)
  if (isAsking) return
  isAsking = true
  let next = period()
  try {
    const live = await ask(`/admin/live?since=${state.history.at(-1)?.t ?? 0}`, { timeout: 4000 })
    await take(live)
    queueMicrotask(draw) // A mistake in drawing is no missing response.
  } catch (error) {
    problem = error.status ? error.message : null
    // What the token does not allow is not shown any longer.
    if (error.status === 403) state.live = null
    if (!state.live) explain(problem ?? 'The node does not respond: is it running?', error.status)
    next = Math.min(next, RETRY_MS)
  }
  isAsking = false
  showSilence()
  if (period() && !document.hidden) timer = setTimeout(refresh, next)
}

/** Instead of a view, while there are no numbers: the reason, a colon, and more about it. */
function explain(text, status) {
  $('absent').hidden = !text
  $('view').hidden = !!text
  if (text === explained) return
  explained = text
  if (!text) return
  const [reason, more] = sentences(text)
  const [level, title] = [status === 503 ? 'busy' : 'bad', reason.slice(0, -1)]
  nameTab({ level, title })
  const isRefused = status === 403 && sessionStorage.getItem('token')
  $('absent').replaceChildren(
    h('div', { className: 'headline' }, icon(level), h('h1', {}, title)),
    h('p', { className: 'why' }, more),
    isRefused ? h('button', { type: 'button', className: 'primary', onclick: changeToken }, 'Use another token') : '',
  )
}

async function take(live) {
  seenAt = Date.now()
  problem = null
  explain('')
  state.history = [...state.history, ...live.history].filter(moment => moment.t > live.at - HISTORY_MS)
  const layouts = new Set(Object.values(live.nodes).map(node => node.layout))
  state.apartSince = layouts.size > 1 ? (state.apartSince ?? live.at) : null
  // Who owns what is asked for only when it has changed.
  if (state.layout?.number !== live.cluster.layout.number) {
    const { number, nodes, replicas } = await ask('/admin/layout')
    state.layout = { number, replicas: replicas.map(places => places.map(place => nodes[place])) }
  }
  state.live = live
}

/** A page that stands still must not look calm: the headline says that the node is silent, and nothing flows. */
let overdue = 0
function showSilence() {
  clearTimeout(overdue)
  const left = seenAt + period() + PATIENCE_MS - Date.now()
  const isSilent = state.live !== null && !dialog && period() > 0 && !document.hidden && left <= 0
  if (left > 0) overdue = setTimeout(showSilence, left + 1)
  if (isSilent) say($('stale'), `No response from ${state.live.cluster.self} since ${clock(seenAt)}`)
  if (isSilent === state.isSilent) return
  state.isSilent = isSilent
  document.body.classList.toggle('old', isSilent)
  $('stale').hidden = !isSilent
  draw()
}

const COLOURS = { ok: '#2fa390', busy: '#4d94f0', warn: '#e59a22', bad: '#ee5f3c' }
function nameTab({ level, title }) {
  mark($('favicon'), 'href', iconUrl(level, COLOURS[level]))
  const text = level === 'ok' ? 'sloop' : `${title} · sloop`
  if (document.title !== text) document.title = text
}

function draw() {
  if (!state.live) return
  const live = state.isSilent ? { ...state.live, flow: [], nodes: {} } : state.live
  const found = state.isSilent
    ? silence(live, clock(seenAt), problem)
    : verdict(live, state.layout, state.history, state.apartSince)
  nameTab(found)
  say($('served'), `seen from ${live.cluster.self}`)
  document.querySelector('nav [href="#experiments"]').hidden = !live.experiments
  const drawn = view
  const show = () => {
    if (!drawn.root.hidden) return
    drawn.root.hidden = false
    drawn.root.querySelector('[data-first]')?.focus({ preventScroll: true })
  }
  const done = view.update({ ...state, live, verdict: found })
  done ? done.then(show) : show()
}

function route() {
  const [wanted, ...rest] = location.hash.slice(1).split('/')
  const next = VIEWS[wanted] ? wanted : 'cluster'
  if (next !== viewName) {
    view?.close?.()
    viewName = next
    view = VIEWS[next]({ ask, refresh })
    view.root.hidden = true // Until its numbers are there: then nothing moves.
    $('view').replaceChildren(view.root)
    $('view').className = next
    for (const link of document.querySelectorAll('nav a')) link.ariaCurrent = link.hash === `#${next}` ? 'page' : null
  }
  view.open?.(rest.map(decodeURIComponent).join('/'))
  draw()
}

function link(name, i) {
  // Whether there are experiments is known with the first numbers.
  const hidden = name === 'experiments'
  return h('a', { href: `#${name}`, title: `${i + 1}`, hidden }, name[0].toUpperCase() + name.slice(1))
}
document.querySelector('nav').append(...Object.keys(VIEWS).map(link))

$('every').value = localStorage.getItem('every') ?? '2'
$('every').onchange = () => {
  localStorage.setItem('every', $('every').value)
  seenAt = Date.now()
  refresh()
}

$('access').hidden = !sessionStorage.getItem('token')
$('access').onclick = changeToken

const root = document.documentElement
const prefersDark = matchMedia('(prefers-color-scheme: dark)')
root.dataset.theme = localStorage.getItem('theme') ?? 'auto'
$('theme').onclick = () => {
  const isDark = root.dataset.theme === 'auto' ? prefersDark.matches : root.dataset.theme === 'dark'
  root.dataset.theme = isDark ? 'light' : 'dark'
  localStorage.setItem('theme', root.dataset.theme)
  draw()
}
prefersDark.onchange = draw

addEventListener('keydown', event => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest('input, select, textarea, dialog')) return
  const target = document.querySelectorAll('nav a:not([hidden])')['12345'.indexOf(event.key)]
  if (target) location.hash = target.hash
  if (event.key === 't') $('theme').click()
  if (event.key === '/') {
    event.preventDefault()
    location.hash = 'keys'
    document.querySelector('#key')?.focus()
  }
})
addEventListener('hashchange', route)
document.addEventListener('visibilitychange', () => {
  if (document.hidden) return
  seenAt = Date.now() // Nothing was asked meanwhile.
  refresh()
})
route()
refresh()
