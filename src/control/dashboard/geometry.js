// Where things stand in the picture of the cluster. Numbers only, no drawing.

export const TAU = 2 * Math.PI
export const at = (centre, radius, angle) => [centre + radius * Math.cos(angle), centre + radius * Math.sin(angle)]
const distance = (a, b) => Math.hypot(a[0] - b[0], a[1] - b[1])

/** One part of the ring for each node: the partitions of which the node is the first replica. `up[k]` is how much of the
    part has more than k copies on nodes that are up; `of[name][k]` is how much of it has its copy k on that node. */
export function parts({ cluster }, layout) {
  const { copies } = cluster.layout
  const up = new Set(cluster.nodes.filter(node => node.liveness === 'up').map(node => node.name))
  const byZone = (a, b) => a.zone.localeCompare(b.zone) || a.name.localeCompare(b.name, 'en', { numeric: true })
  const none = () => Array(copies).fill(0)
  const all = new Map(cluster.nodes.toSorted(byZone).map(node => [node.name, { node, led: 0, up: none(), of: {} }]))
  for (const replicas of layout?.replicas ?? []) {
    const part = all.get(replicas[0])
    if (!part) continue
    part.led++
    replicas.filter(name => up.has(name)).forEach((_, k) => part.up[k]++)
    replicas.forEach((name, k) => (part.of[name] ??= none())[k]++)
  }
  for (const part of all.values()) {
    for (const counts of [part.up, ...Object.values(part.of)])
      counts.forEach((n, k) => {
        counts[k] = n / part.led
      })
  }
  return arrange([...all.values()])
}

/** Angles: as long as what the node leads, with room for a node that leads nothing yet. Zones stand apart. */
function arrange(parts) {
  const nodes = parts.length
  const led = parts.reduce((sum, part) => sum + part.led, 0) || 1
  const endsZone = i => parts[i].node.zone !== parts[(i + 1) % nodes].node.zone
  const zones = parts.filter((_, i) => endsZone(i)).length
  const gap = Math.min(0.07, 1 / nodes)
  const zoneGap = Math.min(0.09, 1.5 / (zones || 1))
  const weights = parts.map(part => Math.max(part.led / led, 0.35 / nodes))
  const unit = (TAU - nodes * gap - zones * zoneGap) / weights.reduce((a, b) => a + b)
  let angle = -Math.PI / 2 - (weights[0] * unit) / 2
  parts.forEach((part, i) => {
    part.from = angle
    part.to = angle += weights[i] * unit
    angle += gap + (endsZone(i) ? zoneGap : 0)
  })
  return parts
}

/** Sizes that follow from the room that there is, and from how many nodes share it. */
export function measures(size, nodes) {
  const centre = size / 2
  const rim = centre - Math.max(20, size * 0.05)
  const line = Math.max(3, size * 0.0095)
  const isFew = nodes <= 16
  const disc = isFew
    ? Math.max(22, Math.min(46, size * 0.07, 340 / nodes))
    : Math.round(Math.max(5, Math.min(10, 260 / nodes)))
  const orbit = rim - 6 * line - disc - size * 0.045
  return { centre, rim, line, isFew, disc, orbit, hub: Math.max(size * 0.17, 74) }
}

/** The way from one node to another, as points: past the middle, never through it; there and back side by side. */
export function way(a, b, { centre, orbit, disc, hub }) {
  const middle = [0, 1].map(i => (a.spot[i] + b.spot[i]) / 2 - centre)
  const far = Math.hypot(...middle)
  const side = (b.middle - a.middle + 2 * TAU) % TAU < Math.PI ? 1 : -1 // Clockwise runs outside, back inside.
  const out = far > orbit * 0.08 ? middle.map(x => x / far) : at(0, side, a.middle + Math.PI / 2)
  const reach = Math.max(far + (orbit - far) * 0.28, hub) + side * disc * 0.2
  const bend = out.map(x => centre + x * (2 * reach - far))
  const points = []
  for (let t = 0; t <= 1; t += 1 / 48) {
    const point = [0, 1].map(i => (1 - t) ** 2 * a.spot[i] + 2 * (1 - t) * t * bend[i] + t * t * b.spot[i])
    if (distance(point, a.spot) > disc + 5 && distance(point, b.spot) > disc + 5) points.push(point)
  }
  return points
}
