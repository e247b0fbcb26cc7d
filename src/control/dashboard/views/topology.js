// The topology view. Changes are staged, shown with their cost, and committed together, through the same API as
// `sloop cluster`. The node explains the plan, and rejects a command if the plan has changed since it was shown.

import { renderList, h, icon, problem, setAttr, setText } from '../dom.js'
import { bytes, clock, count, describeError, percent, plural, quoteCommands, duration } from '../format.js'

const timeLeft = ({ estimatedLeftMs }) => (estimatedLeftMs ? `, about ${duration(estimatedLeftMs)} left` : '')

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

function heading({ pending, leaving, staged, explanation }) {
  if (pending) return explanation.cancellation ? 'Cancelling the layout change' : 'Layout change in progress'
  if (leaving.length) return `${plural(leaving.length, 'node is', 'nodes are')} still leaving`
  return staged.length ? `${plural(staged.length, 'change')} staged` : 'No staged changes'
}

function summary({ stored, pending, staged, explanation }, change) {
  if (explanation.cancellation) return describeError(explanation.cancellation)
  if (pending) return `From layout ${stored.number} to ${pending.number}${change ? timeLeft(change) : ''}.`
  const advice = staged.length ? '' : ' Start a node with --join, or stage a change below.'
  return `Layout ${stored.number} is active.${advice} Changes take effect only when you commit them.`
}

function cost({ estimatedBytes, estimatedMs, copies }) {
  const estimate = `About ${bytes(estimatedBytes)} to copy, in ${duration(estimatedMs)} or more.`
  const transfer = estimatedBytes === null ? 'The amount of data to copy is unknown.' : estimate
  return `${transfer} Every key will have ${plural(copies, 'replica')}.`
}

const notice = (level, text) => h('li', { 'data-level': level }, icon(level), quoteCommands(text))

/** Creates the elements that describe the staged changes, for the page and for the confirmation. */
function review(plan) {
  const { changes, consequences, warnings, isQueued } = plan.explanation
  if (!changes.length) return []
  const item = (text, i) => h('li', {}, text, plan.staged[i].isCommitted ? ' (committed)' : '')
  const notices = [...consequences, ...warnings].map(text => notice('warn', text))
  return [
    h('ul', { className: 'staged' }, changes.map(item)),
    h('p', { className: 'cost' }, cost(plan), isQueued ? ' This follows the change in progress by itself.' : ''),
    h('ul', { className: 'notices' }, notices),
    plan.rejection && !isQueued ? problem(`Cannot commit yet: ${plan.rejection}`) : '',
  ]
}

export default function topology({ request, refresh }) {
  let state = null
  /** The plan on the screen. */
  let shown = null
  /** The poll in flight. A command drops it, because its response may be older than the command's. */
  let polling = null
  let drawn = null
  let preselected = null
  const title = h('h2')
  const text = h('p')
  const departures = h('ul', { className: 'notices departures' })
  const staged = h('div', { className: 'review' })
  const outage = h('ul', { className: 'notices outage' })
  const unknown = h('div', { role: 'alert' })
  const planOutcome = h('div', { className: 'outcome', role: 'status' })
  const formOutcome = h('div', { className: 'outcome', role: 'status' })

  /** Sends a command. Its outcome stays in `status` until the next one. `describe` gets the resulting plan. */
  async function submit(name, body, status, describe) {
    planOutcome.replaceChildren()
    formOutcome.replaceChildren()
    setText(status, 'Sending …')
    try {
      const plan = await request(`/admin/cluster/${name}`, { method: 'POST', body: JSON.stringify(body) })
      setText(status, `${clock(Date.now())} ${describe(plan)}`)
    } catch (error) {
      status.replaceChildren(problem(error.message))
    }
    polling = null
    poll()
    refresh()
  }

  /** Asks before it sends a command for the plan that is on the screen now. */
  function confirm(name, question, details, label, outcome) {
    const { revision } = shown
    const decide = event => event.submitter.value && submit(name, { revision }, planOutcome, () => outcome)
    const choices = [h('button', {}, 'Back'), h('button', { className: 'primary', value: 'yes' }, label)]
    const buttons = h('div', { className: 'buttons' }, choices)
    const form = h('form', { method: 'dialog', onsubmit: decide }, h('h2', {}, question), details, buttons)
    const dialog = h('dialog', { onclose: () => dialog.remove() }, form)
    root.append(dialog)
    dialog.showModal()
  }

  function confirmCommit() {
    const note = h('p', {}, 'You can cancel until all transfers have finished. That undoes no removal or replacement.')
    confirm('commit', 'Commit the staged changes?', [...review(shown), note], 'Commit', 'Committed.')
  }
  function confirmCancel() {
    const note = h('p', {}, 'Once all members agree, the change stops, and the copies that it has made are deleted.')
    confirm('cancel', 'Cancel the layout change?', note, 'Cancel the change', 'Asked all members to cancel the change.')
  }
  function discard() {
    submit('clear', { revision: shown.revision }, planOutcome, ({ explanation: { changes } }) =>
      changes.length ? `Discarded all that can be. Still staged: ${changes.join('; ')}.` : 'Discarded all changes.',
    )
  }
  const commit = h('button', { type: 'button', className: 'primary', onclick: confirmCommit }, 'Commit')
  const clear = h('button', { type: 'button', onclick: discard }, 'Discard')
  const cancel = h('button', { type: 'button', onclick: confirmCancel }, 'Cancel the change')
  const steps = h(
    'ol',
    { className: 'change-steps' },
    NAMES.map(step => h('li', { 'data-step': step }, STEPS[step])),
  )
  const now = h(
    'fieldset',
    { className: 'panel now', hidden: true },
    title,
    text,
    steps,
    departures,
    outage,
    staged,
    h('div', { className: 'buttons' }, commit, clear, cancel),
    planOutcome,
  )

  const node = h('select', { id: 'who' })
  const action = h(
    'select',
    { id: 'what', onchange: updateForm },
    Object.entries(ACTIONS).map(([value, text]) => h('option', { value }, text)),
  )
  const value = h('input', { id: 'value', size: 8 })
  function updateForm() {
    const needsValue = action.value === 'weight' || action.value === 'zone'
    Object.assign(value, { hidden: !needsValue, disabled: !needsValue, placeholder: action.value })
  }
  function stage(event) {
    event.preventDefault()
    const weight = /^\s*\d+\s*$/.test(value.value) ? +value.value : value.value
    const more = { weight: { weight }, zone: { zone: value.value.trim() } }[action.value]
    submit(action.value, { node: node.value, ...more }, formOutcome, () => 'Done. Review the plan above.')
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
    const liveness = state.live.cluster.nodes.find(other => other.name === load.name)?.liveness ?? 'up'
    const notes = [liveness !== 'up' && liveness, shown.leaving.includes(load.name) && 'leaving'].filter(Boolean)
    setText(row.querySelector('small'), notes.length ? ` ${notes.join(', ')}` : '')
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
      const progress = moving.isWaitedFor ? `in progress${timeLeft(moving)}` : 'waits for the others'
      setText(time, moving.lacksSpace ? 'paused: its disk is nearly full' : progress)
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
    const { nodes, health } = state.live.cluster
    if (JSON.stringify(plan) !== JSON.stringify(shown)) staged.replaceChildren(...review(plan))
    shown = plan
    renderList(
      node,
      nodes,
      item => item.name,
      item => h('option', { value: item.name }),
      (option, { name, liveness }) => setText(option, liveness === 'up' ? name : `${name} (${liveness})`),
    )
    if (preselected && nodes.some(item => item.name === preselected)) node.value = preselected
    preselected = null
    const down = health.findings.filter(({ name }) => name === 'node_down')
    const outages = down.map(({ summary, cause }) => `${summary}. ${cause}`)
    renderList(outage, outages, String, text => notice('bad', text))
    renderList(departures, plan.explanation.departures, String, text => notice('warn', text))
    drawSteps(change)
    setText(title, heading(plan))
    setText(text, summary(plan, change))
    commit.hidden = clear.hidden = !plan.staged.length || plan.explanation.isQueued
    commit.disabled = !!plan.rejection
    cancel.hidden = !plan.canCancel
    const leaving = plan.leaving.map(name => ({ name, before: 0, after: 0 }))
    const max = Math.max(...plan.nodes.map(load => Math.max(load.before, load.after)), 1)
    renderList(
      rows,
      [...plan.nodes, ...leaving],
      load => load.name,
      row,
      (row, load) => drawRow(row, load, max, change),
    )
  }

  async function fetchAndDraw(responses) {
    const { value, reason } = (await Promise.allSettled([responses]))[0]
    if (polling !== responses) return
    polling = null
    if (value) drawPlan(value[0], value[1].change)
    unknown.replaceChildren(reason ? problem(`the plan cannot be read: ${reason.message}`) : '')
    root.classList.toggle('old', !!reason)
    now.disabled = !!reason
    now.hidden = table.hidden = !shown
  }

  function poll() {
    if (polling) return drawn
    polling = Promise.all(['plan', 'transfers'].map(name => request(`/admin/cluster/${name}`, { timeout: 5000 })))
    return (drawn = fetchAndDraw(polling))
  }

  const stager = h('section', { className: 'panel' }, h('h2', {}, 'Stage a change'), form, formOutcome)
  const root = h('div', { className: 'page' }, h('h1', {}, 'Topology'), unknown, now, table, stager)
  return {
    root,
    update(next) {
      state = next
      return poll()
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
