// Measures the CPU time that open dashboards cost an idle three-node `sloop dev` cluster.
//
//   SLOOP=target/release/sloop node src/cli/tests/dashboard/cpu_overhead.mjs [ROUNDS] [SECONDS]

import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { Agent, get } from 'node:http'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'

const [ROUNDS, SECONDS] = [+(process.argv[2] ?? 5), +(process.argv[3] ?? 20)]
const PAGES = [0, 1, 50]
const EVERY_MS = 2000
const PORT = 25600
const TICKS = 100

const directory = mkdtempSync(join(tmpdir(), 'dashboard-'))
const dev = spawn(process.env.SLOOP ?? 'target/release/sloop', ['dev', '--base-port', PORT, '--data-dir', directory])
const pids = []
for await (const line of createInterface(dev.stdout)) {
  const [, pid] = line.match(/ process (\d+)$/) ?? []
  if (pid) pids.push(pid)
  if (line.startsWith('Ctrl-C')) break
}

/** Returns the CPU time of all nodes, in seconds. */
function cpuTime() {
  const ticks = pids.flatMap(pid => readFileSync(`/proc/${pid}/stat`, 'utf8').split(') ')[1].split(' ').slice(11, 13))
  return ticks.reduce((sum, ticks) => sum + +ticks, 0) / TICKS
}

/** Simulates an open page, which polls for new data points on its own connection. */
async function open(begin, end) {
  const agent = new Agent({ keepAlive: true, maxSockets: 1 })
  let since = 0
  for (let time = begin; time < end; time += EVERY_MS) {
    await sleep(time - Date.now())
    const [response] = await once(get(`http://127.0.0.1:${PORT + 1}/admin/live?since=${since}`, { agent }), 'response')
    const body = JSON.parse((await response.toArray()).join(''))
    since = body.history.at(-1)?.t ?? since
  }
  agent.destroy()
}

const shares = PAGES.map(() => [])
for (let round = 0; round < ROUNDS; round++) {
  for (const [index, pages] of PAGES.entries()) {
    // A page's first request fetches 15 minutes of history, and is not measured.
    const begin = Date.now() + 100
    const from = begin + EVERY_MS
    const opened = Array.from({ length: pages }, (_, i) => open(begin + (i * EVERY_MS) / pages, from + 1000 * SECONDS))
    await sleep(from - Date.now())
    const before = cpuTime()
    await sleep(from + 1000 * SECONDS - Date.now())
    shares[index].push((100 * (cpuTime() - before)) / SECONDS)
    await Promise.all(opened)
  }
}
for (const [index, pages] of PAGES.entries()) {
  const sorted = shares[index].toSorted((a, b) => a - b).map(share => share.toFixed(2))
  console.log(`${pages} pages: ${sorted[ROUNDS >> 1]} % of a core (${sorted[0]}..${sorted.at(-1)})`)
}
dev.kill()
await once(dev, 'exit')
rmSync(directory, { recursive: true, force: true })
