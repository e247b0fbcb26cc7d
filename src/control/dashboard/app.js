// The application shell: polls the node, renders the view that the URL names, and stores the user's settings.

import { send } from './api.js'
import { h, icon, iconUrl, setAttr, setText } from './dom.js'
import { clock, sentences } from './format.js'
import './gestures.js'
import { unresponsiveFinding, pausedFinding, health } from './health.js'
import { askForToken } from './token.js'
import cluster from './views/cluster.js'
import { forgetDrafts } from './views/editor.js'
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
/** `failure` is the error that keeps `live` from being read. */
const NO_DATA = { live: null, failure: null, layout: null, history: [] }
/** `staleness` is why the data is not current: 'paused', 'unresponsive' or null. */
const state = { ...NO_DATA, staleness: null }
let view = null
let viewName = null
let seenAt = 0
/** When the next response is overdue. */
let dueAt = 0
/** The node's error message, if it responded with one. */
let problem = null
/** The error that is shown instead of a view. */
let shownError = ''

/** Sends an API request with the token, and prompts for a token if the node responds with 401. */
async function request(path, options) {
  const token = sessionStorage.getItem('token')
  try {
    return await send(path, token, options)
  } catch (error) {
    if (error.status === 401 && token === sessionStorage.getItem('token')) {
      forgetData()
      promptForToken({ isNeeded: true, why: token ? 'Invalid token.' : '' })
    }
    throw error
  }
}

/** Stops polling, and removes everything that was fetched with the current token. */
function forgetData() {
  polls++
  clearTimeout(timer)
  Object.assign(state, NO_DATA)
  view?.close?.()
  view = viewName = null
  $('view').replaceChildren()
  setText($('served'), '')
  showError('')
  setTabStatus({ level: 'busy', title: 'Signing in' })
  updateStaleness()
}

/** All requests that need a token share one dialog. The current token stays until the node has accepted another. */
let isPrompting = false
async function promptForToken({ isNeeded, why = '' }) {
  if (isPrompting) return
  isPrompting = true
  const token = await askForToken(isNeeded, why)
  isPrompting = false
  if (token) {
    sessionStorage.setItem('token', token)
    $('access').hidden = false
    forgetData()
    // Edits outlast only a token that the node has stopped accepting.
    if (!isNeeded) forgetDrafts()
  }
  if (!view) route()
  refresh()
}
const changeToken = () => promptForToken({ isNeeded: false })

const period = () => +$('every').value * 1000
const isPaused = () => !period() || document.hidden
let timer = 0
/** Counts the polls. Only the response to the last one is used. */
let polls = 0

async function refresh() {
  clearTimeout(timer)
  if (!view) return
  const poll = ++polls
  let next = period()
  try {
    const live = await request(`/admin/live?since=${state.history.at(-1)?.t ?? 0}`, { timeout: 4000 })
    // Fetch the partition map only when the layout has changed.
    const layout = state.layout?.number === live.cluster.layout.number ? null : await request('/admin/layout')
    if (poll !== polls) return
    accept(live, layout)
    queueMicrotask(draw) // A rendering error must not count as a failed request.
  } catch (error) {
    if (poll !== polls) return
    problem = error.status ? error.message : null
    // Stop showing data that the token may no longer see.
    if (error.status === 403) state.live = null
    if (!state.live) {
      state.failure = error
      draw()
    }
    next = error.status === 403 ? Math.max(next, RETRY_MS) : RETRY_MS
  }
  updateStaleness()
  if (!isPaused() || (!state.live && !document.hidden)) timer = setTimeout(refresh, next)
}

/** Polls at once, unless the page is now paused. Its data counts as old until the response arrives. */
function reschedule() {
  if (state.staleness !== 'unresponsive') dueAt = Date.now() + GRACE_MS
  updateStaleness()
  if (isPaused() && state.live) clearTimeout(timer)
  else refresh()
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

function accept(live, layout) {
  seenAt = Date.now()
  dueAt = seenAt + period() + GRACE_MS
  problem = null
  showError('')
  state.staleness = null
  state.history = [...state.history, ...live.history].filter(point => point.t > live.at - HISTORY_MS)
  if (layout) {
    const { number, nodes, replicas } = layout
    state.layout = { number, replicas: replicas.map(indexes => indexes.map(i => nodes[i])) }
  }
  state.live = live
}

/** Marks the page as stale while it is paused or a response is overdue, so that old data does not look healthy. */
let overdue = 0
function updateStaleness() {
  clearTimeout(overdue)
  const left = dueAt - Date.now()
  if (left > 0) overdue = setTimeout(updateStaleness, left + 1)
  const before = state.staleness
  if (!state.live) state.staleness = null
  else if (isPaused()) state.staleness = 'paused'
  else if (left <= 0) state.staleness = 'unresponsive'
  document.body.classList.toggle('old', !!state.staleness)
  $('stale').hidden = !state.staleness
  $('stale').className = state.staleness ?? ''
  const cause = state.staleness === 'paused' ? 'Paused: not refreshed' : `No response from ${state.live?.cluster.self}`
  setText($('stale'), state.staleness ? `${cause} since ${clock(seenAt)}` : '')
  if (state.staleness !== before) draw()
}

const COLOURS = { ok: '#2fa390', busy: '#4d94f0', warn: '#e59a22', bad: '#ee5f3c' }
function setTabStatus({ level, title }) {
  setAttr($('favicon'), 'href', iconUrl(level, COLOURS[level]))
  const text = level === 'ok' ? 'sloop' : `${title} · sloop`
  if (document.title !== text) document.title = text
}

function showView({ root }) {
  if (!root.hidden) return
  root.hidden = false
  root.querySelector('[data-first]')?.focus({ preventScroll: true })
}

function drawFailure({ message, status }) {
  if (status !== 403 || !view.isStandalone) return showError(message, status)
  showError('')
  setTabStatus({ level: 'busy', title: 'Keys' })
  showView(view)
}

function draw() {
  if (!state.live) return state.failure && drawFailure(state.failure)
  let { live } = state
  let finding = state.staleness ? pausedFinding(clock(seenAt)) : health(live.cluster)
  if (state.staleness === 'unresponsive') {
    live = { ...live, flow: [], nodes: {} }
    finding = unresponsiveFinding(live.cluster, clock(seenAt), problem)
  }
  setTabStatus(finding)
  setText($('served'), `Served by ${live.cluster.self}`)
  document.querySelector('nav [href="#experiments"]').hidden = !live.experiments
  const show = showView.bind(null, view)
  const done = view.update({ ...state, live, health: finding })
  done ? done.then(show) : show()
}

function route() {
  if (isPrompting && !view) return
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
  reschedule()
}

// Following the link would change the hash, which names the view.
document.querySelector('.skip').onclick = event => {
  event.preventDefault()
  $('view').focus()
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
document.addEventListener('visibilitychange', reschedule)
route()
refresh()
