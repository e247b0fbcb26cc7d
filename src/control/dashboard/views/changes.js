// Who belongs to the cluster, and owns how much. Changes are staged, shown with their cost, and committed together, by
// the same API as `sloop cluster`.

import { each, h, icon, mark, say } from '../dom.js'
import { bytes, count, percent, plural, span } from '../format.js'
import { timeLeft } from '../verdict.js'

const SAYS = {
  join: one => `${one.node} joins`,
  leave: one => `${one.node} leaves`,
  remove: one => `${one.node} is removed, and the other nodes make its copies again`,
  replace: one => `${one.node} is replaced${one.to ? ` by ${one.to}` : ''}`,
  weight: one => `${one.node} gets weight ${one.to} instead of ${one.from}`,
  zone: one => `${one.node} moves to zone ${one.to || '(none)'}`,
}
const says = one => SAYS[one.change](one)

const ORDERS = {
  leave: 'leaves',
  weight: 'gets another weight',
  zone: 'gets another zone',
  remove: 'is lost: remove it',
  replace: 'is lost: replace it',
}

/** The steps of a layout change, in their order. */
const STEPS = {
  write: 'All nodes write to old and new replicas',
  transfer: 'The new replicas copy the data',
  read: 'All nodes read from the new replicas',
}
const NAMES = Object.keys(STEPS)

function summary(told, change, nodes) {
  if (change) {
    const all = change.nodes.reduce((sum, node) => sum + node.transfers, 0)
    const left = change.nodes.reduce((sum, node) => sum + node.left, 0)
    const done = all ? `${percent(1 - left / all)} of the data is copied${timeLeft(nodes)}. ` : ''
    return `${done}Requests go on. The change also goes on when this page is closed.`
  }
  if (!told.staged.length)
    return 'Start a node with --join and it appears here, or stage a change below. Nothing happens before you commit.'
  return told.rejection ? 'You cannot commit them as they are.' : `${cost(told)} Requests go on meanwhile.`
}

function cost(told) {
  if (!told.estimatedBytes) return 'No data has to move.'
  return `About ${bytes(told.estimatedBytes)} move between nodes. This takes ${span(told.estimatedMs)} or more.`
}

export default function changes({ ask, refresh }) {
  let state = null
  let drawing = null
  let wanted = null
  const title = h('h2')
  const text = h('p')
  const staged = h('ul', { className: 'staged' })
  const rejection = h('p', { className: 'problem' })
  const error = h('p', { className: 'problem', role: 'alert' })
  const complain = (element, message) => element.replaceChildren(...(message ? [icon('bad'), message] : []))

  async function order(name, body = {}) {
    complain(error, '')
    try {
      await ask(`/admin/cluster/${name}`, { method: 'POST', body: JSON.stringify(body) })
    } catch (failed) {
      complain(error, failed.message)
    }
    await refresh()
    await draw()
  }

  const price = h('p')
  const decide = event => {
    if (event.submitter.value) order('commit')
  }
  const confirm = h(
    'dialog',
    {},
    h(
      'form',
      { method: 'dialog', onsubmit: decide },
      h('h2', {}, 'Start the change?'),
      price,
      h(
        'div',
        { className: 'buttons' },
        h('button', {}, 'Not yet'),
        h('button', { className: 'primary', value: 'yes' }, 'Commit'),
      ),
    ),
  )
  const commit = h('button', { type: 'button', className: 'primary', onclick: () => confirm.showModal() }, 'Commit')
  const clear = h('button', { type: 'button', onclick: () => order('clear') }, 'Forget them')
  const steps = h(
    'ol',
    { className: 'course' },
    NAMES.map(step => h('li', { 'data-step': step }, STEPS[step])),
  )
  const now = h(
    'section',
    { className: 'panel' },
    title,
    text,
    steps,
    staged,
    rejection,
    h('div', { className: 'buttons' }, commit, clear),
  )

  const node = h('select', { id: 'who' })
  const what = h(
    'select',
    { id: 'what', onchange: shape },
    Object.entries(ORDERS).map(([value, text]) => h('option', { value }, text)),
  )
  const value = h('input', { id: 'value', size: 8, required: true })
  function shape() {
    const needsValue = what.value === 'weight' || what.value === 'zone'
    Object.assign(value, { hidden: !needsValue, disabled: !needsValue, placeholder: what.value })
  }
  function stage(event) {
    event.preventDefault()
    const more = { weight: { weight: +value.value }, zone: { zone: value.value } }[what.value]
    order(what.value, { node: node.value, ...more })
  }
  const form = h(
    'form',
    { className: 'stage', onsubmit: stage },
    h('label', { htmlFor: 'who' }, 'Node'),
    node,
    h('label', { htmlFor: 'what', className: 'unseen' }, 'Change'),
    what,
    h('label', { htmlFor: 'value', className: 'unseen' }, 'Value'),
    value,
    h('button', {}, 'Stage'),
  )
  shape()

  const rows = h('tbody')
  const heads = ['Node', 'Now and after', 'Partitions', 'To copy', 'Time'].map(name => h('th', { scope: 'col' }, name))
  const table = h(
    'table',
    { className: 'plan' },
    h('caption', {}, 'What each node owns'),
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
    return h('tr', {}, h('th', { scope: 'row' }, name), bars, h('td'), h('td'), h('td'))
  }

  function drawRow(row, load, most, change) {
    const [before, after] = row.querySelectorAll('meter')
    before.max = after.max = most
    before.value = load.before
    after.value = load.after
    before.hidden = load.before === load.after
    const moving = change?.nodes.find(other => other.name === load.name)
    const member = state.live.cluster.nodes.filter(other => other.name === load.name)
    const [, , partitions, toCopy, time] = row.children
    say(partitions, load.before === load.after ? count(load.before) : `${count(load.before)} → ${count(load.after)}`)
    if (moving) {
      say(
        toCopy,
        moving.transfers ? `${percent(1 - moving.left / moving.transfers)} of ${count(moving.transfers)}` : '–',
      )
      say(time, moving.isWaitedFor ? `not done${timeLeft(member)}` : 'done')
    } else {
      say(toCopy, load.gains ? bytes(load.estimatedBytes) : '–')
      say(time, load.gains ? span(load.estimatedMs) : '–')
    }
  }

  function drawSteps(change) {
    mark(steps, 'data-on', !!change)
    const current = NAMES.indexOf(change?.step)
    ;[...steps.children].forEach((step, i) =>
      mark(step, 'data-at', i < current ? 'done' : i === current ? 'now' : 'later'),
    )
  }

  function drawPlan(told, change) {
    const { nodes } = state.live.cluster
    each(
      node,
      nodes,
      one => one.name,
      one => h('option', { value: one.name }, one.name),
    )
    if (wanted && nodes.some(one => one.name === wanted)) node.value = wanted
    wanted = null
    drawSteps(change)
    const count = told.staged.length
    say(title, change ? 'A change is in progress' : count ? `${plural(count, 'change')} staged` : 'Nothing is staged')
    say(text, summary(told, change, nodes))
    each(staged, told.staged, JSON.stringify, one => h('li', {}, says(one)))
    const refused = count > 0 && told.rejection
    complain(rejection, refused)
    commit.hidden = clear.hidden = !count
    commit.disabled = !!refused
    say(price, `${told.staged.map(says).join('; ')}. ${cost(told)} You cannot stop a change halfway.`)
    const most = Math.max(...told.nodes.map(load => Math.max(load.before, load.after)), 1)
    each(
      rows,
      told.nodes,
      load => load.name,
      row,
      (row, load) => drawRow(row, load, most, change),
    )
  }

  async function askAndDraw() {
    try {
      const [told, { change }] = await Promise.all([ask('/admin/cluster/plan'), ask('/admin/cluster/transfers')])
      drawPlan(told, change)
    } catch (failed) {
      complain(error, failed.message)
    }
    drawing = null
  }
  const draw = () => (drawing ??= askAndDraw())

  return {
    root: h(
      'div',
      { className: 'page' },
      h('h1', {}, 'Changes'),
      now,
      table,
      h('section', { className: 'panel' }, h('h2', {}, 'Stage a change'), form, error),
      confirm,
    ),
    update(next) {
      state = next
      return draw()
    },
    /** The address may name a lost node, which is to be replaced. */
    open(name) {
      if (!name) return
      wanted = name
      what.value = 'replace'
      shape()
    },
  }
}
