// The experiments view: runs load tests against the cluster, if the node allows it (`sloop dev` does).

import { renderList, h, problem, setAttr, setText } from '../dom.js'
import { clock, count, millis, plural, rate } from '../format.js'

const PATH = '/admin/experiments'
const WORKLOADS = { a: '50 % reads, 50 % writes', b: 'Read-heavy', put: 'Write-only', get: 'Read-only' }

// The `sloop lab` experiments that inject no faults, with their approximate duration in seconds.
const JOBS = { ycsb: ['YCSB: throughput and latency', 45], overload: ['Overload', 30] }

function assertionSummary({ assertions, report }) {
  const failed = assertions.filter(({ passed }) => !passed).map(({ description }) => description)
  const outcome = failed.length ? `Failed: ${failed.join('; ')}` : 'All assertions passed'
  return `${outcome}. Report (on the node’s host): ${report}`
}

function summary({ errors, throughput, readP99, writeP99 }) {
  const reads = readP99 != null && `read p99 ${millis(readP99)}`
  const writes = writeP99 != null && `write p99 ${millis(writeP99)}`
  return [`${rate(throughput)}/s`, reads, writes, errors ? plural(errors, 'error') : 'no errors']
    .filter(Boolean)
    .join(', ')
}

export default function experiments({ request }) {
  const workload = h(
    'select',
    { id: 'kind' },
    Object.entries(WORKLOADS).map(([value, text]) => h('option', { value }, text)),
  )
  const speed = h('input', { id: 'speed', type: 'number', required: true, min: 1, max: 20000, value: 500 })
  const seconds = h('input', { id: 'seconds', type: 'number', required: true, min: 5, max: 600, value: 60 })
  const rejection = h('div', { role: 'alert' })
  const unknown = h('div')
  const list = h('ul', { className: 'runs' })
  const none = h(
    'p',
    { className: 'soft' },
    'No runs yet. Start a load test and watch the Cluster view. If you kill a node, requests should still succeed.',
  )

  /** Sends a command, or polls if there are no `options`. The error of a command stays until the next one. */
  async function call(options, path = PATH) {
    const status = options ? rejection : unknown
    try {
      draw(await request(path, options))
      status.replaceChildren()
    } catch (error) {
      status.replaceChildren(problem(error.message))
    }
  }
  function start(event) {
    event.preventDefault()
    call({
      method: 'POST',
      body: JSON.stringify({ workload: workload.value, rate: +speed.value, seconds: +seconds.value }),
    })
  }
  const form = h(
    'form',
    { className: 'stage', onsubmit: start },
    h('label', { htmlFor: 'kind' }, 'Workload'),
    workload,
    h('label', { htmlFor: 'speed' }, 'Requests per second'),
    speed,
    h('label', { htmlFor: 'seconds' }, 'Duration (s)'),
    seconds,
    h('button', { className: 'primary' }, 'Start'),
  )

  const job = h(
    'select',
    { id: 'job' },
    Object.entries(JOBS).map(([value, [text]]) => h('option', { value }, text)),
  )
  function startJob(event) {
    event.preventDefault()
    call({ method: 'POST', body: '{}' }, `${PATH}/${job.value}`)
  }
  const jobs = h(
    'form',
    { className: 'stage', onsubmit: startJob },
    h('label', { htmlFor: 'job' }, 'Experiment'),
    job,
    h('button', { className: 'primary' }, 'Run'),
  )

  function row(run) {
    const [title, seconds] = run.job ? (JOBS[run.job] ?? [run.job, 60]) : [WORKLOADS[run.workload], run.seconds]
    const from = `started at ${clock(run.startedAt)}`
    const what = run.job ? from : `${count(run.rate)}/s for ${seconds} s, ${from}`
    return h(
      'li',
      {},
      h('div', {}, h('b', {}, title), h('small', {}, what)),
      h('progress', { max: seconds * 1000, ariaLabel: 'Progress' }),
      h('span'),
      h('button', { type: 'button', onclick: () => call({ method: 'DELETE' }) }, 'Stop'),
    )
  }

  function draw(runs) {
    none.hidden = runs.length > 0
    renderList(
      list,
      runs,
      run => run.id,
      row,
      (item, run) => {
        const [, bar, status] = item.children
        const isRunning = run.endedAt == null
        setAttr(item, 'data-state', isRunning ? 'running' : 'ended')
        const outcome = run.result ? summary(run.result) : run.report ? assertionSummary(run) : run.failure
        bar.value = run.result || run.report ? bar.max : (run.endedAt ?? Date.now()) - run.startedAt
        const progress = `${Math.min(99, Math.floor((100 * bar.value) / bar.max))} %`
        setText(status, isRunning ? progress : outcome)
      },
    )
  }

  const title = h('h1', {}, 'Experiments')
  const panel = h('section', { className: 'panel' }, h('h2', {}, 'Run a load test'), form, jobs, rejection, unknown)
  const root = h('div', { className: 'page', 'data-shows': 'runs' }, title, panel, list, none)
  return { root, update: () => call() }
}
