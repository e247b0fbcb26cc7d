// The topology view. Changes are staged, shown with their cost, and committed together, through the same API as
// `sloop cluster`.

import { renderList, h, icon, setAttr, setText } from '../dom.js'
import { bytes, count, names, percent, plural, duration } from '../format.js'

/** Estimates the remaining time of the transfers from their mean size and the current throughput. */
function timeLeft(nodes) {
  const times = nodes
    .filter(node => node.transfersLeft && node.transfersRate && node.transfers > node.transfersLeft)
    .map(node => {
      const bytesEach = node.transfersBytes / (node.transfers - node.transfersLeft)
      return ((node.transfersLeft * bytesEach) / node.transfersRate) * 1000
    })
  return times.length ? `, ${duration(Math.max(...times))} remaining` : ''
}

const DESCRIPTIONS = {
  join: item => `Add ${item.node}`,
  leave: item => `Decommission ${item.node}`,
  remove: item => `Remove ${item.node} and re-replicate its data`,
  replace: item => `Replace ${item.node}${item.to ? ` with ${item.to}` : ''}`,
  weight: item => `Change the weight of ${item.node} from ${item.from} to ${item.to}`,
  zone: item => `Move ${item.node} to zone ${item.to || '(none)'}`,
  replicas: item =>
    item.from === item.to ? 'Change the quorums' : `Change the replication factor from ${item.from} to ${item.to}`,
}
const describe = item => DESCRIPTIONS[item.change](item)

const ACTIONS = {
  leave: 'Leave (decommission)',
  weight: 'Set weight',
  zone: 'Set zone',
  remove: 'Remove dead node',
  replace: 'Replace dead node',
}

/** The steps of a layout change, in order. */
const STEPS = {
  write: 'Write to old and new replicas',
  transfer: 'Stream data to the new replicas',
  read: 'Switch reads to the new replicas',
}
const NAMES = Object.keys(STEPS)

function summary(plan, change, nodes) {
  if (change) {
    const all = change.nodes.reduce((sum, node) => sum + node.transfers, 0)
    const left = change.nodes.reduce((sum, node) => sum + node.left, 0)
    const done = all ? `${percent(1 - left / all)} of the data transferred${timeLeft(nodes)}. ` : ''
    return `${done}The cluster remains available, and you can safely close this page.`
  }
  if (!plan.staged.length)
    return 'Start a node with --join, or stage a change below. Changes take effect only when you commit them.'
  return plan.rejection ? 'This plan cannot be committed.' : `${cost(plan)} The cluster remains available.`
}

function cost(plan) {
  if (!plan.estimatedBytes) return 'No data needs to be transferred.'
  return `Transferring about ${bytes(plan.estimatedBytes)} will take at least ${duration(plan.estimatedMs)}.`
}

/** Describes the nodes that are down, if there are any. */
function describeOutage(nodes) {
  const down = nodes.filter(node => node.liveness === 'down').map(node => node.name)
  if (!down.length) return ''
  const [verb, them] = down.length === 1 ? ['is', 'it'] : ['are', 'them']
  return `${names(down)} ${verb} down. Restart, remove or replace ${them} before you make other changes.`
}

export default function topology({ request, refresh }) {
  let state = null
  let drawing = null
  let preselected = null
  const title = h('h2')
  const text = h('p')
  const staged = h('ul', { className: 'staged' })
  const outage = h('p', { className: 'problem outage' })
  const rejection = h('p', { className: 'problem' })
  const error = h('p', { className: 'problem', role: 'alert' })
  const showError = (element, message) => element.replaceChildren(...(message ? [icon('bad'), message] : []))

  async function submit(name, body = {}) {
    showError(error, '')
    try {
      await request(`/admin/cluster/${name}`, { method: 'POST', body: JSON.stringify(body) })
    } catch (failed) {
      showError(error, failed.message)
    }
    await refresh()
    await draw()
  }

  const confirmation = h('p')
  const decide = event => {
    if (event.submitter.value) submit('commit')
  }
  const confirm = h(
    'dialog',
    {},
    h(
      'form',
      { method: 'dialog', onsubmit: decide },
      h('h2', {}, 'Commit the staged changes?'),
      confirmation,
      h(
        'div',
        { className: 'buttons' },
        h('button', {}, 'Cancel'),
        h('button', { className: 'primary', value: 'yes' }, 'Commit'),
      ),
    ),
  )
  const commit = h('button', { type: 'button', className: 'primary', onclick: () => confirm.showModal() }, 'Commit')
  const clear = h('button', { type: 'button', onclick: () => submit('clear') }, 'Discard')
  const steps = h(
    'ol',
    { className: 'change-steps' },
    NAMES.map(step => h('li', { 'data-step': step }, STEPS[step])),
  )
  const now = h(
    'section',
    { className: 'panel' },
    title,
    text,
    outage,
    steps,
    staged,
    rejection,
    h('div', { className: 'buttons' }, commit, clear),
  )

  const node = h('select', { id: 'who' })
  const action = h(
    'select',
    { id: 'what', onchange: updateForm },
    Object.entries(ACTIONS).map(([value, text]) => h('option', { value }, text)),
  )
  const value = h('input', { id: 'value', size: 8, required: true })
  function updateForm() {
    const needsValue = action.value === 'weight' || action.value === 'zone'
    Object.assign(value, { hidden: !needsValue, disabled: !needsValue, placeholder: action.value })
  }
  function stage(event) {
    event.preventDefault()
    const more = { weight: { weight: +value.value }, zone: { zone: value.value } }[action.value]
    submit(action.value, { node: node.value, ...more })
  }
  const form = h(
    'form',
    { className: 'stage', onsubmit: stage },
    h('label', { htmlFor: 'who' }, 'Node'),
    node,
    h('label', { htmlFor: 'what', className: 'unseen' }, 'Change'),
    action,
    h('label', { htmlFor: 'value', className: 'unseen' }, 'Value'),
    value,
    h('button', {}, 'Stage'),
  )
  updateForm()

  const rows = h('tbody')
  const columns = ['Node', 'Current and planned', 'Partitions', 'Transfer', 'Time']
  const heads = columns.map(name => h('th', { scope: 'col' }, name))
  const table = h(
    'table',
    { className: 'plan' },
    h('caption', {}, 'Partitions per node'),
    h('thead', {}, h('tr', {}, heads)),
    rows,
  )

  function row({ name }) {
    const bars = h(
      'td',
      { className: 'bars' },
      h('meter', { className: 'before', min: 0 }),
      h('meter', { className: 'after', min: 0 }),
    )
    return h('tr', {}, h('th', { scope: 'row' }, name, h('small')), bars, h('td'), h('td'), h('td'))
  }

  function drawRow(row, load, max, change) {
    const [before, after] = row.querySelectorAll('meter')
    before.max = after.max = max
    before.value = load.before
    after.value = load.after
    before.hidden = load.before === load.after
    const moving = change?.nodes.find(other => other.name === load.name)
    const member = state.live.cluster.nodes.filter(other => other.name === load.name)
    const liveness = member[0]?.liveness ?? 'up'
    setText(row.querySelector('small'), liveness === 'up' ? '' : ` ${liveness}`)
    const [, , partitions, toCopy, time] = row.children
    setText(
      partitions,
      load.before === load.after ? count(load.before) : `${count(load.before)} → ${count(load.after)}`,
    )
    if (moving) {
      setText(
        toCopy,
        moving.transfers ? `${percent(1 - moving.left / moving.transfers)} of ${count(moving.transfers)}` : '–',
      )
      setText(time, moving.isWaitedFor ? `in progress${timeLeft(member)}` : 'done')
    } else {
      setText(toCopy, load.gains ? bytes(load.estimatedBytes) : '–')
      setText(time, load.gains ? duration(load.estimatedMs) : '–')
    }
  }

  function drawSteps(change) {
    setAttr(steps, 'data-on', !!change)
    const current = NAMES.indexOf(change?.step)
    ;[...steps.children].forEach((step, i) =>
      setAttr(step, 'data-at', i < current ? 'done' : i === current ? 'now' : 'later'),
    )
  }

  function drawPlan(plan, change) {
    const { nodes } = state.live.cluster
    renderList(
      node,
      nodes,
      item => item.name,
      item => h('option', { value: item.name }),
      (option, { name, liveness }) => setText(option, liveness === 'up' ? name : `${name} (${liveness})`),
    )
    if (preselected && nodes.some(item => item.name === preselected)) node.value = preselected
    preselected = null
    showError(outage, describeOutage(nodes))
    drawSteps(change)
    const count = plan.staged.length
    setText(
      title,
      change ? 'Layout change in progress' : count ? `${plural(count, 'change')} staged` : 'No staged changes',
    )
    setText(text, summary(plan, change, nodes))
    renderList(staged, plan.staged, JSON.stringify, item => h('li', {}, describe(item)))
    const reason = count > 0 && plan.rejection
    showError(rejection, reason)
    commit.hidden = clear.hidden = !count
    commit.disabled = !!reason
    setText(confirmation, `${plan.staged.map(describe).join('; ')}. ${cost(plan)} This cannot be cancelled.`)
    const max = Math.max(...plan.nodes.map(load => Math.max(load.before, load.after)), 1)
    renderList(
      rows,
      plan.nodes,
      load => load.name,
      row,
      (row, load) => drawRow(row, load, max, change),
    )
  }

  async function fetchAndDraw() {
    try {
      const [plan, { change }] = await Promise.all([
        request('/admin/cluster/plan'),
        request('/admin/cluster/transfers'),
      ])
      drawPlan(plan, change)
    } catch (failed) {
      showError(error, failed.message)
    }
    drawing = null
  }
  const draw = () => (drawing ??= fetchAndDraw())

  return {
    root: h(
      'div',
      { className: 'page' },
      h('h1', {}, 'Topology'),
      now,
      table,
      h('section', { className: 'panel' }, h('h2', {}, 'Stage a change'), form, error),
      confirm,
    ),
    update(next) {
      state = next
      return draw()
    },
    /** Preselects the replacement of the node that the URL names. */
    open(name) {
      if (!name) return
      preselected = name
      action.value = 'replace'
      updateForm()
    },
  }
}
