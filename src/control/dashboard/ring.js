// The cluster as a picture. Outside is the ring of data: one line for each copy of every key. Three whole lines mean
// three copies; a dotted line means that copies are missing. Inside are the nodes, each before the data of which it is
// the first replica, and the traffic between them. The canvas only draws: nodes are buttons, for keyboards and readers.

import { each, h, mark, say } from './dom.js'
import { brief, percent } from './format.js'
import { TAU, at, measures, parts, way } from './geometry.js'

/** Kinds of traffic. Each has its own colour and its own shape. */
export const FLOWS = {
  client: { label: 'Clients', title: 'requests of clients' },
  request: { label: 'Replication', title: 'requests between nodes, to write and read copies' },
  hint: { label: 'Hints', title: 'writes that a node missed, and that are delivered now' },
  repair: { label: 'Repairs', title: 'copies that were out of sync, and are repaired now' },
  transfer: { label: 'Transfers', title: 'data that a layout change moves to its new replicas' },
}
const KINDS = Object.keys(FLOWS)
const COLOURS = ['soft', 'line', 'ok', 'warn', ...KINDS]
const STATES = { down: 'down', suspect: 'silent', unready: 'not ready', staged: 'joins', leaving: 'leaves' }

const FRAME_MS = 1000 / 30
/** Time that a bead takes from node to node. */
const TRAVEL_MS = 2600
/** With more nodes, only unusual traffic is drawn, and that of the chosen node. */
const NODES_FEW = 8
const IDLE = 0.05
/** Pixels from a small disc to its name. */
const LABEL_AWAY = 28
/** Bytes that count as much as one request. */
const BYTES_ALIKE = 2048

const still = matchMedia('(prefers-reduced-motion: reduce)')
const isUsual = kind => kind === 'request' || kind === 'client'

/** How much traffic there is: bytes of transfers, else requests. */
export const amount = flow => (flow.kind === 'transfer' ? flow.bytes : flow.requests)

/** Ten times the traffic is one step more. */
function strength([kind, amount]) {
  const requests = kind === 'transfer' ? amount / BYTES_ALIKE : amount
  return Math.log10(1 + requests) * (isUsual(kind) ? 1 : 1.6)
}

/** As many beads as there is traffic. The kinds take turns. */
function beads(kinds) {
  const of = kind => {
    const most = kind[0] === 'transfer' ? 5 : 12
    const count = Math.min(most, Math.max(1, Math.round(strength(kind) * 2.2)))
    return Array.from({ length: count }, (_, i) => [(i + 0.5) / count, kind])
  }
  return kinds
    .flatMap(of)
    .sort((a, b) => a[0] - b[0])
    .map(([, kind]) => kind)
}

/** Traffic by the two nodes, each with its kinds in their order. */
function between(flow) {
  const kinds = flows =>
    flows
      .filter(one => amount(one) >= IDLE)
      .map(one => [one.kind, amount(one)])
      .sort((a, b) => KINDS.indexOf(a[0]) - KINDS.indexOf(b[0]))
  return [...Map.groupBy(flow, one => `${one.from} ${one.to}`).values()]
    .map(flows => ({ from: flows[0].from, to: flows[0].to, kinds: kinds(flows) }))
    .filter(one => one.kinds.length)
}

export function ring({ choose }) {
  const canvas = h('canvas', { ariaHidden: 'true' })
  const pen = canvas.getContext('2d')
  const discs = h('div', { className: 'discs' })
  const hub = h('div', { className: 'hub' }, h('b'), h('span'))
  const root = h('div', { className: 'ring' }, canvas, hub, discs)
  const colours = {}
  let size = 0
  let frame = 0
  let drawnAt = 0
  let scene = null
  let chosen = null
  let pointed = null

  const resized = new ResizeObserver(() => {
    const sharp = Math.min(devicePixelRatio, 2)
    size = Math.round(Math.min(root.clientWidth, root.clientHeight))
    canvas.width = canvas.height = size * sharp
    pen.scale(sharp, sharp)
    place()
    draw(performance.now())
  })
  resized.observe(root)

  function point(name) {
    pointed = name
    place()
    if (still.matches) draw(0)
  }

  /** Spots of the nodes, and the ways between them that are worth a line. */
  function place() {
    if (!scene || !size) return
    const focus = chosen ?? pointed
    Object.assign(scene, measures(size, scene.parts.length), { focus, ways: [] })
    const found = new Map()
    const isFew = scene.parts.length <= NODES_FEW
    for (const part of scene.parts) {
      part.middle = (part.from + part.to) / 2
      part.spot = at(scene.centre, scene.orbit, part.middle)
      found.set(part.node.name, part)
      placeDisc(part)
      const isDrawn = part.load >= IDLE && (isFew || focus === part.node.name)
      if (isDrawn) scene.ways.push({ kinds: [['client', part.load]], points: entrance(part) })
    }
    const isDrawn = ({ from, to, kinds }) => {
      if (!found.has(from) || !found.has(to)) return false
      if (focus) return from === focus || to === focus
      return isFew || kinds.some(([kind]) => !isUsual(kind))
    }
    for (const { from, to, kinds } of scene.flow.filter(isDrawn)) {
      scene.ways.push({ kinds, points: way(found.get(from), found.get(to), scene) })
    }
    discs.classList.toggle('dots', !scene.isFew)
  }

  function placeDisc({ button, spot, middle }) {
    const [x, y] = spot.map(place => place - scene.disc)
    const side = `${2 * scene.disc}px`
    Object.assign(button.style, {
      visibility: 'visible',
      width: side,
      height: side,
      transform: `translate(${x}px, ${y}px)`,
    })
    // If there are many nodes, names stand inside, where they cover no other node.
    const inside = at(0, -LABEL_AWAY, middle).map(away => `${away}px`)
    button.style.setProperty('--inside', inside.join(' '))
  }

  /** From outside through the ring to the node. */
  function entrance({ middle }) {
    const gate = at(scene.centre, scene.centre - 2, middle)
    const door = at(scene.centre, scene.orbit + scene.disc + 4, middle)
    return Array.from({ length: 24 }, (_, i) => [0, 1].map(x => gate[x] + ((door[x] - gate[x]) * i) / 23))
  }

  function arc(radius, from, to, colour, alpha = 1, width = scene.line) {
    if (to - from < 0.0005) return
    Object.assign(pen, { globalAlpha: alpha, strokeStyle: colours[colour], lineWidth: width })
    pen.beginPath()
    pen.arc(scene.centre, scene.centre, radius, from, to)
    pen.stroke()
  }

  /** The lines of data before one node. */
  function drawData({ node, led, up, of, from, to, middle }) {
    const wide = to - from
    up.forEach((whole, k) => {
      const radius = scene.rim - (up.length - 1 - k) * scene.line * 1.9
      if (!led) {
        // The node has no share yet: what it has copied so far.
        const done = node.transfers ? 1 - node.transfersLeft / node.transfers : 0
        arc(radius, from, to, 'line', 1, 1)
        arc(radius, from, from + wide * done, 'transfer')
      } else if (scene.focus) {
        // Where the copies of the chosen node are.
        const half = (wide * (of[scene.focus]?.[k] ?? 0)) / 2
        arc(radius, from, to, 'ok', 0.16)
        arc(radius, middle - half, middle + half, 'ok')
      } else {
        arc(radius, from, from + wide * whole, 'ok', 0.92)
        pen.setLineDash([2, 5])
        arc(radius, from + wide * whole, to, 'warn', 0.9, Math.max(1.5, scene.line * 0.4))
        pen.setLineDash([])
      }
    })
  }

  /** What flows along one way. Without motion, arrows stand for the beads. */
  function drawWay({ points, kinds }, now, seed) {
    const end = points.length - 1
    if (end < 1) return
    if (scene.isFew) {
      const most = Math.max(...kinds.map(strength))
      const faint = 0.16 + Math.min(0.2, most * 0.05)
      Object.assign(pen, { strokeStyle: colours[kinds[0][0]], lineWidth: 1 + most * 0.5, globalAlpha: faint })
      pen.beginPath()
      for (const spot of points) pen.lineTo(...spot)
      pen.stroke()
    }
    const all = still.matches ? kinds : beads(kinds)
    all.forEach((bead, i) => {
      const t = still.matches ? (i + 1) / (all.length + 1) : (now / TRAVEL_MS + (i + seed) / all.length) % 1
      drawBead(bead, points, t * end)
    })
  }

  function drawBead(bead, points, t) {
    const [kind] = bead
    const end = points.length - 1
    const at = Math.min(end - 1, Math.floor(t))
    const [from, to] = [points[at], points[at + 1]]
    const r = 1.6 + Math.min(4, strength(bead)) * 0.4
    const alpha = 0.95 * Math.min(1, t / 3, (end - t) / 3 + 0.15)
    pen.save()
    pen.translate(...[0, 1].map(x => from[x] + (to[x] - from[x]) * (t - at)))
    pen.rotate(Math.atan2(to[1] - from[1], to[0] - from[0]))
    Object.assign(pen, { fillStyle: colours[kind], strokeStyle: colours[kind], lineWidth: 1.6, globalAlpha: alpha })
    pen.beginPath()
    if (still.matches) {
      pen.moveTo(2 * r, 0)
      pen.lineTo(-2 * r, 1.6 * r)
      pen.lineTo(-2 * r, -1.6 * r)
    } else if (kind === 'transfer') {
      pen.rect(-2.4 * r, -0.8 * r, 4.8 * r, 1.6 * r)
    } else if (kind === 'repair') {
      pen.rotate(Math.PI / 4)
      pen.rect(-r, -r, 2 * r, 2 * r)
    } else {
      pen.arc(0, 0, r, 0, TAU)
    }
    kind === 'hint' && !still.matches ? pen.stroke() : pen.fill()
    pen.restore()
  }

  function draw(now) {
    if (!scene?.ways) return
    pen.clearRect(0, 0, size, size)
    scene.parts.forEach(drawData)
    const font = '14px system-ui, sans-serif'
    Object.assign(pen, { globalAlpha: 1, fillStyle: colours.soft, textAlign: 'center', textBaseline: 'middle', font })
    for (const [zone, all] of scene.zones) {
      pen.fillText(`zone ${zone}`, ...at(scene.centre, size * 0.25, (all[0].from + all.at(-1).to) / 2))
    }
    scene.ways.forEach((one, i) => drawWay(one, now, i * 0.37))
  }

  /** Thirty times a second; not at all while the page is hidden. Nodes glide to where a new layout puts them. */
  function turn(now) {
    frame = requestAnimationFrame(turn)
    if (now - drawnAt < FRAME_MS - 2) return
    drawnAt = now
    let moved = 0
    for (const part of scene.parts) {
      for (const end of ['from', 'to']) {
        const step = (part.goal[end] - part[end]) * 0.14
        part[end] += step
        moved += Math.abs(step)
      }
    }
    if (moved > 1e-4) place()
    draw(now)
  }

  const disc = ({ node: { name } }) =>
    h(
      'button',
      {
        type: 'button',
        onclick: () => choose(name),
        onpointerenter: () => point(name),
        onpointerleave: () => point(null),
        onfocus: event => event.target.matches(':focus-visible') && point(name),
        onblur: () => point(null),
      },
      h('b', {}, name),
      h('small'),
    )

  function update({ live, layout, verdict }, selected) {
    for (const name of COLOURS) {
      // A canvas does not know the variables of the style sheet.
      canvas.style.color = `var(--${name})`
      colours[name] = getComputedStyle(canvas).color
    }
    chosen = selected
    const before = new Map(scene?.parts.map(part => [part.node.name, part]))
    const all = parts(live, layout)
    const zones = Map.groupBy(all, part => part.node.zone)
    scene = { parts: all, flow: between(live.flow), zones: zones.size > 1 ? zones : [] }
    each(
      discs,
      all,
      part => part.node.name,
      disc,
      (button, part) => {
        const { name, liveness } = part.node
        const doing = live.nodes[name]
        const load = doing?.requests
        const state = liveness !== 'up' ? liveness : part.node.ready === false ? 'unready' : part.node.state
        const text = STATES[state] ?? (load == null ? '–' : `${brief(load)}/s`)
        Object.assign(part, { button, load: load ?? 0, goal: { from: part.from, to: part.to } })
        const old = before.get(name)
        if (old && !still.matches) Object.assign(part, { from: old.from, to: old.to })
        mark(button, 'data-state', state)
        mark(button, 'aria-pressed', chosen === name)
        mark(button, 'aria-label', `${name}, ${text}`)
        say(button.lastChild, text)
      },
    )
    drawHub(verdict, live.cluster.layout)
    place()
    cancelAnimationFrame(frame)
    still.matches ? draw(0) : turn(performance.now())
  }

  /** How many copies of every key are up. */
  function drawHub({ least, wanted, parts }, { r }) {
    const isWhole = least < 0 || least === wanted
    const whole = wanted === 1 ? 'copy of every key' : 'copies of every key'
    const some = parts[least] < 0.995 ? `, for ${percent(parts[least])} of keys` : ''
    say(hub.firstChild, least < 0 ? '–' : least)
    say(hub.lastChild, least < 0 ? '' : isWhole ? whole : `of ${wanted} copies are up${some}`)
    mark(hub, 'data-level', isWhole ? 'ok' : least < r ? 'bad' : 'warn')
  }

  function close() {
    cancelAnimationFrame(frame)
    resized.disconnect()
  }
  return { root, update, close }
}
