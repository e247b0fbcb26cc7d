// Turns the findings that the node reports into the headline of the page.

import { plural, quoteCommands, sentences } from './format.js'

const LEVELS = { critical: 'bad', warning: 'warn', info: 'busy' }

/** The findings whose advice can be followed in the Topology view. */
const LINKS = {
  node_down: node => `#topology/${node}`,
  node_leaving: () => '#topology',
  node_staged: () => '#topology',
  replacement_empty: () => '#topology',
  removal_incomplete: () => '#topology',
  layout_changing: () => '#topology',
}

function present({ name, severity, node, summary, cause, advice }) {
  const steps = [{ text: quoteCommands(advice), to: LINKS[name]?.(node) }]
  return { level: LEVELS[severity], title: summary, text: cause, steps }
}

function healthy({ nodes, layout }) {
  const text = `${plural(nodes.length, 'node is', 'nodes are')} up. Every key has ${plural(layout.copies, 'replica')}.`
  return { level: 'ok', title: 'Healthy', text, steps: [] }
}

/** Returns the most important finding, with the others in `also`. */
export function health(cluster) {
  const [first, ...others] = cluster.health.findings
  // Nodes that are down usually cause the other findings.
  const also = others.toSorted((a, b) => (b.name === 'node_down') - (a.name === 'node_down')).map(present)
  return { ...(first ? present(first) : healthy(cluster)), also, partitions: cluster.health.partitions }
}

/** Returns the finding for when the page does not poll. */
export function pausedFinding(since) {
  const text = `The page shows the state at ${since}. The cluster may have changed since.`
  const steps = [{ text: 'Choose a refresh interval to resume.' }]
  return { level: 'busy', title: 'Paused', text, steps, also: [], partitions: null }
}

/** Returns the finding for when the node that serves the page is unreachable, or responds with `problem`. */
export function unresponsiveFinding({ self, nodes }, since, problem) {
  const others = nodes.filter(node => node.name !== self && node.liveness === 'up').slice(0, 2)
  const steps = others.map(({ name, http }) => ({
    text: `Open ${name} at ${http}`,
    to: `${location.protocol}//${http}/`,
  }))
  const title = `${self} is ${problem ? 'not ready' : 'unresponsive'}`
  const text = problem
    ? sentences(problem).join(' ')
    : `${self} serves this page and last responded at ${since}. The other nodes may be healthy.`
  return { level: 'bad', title, text, steps, also: [], partitions: null }
}
