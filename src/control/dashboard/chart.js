// A line chart, with SVG paths for the lines and HTML for the text. Missing data leaves gaps. The pointer and the arrow
// keys select a data point.

import { renderList, h, setAttr, setText, svg } from './dom.js'
import { clock, plural } from './format.js'

const WIDTH = 1000
const HEIGHT = 100
const STEPS = [1, 2, 5, 10]
const MINUTES = 10
/** Points that are further apart are not connected. */
const GAP_MS = 8000
const KEY_STEP_MS = 10000

function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value))
  return STEPS.find(step => step * power >= value) * power
}

/** Returns the y-axis: its ticks, and a function that maps values to 0..1. Latencies use a logarithmic scale, so that
    both p50 and p99 are readable. */
function scale(values, floor, log) {
  const high = ceiling(Math.max(floor, ...values))
  if (!log) return { position: value => (value / high) * 0.96, ticks: [0, high / 2, high] }
  const top = Math.ceil(Math.log10(high))
  const bottom = Math.min(top - 2, Math.floor(Math.log10(Math.min(...values, floor))))
  const position = value => Math.max(0, (Math.log10(value) - bottom) / (top - bottom)) * 0.96
  return { position, ticks: Array.from({ length: top - bottom + 1 }, (_, i) => 10 ** (bottom + i)) }
}

/** Returns the SVG paths of one line: where it has the data of all nodes, and where it lacks some. */
function linePaths(points, value, isPartial, position, x) {
  const paths = ['', '']
  let before = null
  for (const point of points) {
    const number = value(point)
    const place = number != null && `${x(point.t).toFixed(1)} ${(HEIGHT * (1 - position(number))).toFixed(1)}`
    let path = null
    if (place && before && point.t - before.point.t < GAP_MS) {
      path = isPartial(point) || isPartial(before.point) ? 1 : 0
      paths[path] += `${path === before.path ? '' : `M${before.place}`}L${place}`
    }
    before = place && { point, place, path }
  }
  return paths
}

const lacksNodes = point => point.missing > 0

/** Draws the lines without axes. Each line has a colour (`tone`) and a function from data points to values. */
function plot({ lines, floor, log, minutes, isPartial = lacksNodes }) {
  const paths = lines.map(({ tone }) =>
    ['trace', 'trace partial'].map(name => svg('path', { class: name, 'data-tone': tone })),
  )
  const cursor = svg('line', { class: 'cursor', y1: 0, y2: HEIGHT, hidden: '' })
  const box = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }
  const root = svg('svg', box, ...paths.flat(), cursor)
  function update(history) {
    const to = history.at(-1)?.t ?? 0
    const from = to - minutes * 60000
    const points = history.filter(point => point.t >= from)
    const x = t => ((t - from) / (to - from)) * WIDTH
    const values = lines.flatMap(line => points.map(line.value)).filter(value => value > 0)
    const axis = scale(values, floor, log)
    lines.forEach((line, i) =>
      linePaths(points, line.value, isPartial, axis.position, x).forEach((d, k) => setAttr(paths[i][k], 'd', d)),
    )
    return { axis, from, to, points, x }
  }
  return { root, cursor, update }
}

/** Creates a sparkline. */
export function sparkline({ tone, value, floor, isPartial }) {
  const lines = plot({ lines: [{ tone, value }], floor, log: false, minutes: 5, isPartial })
  return { root: h('div', { className: 'spark' }, lines.root), update: lines.update }
}

function queryButton(query) {
  const copy = event => {
    navigator.clipboard?.writeText(query)
    setText(event.target, 'Copied')
    setTimeout(() => setText(event.target, 'Copy query'), 1500)
  }
  return h(
    'button',
    { type: 'button', className: 'metric', title: 'Copy the PromQL query', onclick: copy },
    'Copy query',
  )
}

/** Creates a chart. `lines` have a label, a tone and a value function. `query` is the equivalent PromQL. */
export function chart({ title, query, lines, format, floor = 1, log = false }) {
  const drawing = plot({ lines, floor, log, minutes: MINUTES })
  const readings = lines.map(() => h('b', {}))
  const ticks = h('div', { className: 'ticks', ariaHidden: 'true' })
  const when = h('time', {})
  const area = h('div', { className: 'plot', tabIndex: 0, role: 'img' }, ticks, drawing.root)
  const root = h(
    'figure',
    { className: 'chart' },
    h('figcaption', {}, h('h2', {}, title), when),
    h(
      'ul',
      {},
      lines.map((line, i) => h('li', { 'data-tone': line.tone }, line.label, ' ', readings[i])),
    ),
    area,
    h('div', { className: 'times' }, h('span', {}, `${MINUTES} min ago`), queryButton(query), h('span', {}, 'now')),
  )
  let state = null
  let picked = null

  const nearest = t =>
    state.points.reduce((best, point) => (Math.abs(point.t - t) < Math.abs(best.t - t) ? point : best))

  function read() {
    if (!state?.points.length) return
    const point = picked == null ? state.points.at(-1) : nearest(picked)
    lines.forEach((line, i) => setText(readings[i], format(line.value(point))))
    const lack = lacksNodes(point) ? `no data from ${plural(point.missing, 'node')}` : ''
    const legend = picked == null && state.points.some(lacksNodes) && `dotted: ${lack || 'no data from some nodes'}`
    setText(when, picked == null ? legend || '' : [clock(point.t), lack].filter(Boolean).join(', '))
    drawing.cursor.toggleAttribute('hidden', picked == null)
    for (const end of ['x1', 'x2']) drawing.cursor.setAttribute(end, state.x(point.t))
    setAttr(
      area,
      'aria-label',
      `${title}: ${lines.map((line, i) => `${line.label} ${readings[i].textContent}`).join(', ')}`,
    )
  }

  function pick(t) {
    picked = t
    read()
  }
  area.onpointermove = event => {
    const box = drawing.root.getBoundingClientRect()
    if (state) pick(state.from + ((event.clientX - box.left) / box.width) * (state.to - state.from))
  }
  area.onpointerleave = area.onblur = () => pick(null)
  area.onkeydown = event => {
    const step = { ArrowLeft: -KEY_STEP_MS, ArrowRight: KEY_STEP_MS }[event.key]
    if (!step || !state) return
    event.preventDefault()
    pick(Math.max(state.from, Math.min(state.to, (picked ?? state.to) + step)))
  }

  function update(history) {
    state = drawing.update(history)
    const { ticks: values, position } = state.axis
    const label = value => h('span', {}, value > values[0] ? format(value) : '')
    renderList(
      ticks,
      values,
      value => value,
      label,
      (line, value) => {
        line.style.bottom = `${value ? 100 * position(value) : 0}%`
      },
    )
    read()
  }
  return { root, update }
}
