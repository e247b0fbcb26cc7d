// The topology view. Changes are staged, shown with their cost, and committed together, through the same API as
// `sloop cluster`. The node explains the plan, and rejects a command if the plan has changed since it was shown.

import { renderList, h, problem, setAttr, setText } from '../dom.js'
import { bytes, clock, count } from '../format.js'
import { heading, notice, planTable, review, summary, transferTable } from './plan.js'

const CANCEL_POLL_MS = 500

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

/** Returns whether a node is in no layout, so that its removal needs no commit. */
const isOutside = ({ name, partitions }, plan) => !partitions && !plan.nodes.find(load => load.name === name)?.before

/** Says what the leave, removal or replacement of a node does. */
function consequence(action, node, plan) {
  const { name, partitions, keys, diskBytes, walBytes } = node
  const loss = `Writes that only ${name} has are lost, and ${name} can never return with its present data.`
  if (action === 'remove' && isOutside(node, plan)) {
    return `${name} is not in the layout, so it is removed at once, without a commit. ${loss}`
  }
  const data = keys == null ? '' : `: ${count(keys)} keys, ${bytes(diskBytes + walBytes)}`
  const effect = {
    leave: 'it hands them over to the other members and leaves.',
    remove: `these replicas count as lost, and the other members rebuild them. ${loss}`,
    replace: `a node that starts as ${name} on an empty data directory takes its place. ${loss}`,
  }[action]
  return `${name} replicates ${partitions} partitions${data}. After the commit, ${effect}`
}

const stillStaged = ({ explanation: { changes } }) => (changes.length ? ` Still staged: ${changes.join('; ')}.` : '')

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

  /**
   * Sends a command for the plan `reviewed`. `describe` gets the resulting plan, and returns the outcome, which stays
   * in `status` until the next command.
   */
  async function submit(name, reviewed, body, status, describe) {
    planOutcome.replaceChildren()
    formOutcome.replaceChildren()
    setText(status, 'Sending …')
    const options = { method: 'POST', body: JSON.stringify({ ...body, revision: reviewed.revision }) }
    const [{ value, reason }] = await Promise.allSettled([request(`/admin/cluster/${name}`, options)])
    polling = null
    refresh()
    await poll()
    try {
      if (reason) throw reason
      const outcome = await describe(value)
      setText(status, `${clock(Date.now())} ${outcome}`)
    } catch (error) {
      status.replaceChildren(problem(error.message))
    }
  }

  function confirm(question, details, label, action) {
    const decide = event => event.submitter.value && action()
    const choices = [h('button', {}, 'Back'), h('button', { className: 'primary', value: 'yes' }, label)]
    const buttons = h('div', { className: 'buttons' }, choices)
    const form = h('form', { method: 'dialog', onsubmit: decide }, h('h2', {}, question), details, buttons)
    const dialog = h('dialog', { 'data-shows': question, onclose: () => dialog.remove() }, form)
    root.append(dialog)
    dialog.showModal()
  }

  function confirmCommit() {
    const plan = shown
    const note = h('p', {}, 'You can cancel until all transfers have finished. That undoes no removal or replacement.')
    const commit = () => submit('commit', plan, {}, planOutcome, () => 'Committed.')
    confirm('Commit the staged changes?', [...review(plan), note], 'Commit', commit)
  }

  /** Waits until the members have decided whether to cancel the change to layout `number`. */
  async function cancellation(number, plan) {
    setText(planOutcome, 'Asked all members to cancel the change …')
    while (plan.explanation.cancellation && root.isConnected) {
      await new Promise(resolve => setTimeout(resolve, CANCEL_POLL_MS))
      plan = await request('/admin/cluster/plan').catch(() => plan)
    }
    await poll()
    // A cancellation skips the number of the cancelled layout.
    if (plan.stored.number > number) return `The change to layout ${number} is cancelled.${stillStaged(plan)}`
    throw new Error(`the change to layout ${number} went ahead before all members had agreed to cancel it`)
  }
  function confirmCancel() {
    const plan = shown
    const note = h('p', {}, 'Once all members agree, the change stops, and the copies that it has made are deleted.')
    const cancel = () => submit('cancel', plan, {}, planOutcome, next => cancellation(plan.stored.number + 1, next))
    confirm('Cancel the layout change?', note, 'Cancel the change', cancel)
  }
  function discard() {
    submit('clear', shown, {}, planOutcome, plan =>
      plan.staged.length ? `Discarded all that can be.${stillStaged(plan)}` : 'Discarded all changes.',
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
    const [plan, name] = [shown, action.value]
    const member = state.live.cluster.nodes.find(other => other.name === node.value)
    if (!plan || !member) return formOutcome.replaceChildren(problem('there is no plan to change yet'))
    const weight = /^\s*\d+\s*$/.test(value.value) ? +value.value : value.value
    const more = { weight: { weight }, zone: { zone: value.value.trim() } }[name]
    const isRemoved = next => name === 'remove' && !next.staged.some(change => change.node === member.name)
    const describe = next => (isRemoved(next) ? `Removed ${member.name}.` : 'Done. Review the plan above.')
    const send = () => submit(name, plan, { node: member.name, ...more }, formOutcome, describe)
    if (more) return send()
    const label = name === 'remove' && isOutside(member, plan) ? 'Remove now' : 'Stage'
    confirm(`${ACTIONS[name]}: ${member.name}?`, h('p', {}, consequence(name, member, plan)), label, send)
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

  const loads = planTable()
  const transfers = transferTable()

  function drawTables(plan, change) {
    const { nodes } = state.live.cluster
    const trouble = name => nodes.find(node => node.name === name && node.liveness !== 'up')?.liveness
    const max = Math.max(...plan.nodes.map(load => Math.max(load.before, load.after)), 1)
    const all = [...plan.nodes, ...plan.leaving.map(name => ({ name, before: 0, after: 0, gains: 0 }))]
    const notes = ({ name }) => [trouble(name), plan.leaving.includes(name) && 'leaving']
    loads.update(all.map(load => ({ ...load, max, notes: notes(load) })))
    const pause = ({ name, lacksSpace }) => [trouble(name), lacksSpace && 'paused: its disk is nearly full']
    transfers.update(change?.nodes.map(node => ({ ...node, notes: pause(node) })) ?? [])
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
    root.dataset.shows = plan.revision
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
    drawTables(plan, change)
  }

  async function fetchAndDraw(responses) {
    const { value, reason } = (await Promise.allSettled([responses]))[0]
    if (polling !== responses) return
    polling = null
    if (value) drawPlan(value[0], value[1].change)
    unknown.replaceChildren(reason ? problem(`the plan cannot be read: ${reason.message}`) : '')
    root.classList.toggle('old', !!reason)
    now.disabled = !!reason
    now.hidden = !shown
  }

  function poll() {
    if (polling) return drawn
    polling = Promise.all(['plan', 'transfers'].map(name => request(`/admin/cluster/${name}`, { timeout: 5000 })))
    return (drawn = fetchAndDraw(polling))
  }

  const stager = h('section', { className: 'panel' }, h('h2', {}, 'Stage a change'), form, formOutcome)
  const tables = [transfers.root, loads.root]
  const root = h('div', { className: 'page' }, h('h1', {}, 'Topology'), unknown, now, tables, stager)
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
