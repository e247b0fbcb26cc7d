// The application shell: polls the node, renders the view that the URL names, and stores the user's settings.

import { h, icon, iconUrl, setAttr, setText } from './dom.js'
import { clock, sentences } from './format.js'
import { unresponsiveFinding, health } from './health.js'
import cluster from './views/cluster.js'
import requests from './views/requests.js'
import keys from './views/keys.js'
import topology from './views/topology.js'
import experiments from './views/experiments.js'

const VIEWS = { cluster, requests, keys, topology, experiments }
const HISTORY_MS = 15 * 60 * 1000
/** The node counts as unresponsive if a response is this much overdue. */
const GRACE_MS = 2500
const RETRY_MS = 1000

const $ = id => document.getElementById(id)
const state = { live: null, layout: null, history: [], health: null, isStale: false }
let view = null
let viewName = null
let seenAt = Date.now()
/** The node's error message, if it responded with one. */
let problem = null
/** The error that is shown instead of a view. */
let shownError = ''

/** Sends an API request with the token, and prompts for a token if the node responds with 401. */
export async function request(path, { timeout = 10000, ...options } = {}) {
  const token = sessionStorage.getItem('token')
  const headers = { ...options.headers, 'X-Requested-With': 'sloop' }
  if (token) headers.Authorization = `Bearer ${token}`
  // Relative to the page, which a proxy may serve under a prefix.
  const response = await fetch(`.${path}`, { signal: AbortSignal.timeout(timeout), ...options, headers })
  if (response.status === 401) {
    await promptForToken({ isNeeded: true, why: token ? 'Invalid token. ' : '' })
    return request(path, { timeout, ...options })
  }
  const body = await response.json()
  if (!response.ok && response.status !== 404) throw Object.assign(new Error(body.error), { status: response.status })
  return body
}

/** All requests that need a token share one dialog. Esc closes it if the current token is still valid. */
let dialog = null
function promptForToken({ isNeeded, why = '' }) {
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
      h('h2', {}, isNeeded ? 'This node requires a token' : 'Use another token'),
      h(
        'p',
        {},
        why,
        'Enter the node’s ',
        h('code', {}, 'token'),
        ' setting, or a token created with ',
        h('code', {}, 'sloop token add'),
        '. It is stored only until you close this tab.',
      ),
      h('label', { htmlFor: 'token' }, 'Token'),
      field,
      h('button', { className: 'primary' }, 'Sign in'),
    )
    const cancel = event => isNeeded && event.preventDefault()
    const box = h('dialog', { className: 'token', oncancel: cancel, onclose: close }, form)
    document.body.append(box)
    box.showModal()
  })
  return dialog
}
const changeToken = () => promptForToken({ isNeeded: false }).then(refresh)

const period = () => +$('every').value * 1000
let timer = 0
let isFetching = false

async function refresh() {
  clearTimeout(timer)
  if (isFetching) return
  isFetching = true
  let next = period()
  try {
    const live = await request(`/admin/live?since=${state.history.at(-1)?.t ?? 0}`, { timeout: 4000 })
    await accept(live)
    queueMicrotask(draw) // A rendering error must not count as a failed request.
  } catch (error) {
    problem = error.status ? error.message : null
    // Stop showing data that the token may no longer see.
    if (error.status === 403) state.live = null
    if (!state.live) showError(problem ?? 'the node is not responding: check that it is running', error.status)
    next = Math.min(next, RETRY_MS)
  }
  isFetching = false
  updateStaleness()
  if (period() && !document.hidden) timer = setTimeout(refresh, next)
}

/** Shows an error instead of the view. `text` has the form "reason: details". */
function showError(text, status) {
  $('absent').hidden = !text
  $('view').hidden = !!text
  if (text === shownError) return
  shownError = text
  if (!text) return
  const [reason, more] = sentences(text)
  const [level, title] = [status === 503 ? 'busy' : 'bad', reason.slice(0, -1)]
  setTabStatus({ level, title })
  const isForbidden = status === 403 && sessionStorage.getItem('token')
  $('absent').replaceChildren(
    h('div', { className: 'headline' }, icon(level), h('h1', {}, title)),
    h('p', { className: 'why' }, more),
    isForbidden ? h('button', { type: 'button', className: 'primary', onclick: changeToken }, 'Use another token') : '',
  )
}

async function accept(live) {
  seenAt = Date.now()
  problem = null
  showError('')
  state.history = [...state.history, ...live.history].filter(point => point.t > live.at - HISTORY_MS)
  // Fetch the partition map only when the layout has changed.
  if (state.layout?.number !== live.cluster.layout.number) {
    const { number, nodes, replicas } = await request('/admin/layout')
    state.layout = { number, replicas: replicas.map(indexes => indexes.map(i => nodes[i])) }
  }
  state.live = live
}

/** Marks the page as stale once a response is overdue, so that old data does not look healthy. */
let overdue = 0
function updateStaleness() {
  clearTimeout(overdue)
  const left = seenAt + period() + GRACE_MS - Date.now()
  const isStale = state.live !== null && !dialog && period() > 0 && !document.hidden && left <= 0
  if (left > 0) overdue = setTimeout(updateStaleness, left + 1)
  if (isStale) setText($('stale'), `No response from ${state.live.cluster.self} since ${clock(seenAt)}`)
  if (isStale === state.isStale) return
  state.isStale = isStale
  document.body.classList.toggle('old', isStale)
  $('stale').hidden = !isStale
  draw()
}

const COLOURS = { ok: '#2fa390', busy: '#4d94f0', warn: '#e59a22', bad: '#ee5f3c' }
function setTabStatus({ level, title }) {
  setAttr($('favicon'), 'href', iconUrl(level, COLOURS[level]))
  const text = level === 'ok' ? 'sloop' : `${title} · sloop`
  if (document.title !== text) document.title = text
}

function draw() {
  if (!state.live) return
  const live = state.isStale ? { ...state.live, flow: [], nodes: {} } : state.live
  const finding = state.isStale ? unresponsiveFinding(live.cluster, clock(seenAt), problem) : health(live.cluster)
  setTabStatus(finding)
  setText($('served'), `Served by ${live.cluster.self}`)
  document.querySelector('nav [href="#experiments"]').hidden = !live.experiments
  const drawn = view
  const show = () => {
    if (!drawn.root.hidden) return
    drawn.root.hidden = false
    drawn.root.querySelector('[data-first]')?.focus({ preventScroll: true })
  }
  const done = view.update({ ...state, live, health: finding })
  done ? done.then(show) : show()
}

function route() {
  const [requested, ...rest] = location.hash.slice(1).split('/')
  const next = VIEWS[requested] ? requested : 'cluster'
  if (next !== viewName) {
    view?.close?.()
    viewName = next
    view = VIEWS[next]({ request, refresh })
    view.root.hidden = true // Hidden until it has data, to avoid layout shifts.
    $('view').replaceChildren(view.root)
    $('view').className = next
    for (const link of document.querySelectorAll('nav a')) link.ariaCurrent = link.hash === `#${next}` ? 'page' : null
  }
  view.open?.(rest.join('/'))
  draw()
}

function link(name, i) {
  // The first response tells whether experiments are enabled.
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
  seenAt = Date.now() // A hidden tab does not poll.
  refresh()
})
route()
refresh()
