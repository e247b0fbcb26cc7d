// The geometry of the ring diagram. This module computes positions and draws nothing.

export const TAU = 2 * Math.PI
export const polar = (centre, radius, angle) => [centre + radius * Math.cos(angle), centre + radius * Math.sin(angle)]
const distance = (a, b) => Math.hypot(a[0] - b[0], a[1] - b[1])

/** Returns one ring segment per node, for the partitions whose first replica it is. `up[k]` is the fraction of the
    segment with more than k replicas up, and `of[name][k]` the fraction whose k-th replica is on that node. */
export function segments({ cluster }, layout) {
  const { copies } = cluster.layout
  const up = new Set(cluster.nodes.filter(node => node.liveness === 'up').map(node => node.name))
  const byZone = (a, b) => a.zone.localeCompare(b.zone) || a.name.localeCompare(b.name, 'en', { numeric: true })
  const none = () => Array(copies).fill(0)
  const all = new Map(
    cluster.nodes.toSorted(byZone).map(node => [node.name, { node, primaries: 0, up: none(), of: {} }]),
  )
  for (const replicas of layout?.replicas ?? []) {
    const segment = all.get(replicas[0])
    if (!segment) continue
    segment.primaries++
    replicas.filter(name => up.has(name)).forEach((_, k) => segment.up[k]++)
    replicas.forEach((name, k) => (segment.of[name] ??= none())[k]++)
  }
  for (const segment of all.values()) {
    for (const counts of [segment.up, ...Object.values(segment.of)])
      counts.forEach((n, k) => {
        counts[k] = n / segment.primaries
      })
  }
  return arrange([...all.values()])
}

/** Assigns angles in proportion to the partitions, with a minimum for empty nodes and a gap between zones. */
function arrange(segments) {
  const nodes = segments.length
  const primaries = segments.reduce((sum, segment) => sum + segment.primaries, 0) || 1
  const endsZone = i => segments[i].node.zone !== segments[(i + 1) % nodes].node.zone
  const zones = segments.filter((_, i) => endsZone(i)).length
  const gap = Math.min(0.07, 1 / nodes)
  const zoneGap = Math.min(0.09, 1.5 / (zones || 1))
  const weights = segments.map(segment => Math.max(segment.primaries / primaries, 0.35 / nodes))
  const unit = (TAU - nodes * gap - zones * zoneGap) / weights.reduce((a, b) => a + b)
  let angle = -Math.PI / 2 - (weights[0] * unit) / 2
  segments.forEach((segment, i) => {
    segment.from = angle
    segment.to = angle += weights[i] * unit
    angle += gap + (endsZone(i) ? zoneGap : 0)
  })
  return segments
}

/** Derives the sizes from the canvas size and the number of nodes. */
export function dimensions(size, nodes) {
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

/** Returns the points of a curve between two nodes. It avoids the centre, and the two directions run side by side. */
export function curve(a, b, { centre, orbit, disc, hub }) {
  const middle = [0, 1].map(i => (a.position[i] + b.position[i]) / 2 - centre)
  const far = Math.hypot(...middle)
  const side = (b.middle - a.middle + 2 * TAU) % TAU < Math.PI ? 1 : -1 // The clockwise direction runs on the outside.
  const out = far > orbit * 0.08 ? middle.map(x => x / far) : polar(0, side, a.middle + Math.PI / 2)
  const reach = Math.max(far + (orbit - far) * 0.28, hub) + side * disc * 0.2
  const bend = out.map(x => centre + x * (2 * reach - far))
  const points = []
  for (let t = 0; t <= 1; t += 1 / 48) {
    const point = [0, 1].map(i => (1 - t) ** 2 * a.position[i] + 2 * (1 - t) * t * bend[i] + t * t * b.position[i])
    if (distance(point, a.position) > disc + 5 && distance(point, b.position) > disc + 5) points.push(point)
  }
  return points
}
