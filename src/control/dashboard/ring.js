// The ring diagram. The outer ring has one line per replica, which is dotted where replicas are down. Each node sits
// inside the partitions whose first replica it is, with the traffic between nodes in the middle. The nodes are buttons
// on top of the canvas, so that keyboards and screen readers can reach them.

import { renderList, h, setAttr, setText } from './dom.js'
import { brief, percent } from './format.js'
import { TAU, polar, dimensions, segments, curve } from './geometry.js'

/** Kinds of traffic. Each has its own colour and its own shape. */
export const FLOWS = {
  client: { label: 'Clients', title: 'client requests' },
  request: { label: 'Replication', title: 'reads and writes between replicas' },
  hint: { label: 'Hint delivery', title: 'hinted handoff of writes that a node missed' },
  repair: { label: 'Repairs', title: 'repair of out-of-sync replicas' },
  transfer: { label: 'Transfers', title: 'data streamed to new replicas during a layout change' },
}
const KINDS = Object.keys(FLOWS)
const COLOURS = ['soft', 'line', 'ok', 'warn', ...KINDS]
const STATES = { down: 'down', suspect: 'suspect', unready: 'not ready', staged: 'joining', leaving: 'leaving' }

const FRAME_MS = 1000 / 30
/** Time that a particle takes from node to node. */
const TRAVEL_MS = 2600
/** In larger clusters, only background traffic and the selected node's traffic are drawn. */
const SMALL_CLUSTER = 8
const IDLE = 0.05
/** Distance in pixels between a small disc and its label. */
const LABEL_OFFSET = 28
/** Transferred bytes that are drawn like one request. */
const BYTES_PER_REQUEST = 2048

const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)')
const isForeground = kind => kind === 'request' || kind === 'client'

/** Returns the volume of a flow: bytes for transfers, and requests otherwise. */
export const amount = flow => (flow.kind === 'transfer' ? flow.bytes : flow.requests)

/** Maps a volume to a logarithmic intensity. */
function intensity([kind, amount]) {
  const requests = kind === 'transfer' ? amount / BYTES_PER_REQUEST : amount
  return Math.log10(1 + requests) * (isForeground(kind) ? 1 : 1.6)
}

/** Returns the particles of a path. Their number grows with the traffic, and the kinds are interleaved. */
function particles(kinds) {
  const of = kind => {
    const max = kind[0] === 'transfer' ? 5 : 12
    const count = Math.min(max, Math.max(1, Math.round(intensity(kind) * 2.2)))
    return Array.from({ length: count }, (_, i) => [(i + 0.5) / count, kind])
  }
  return kinds
    .flatMap(of)
    .sort((a, b) => a[0] - b[0])
    .map(([, kind]) => kind)
}

/** Groups the traffic by source and destination. */
function groupTraffic(flow) {
  const kinds = flows =>
    flows
      .filter(item => amount(item) >= IDLE)
      .map(item => [item.kind, amount(item)])
      .sort((a, b) => KINDS.indexOf(a[0]) - KINDS.indexOf(b[0]))
  return [...Map.groupBy(flow, item => `${item.from} ${item.to}`).values()]
    .map(flows => ({ from: flows[0].from, to: flows[0].to, kinds: kinds(flows) }))
    .filter(item => item.kinds.length)
}

export function ring({ select }) {
  const canvas = h('canvas', { ariaHidden: 'true' })
  const context = canvas.getContext('2d')
  const discs = h('div', { className: 'discs' })
  const hub = h('div', { className: 'hub' }, h('b'), h('span'))
  const root = h('div', { className: 'ring' }, canvas, hub, discs)
  const colours = {}
  let size = 0
  let frame = 0
  let drawnAt = 0
  let scene = null
  let selected = null
  let hovered = null

  const resized = new ResizeObserver(() => {
    const pixelRatio = Math.min(devicePixelRatio, 2)
    size = Math.round(Math.min(root.clientWidth, root.clientHeight))
    canvas.width = canvas.height = size * pixelRatio
    context.scale(pixelRatio, pixelRatio)
    place()
    draw(performance.now())
  })
  resized.observe(root)

  function hover(name) {
    hovered = name
    place()
    if (reducedMotion.matches) draw(0)
  }

  /** Positions the nodes, and selects the paths to draw. */
  function place() {
    if (!scene || !size) return
    const focus = selected ?? hovered
    Object.assign(scene, dimensions(size, scene.segments.length), { focus, paths: [] })
    const found = new Map()
    const isFew = scene.segments.length <= SMALL_CLUSTER
    for (const segment of scene.segments) {
      segment.middle = (segment.from + segment.to) / 2
      segment.position = polar(scene.centre, scene.orbit, segment.middle)
      found.set(segment.node.name, segment)
      placeDisc(segment)
      const isDrawn = segment.load >= IDLE && (isFew || focus === segment.node.name)
      if (isDrawn) scene.paths.push({ kinds: [['client', segment.load]], points: clientPath(segment) })
    }
    const isDrawn = ({ from, to, kinds }) => {
      if (!found.has(from) || !found.has(to)) return false
      if (focus) return from === focus || to === focus
      return isFew || kinds.some(([kind]) => !isForeground(kind))
    }
    for (const { from, to, kinds } of scene.flow.filter(isDrawn)) {
      scene.paths.push({ kinds, points: curve(found.get(from), found.get(to), scene) })
    }
    discs.classList.toggle('dots', !scene.isFew)
  }

  function placeDisc({ button, position, middle }) {
    const [x, y] = position.map(place => place - scene.disc)
    const side = `${2 * scene.disc}px`
    Object.assign(button.style, {
      visibility: 'visible',
      width: side,
      height: side,
      transform: `translate(${x}px, ${y}px)`,
    })
    // In large clusters, labels go inside the ring, where they do not cover other nodes.
    const inside = polar(0, -LABEL_OFFSET, middle).map(away => `${away}px`)
    button.style.setProperty('--inside', inside.join(' '))
  }

  /** Returns the path of client traffic, from outside the ring to the node. */
  function clientPath({ middle }) {
    const outer = polar(scene.centre, scene.centre - 2, middle)
    const inner = polar(scene.centre, scene.orbit + scene.disc + 4, middle)
    return Array.from({ length: 24 }, (_, i) => [0, 1].map(x => outer[x] + ((inner[x] - outer[x]) * i) / 23))
  }

  function arc(radius, from, to, colour, alpha = 1, width = scene.line) {
    if (to - from < 0.0005 || radius <= 0) return
    Object.assign(context, { globalAlpha: alpha, strokeStyle: colours[colour], lineWidth: width })
    context.beginPath()
    context.arc(scene.centre, scene.centre, radius, from, to)
    context.stroke()
  }

  /** Draws the ring segment of one node. */
  function drawSegment({ node, primaries, up, of, from, to, middle }) {
    const width = to - from
    up.forEach((whole, k) => {
      const radius = scene.rim - (up.length - 1 - k) * scene.line * 1.9
      if (!primaries) {
        // The node has no partitions yet, so show the progress of its transfers.
        const done = node.transfers ? 1 - node.transfersLeft / node.transfers : 0
        arc(radius, from, to, 'line', 1, 1)
        arc(radius, from, from + width * done, 'transfer')
      } else if (scene.focus) {
        // Highlight the replicas on the selected node.
        const half = (width * (of[scene.focus]?.[k] ?? 0)) / 2
        arc(radius, from, to, 'ok', 0.16)
        arc(radius, middle - half, middle + half, 'ok')
      } else {
        arc(radius, from, from + width * whole, 'ok', 0.92)
        context.setLineDash([2, 5])
        arc(radius, from + width * whole, to, 'warn', 0.9, Math.max(1.5, scene.line * 0.4))
        context.setLineDash([])
      }
    })
  }

  /** Draws the traffic on one path. With reduced motion, arrows replace the moving particles. */
  function drawPath({ points, kinds }, now, seed) {
    const end = points.length - 1
    if (end < 1) return
    if (scene.isFew) {
      const max = Math.max(...kinds.map(intensity))
      const faint = 0.16 + Math.min(0.2, max * 0.05)
      Object.assign(context, { strokeStyle: colours[kinds[0][0]], lineWidth: 1 + max * 0.5, globalAlpha: faint })
      context.beginPath()
      for (const position of points) context.lineTo(...position)
      context.stroke()
    }
    const all = reducedMotion.matches ? kinds : particles(kinds)
    all.forEach((particle, i) => {
      const t = reducedMotion.matches ? (i + 1) / (all.length + 1) : (now / TRAVEL_MS + (i + seed) / all.length) % 1
      drawParticle(particle, points, t * end)
    })
  }

  function drawParticle(particle, points, t) {
    const [kind] = particle
    const end = points.length - 1
    const i = Math.min(end - 1, Math.floor(t))
    const [from, to] = [points[i], points[i + 1]]
    const r = 1.6 + Math.min(4, intensity(particle)) * 0.4
    const alpha = 0.95 * Math.min(1, t / 3, (end - t) / 3 + 0.15)
    context.save()
    context.translate(...[0, 1].map(x => from[x] + (to[x] - from[x]) * (t - i)))
    context.rotate(Math.atan2(to[1] - from[1], to[0] - from[0]))
    Object.assign(context, { fillStyle: colours[kind], strokeStyle: colours[kind], lineWidth: 1.6, globalAlpha: alpha })
    context.beginPath()
    if (reducedMotion.matches) {
      context.moveTo(2 * r, 0)
      context.lineTo(-2 * r, 1.6 * r)
      context.lineTo(-2 * r, -1.6 * r)
    } else if (kind === 'transfer') {
      context.rect(-2.4 * r, -0.8 * r, 4.8 * r, 1.6 * r)
    } else if (kind === 'repair') {
      context.rotate(Math.PI / 4)
      context.rect(-r, -r, 2 * r, 2 * r)
    } else {
      context.arc(0, 0, r, 0, TAU)
    }
    kind === 'hint' && !reducedMotion.matches ? context.stroke() : context.fill()
    context.restore()
  }

  function draw(now) {
    if (!scene?.paths) return
    context.clearRect(0, 0, size, size)
    scene.segments.forEach(drawSegment)
    const font = '14px system-ui, sans-serif'
    Object.assign(context, {
      globalAlpha: 1,
      fillStyle: colours.soft,
      textAlign: 'center',
      textBaseline: 'middle',
      font,
    })
    for (const [zone, all] of scene.zones) {
      context.fillText(`zone ${zone}`, ...polar(scene.centre, size * 0.25, (all[0].from + all.at(-1).to) / 2))
    }
    scene.paths.forEach((item, i) => drawPath(item, now, i * 0.37))
  }

  /** Draws an animation frame, and eases the nodes towards their positions in a new layout. */
  function animate(now) {
    frame = requestAnimationFrame(animate)
    if (now - drawnAt < FRAME_MS - 2) return
    drawnAt = now
    let moved = 0
    for (const segment of scene.segments) {
      for (const end of ['from', 'to']) {
        const step = (segment.goal[end] - segment[end]) * 0.14
        segment[end] += step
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
        onclick: () => select(name),
        onpointerenter: () => hover(name),
        onpointerleave: () => hover(null),
        onfocus: event => event.target.matches(':focus-visible') && hover(name),
        onblur: () => hover(null),
      },
      h('b', {}, name),
      h('small'),
    )

  function update({ live, layout, health }, selectedName) {
    for (const name of COLOURS) {
      // A canvas cannot use CSS variables directly.
      canvas.style.color = `var(--${name})`
      colours[name] = getComputedStyle(canvas).color
    }
    selected = selectedName
    const before = new Map(scene?.segments.map(segment => [segment.node.name, segment]))
    const all = segments(live, layout)
    const zones = Map.groupBy(all, segment => segment.node.zone)
    scene = { segments: all, flow: groupTraffic(live.flow), zones: zones.size > 1 ? zones : [] }
    renderList(
      discs,
      all,
      segment => segment.node.name,
      disc,
      (button, segment) => {
        const { name, liveness } = segment.node
        const activity = live.nodes[name]
        const load = activity?.requests
        const state = liveness !== 'up' ? liveness : segment.node.ready === false ? 'unready' : segment.node.state
        const text = STATES[state] ?? (load == null ? '–' : `${brief(load)}/s`)
        Object.assign(segment, { button, load: load ?? 0, goal: { from: segment.from, to: segment.to } })
        const old = before.get(name)
        if (old && !reducedMotion.matches) Object.assign(segment, { from: old.from, to: old.to })
        setAttr(button, 'data-state', state)
        setAttr(button, 'aria-pressed', selected === name)
        setAttr(button, 'aria-label', `${name}, ${text}`)
        setText(button.lastChild, text)
      },
    )
    drawHub(health, live.cluster.layout)
    place()
    cancelAnimationFrame(frame)
    reducedMotion.matches ? draw(0) : animate(performance.now())
  }

  /** Shows the minimum number of replicas that are up for any key. */
  function drawHub({ partitions }, layout) {
    const counts = partitions?.byWorkingReplicas ?? []
    const fewest = counts.findIndex(count => count > 0)
    const isWhole = fewest < 0 || fewest === layout.copies
    const whole = layout.copies === 1 ? 'replica of every key' : 'replicas of every key'
    const fraction = counts[fewest] / layout.partitions
    const some = fraction < 0.995 ? `, for ${percent(fraction)} of keys` : ''
    setText(hub.firstChild, fewest < 0 ? '–' : fewest)
    setText(hub.lastChild, fewest < 0 ? '' : isWhole ? whole : `of ${layout.copies} replicas work${some}`)
    setAttr(hub, 'data-level', partitions?.noQuorum.any ? 'bad' : isWhole ? 'ok' : 'warn')
  }

  function close() {
    cancelAnimationFrame(frame)
    resized.disconnect()
  }
  return { root, update, close }
}
