// Tests the dashboard of a real cluster in a browser: operator actions, and what the page shows when nodes join and
// fail. SLOOP is the path of the binary.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { after, before, test } from 'node:test'

import { launchBrowser, openPage } from './browser.mjs'
import { startMockServer } from './mock_server.mjs'
import { startNginx } from './nginx.mjs'

const SLOOP = process.env.SLOOP ?? 'target/debug/sloop'
const PORT = +(process.env.SLOOP_PORT ?? 24600)
const SLOW = { timeout: 120000 }
const directory = mkdtempSync(join(tmpdir(), 'dashboard-'))
const http = node => `http://127.0.0.1:${PORT + 10 * (node - 1) + 1}`

/** Makes the disks look empty to the page, so that the tests do not depend on this machine's free space. */
const EMPTY_DISK = `
{
  const { json } = Response.prototype
  Response.prototype.json = async function () {
    const document = await json.call(this)
    const health = document?.cluster?.health
    if (health) health.findings = health.findings.filter(({ name }) => name !== 'disk_low')
    return document
  }
}`

const browser = await launchBrowser()
const processes = []
/** Process ids by the names of nodes. */
const pids = {}
let page

function run(...args) {
  const started = spawn(SLOOP, args, { stdio: ['ignore', 'pipe', 'ignore'] })
  processes.push(started)
  return started
}

before(async () => {
  const dev = run('dev', '--base-port', PORT, '--data-dir', directory, '--log-level', 'error')
  for await (const line of createInterface(dev.stdout)) {
    const [, name, pid] = line.match(/^ +(n\d) .* process (\d+)$/) ?? []
    if (name) pids[name] = +pid
    if (line.startsWith('Ctrl-C')) break
  }
  page = await openPage(browser, http(1), { initScript: EMPTY_DISK })
}, SLOW)

after(async () => {
  await browser.close()
  for (const one of processes.filter(one => one.exitCode === null)) {
    one.kill()
    await once(one, 'exit')
  }
  rmSync(directory, { recursive: true, force: true })
}, SLOW)

const headline = title => `$('.health h1')?.textContent === '${title}'`

async function write(node, key, value, ttl) {
  const headers = { 'Content-Type': 'application/octet-stream', 'X-Sloop-Context': 'none' }
  if (ttl) headers['X-Sloop-Ttl'] = ttl
  const response = await fetch(`${http(node)}/kv/${key}`, { method: 'PUT', headers, body: value })
  assert.equal(response.status, 200)
  return response.json()
}

const read = async key => (await fetch(`${http(1)}/kv/${key}`)).json()

async function lookUpUntil(key, title) {
  do await page.lookUp(key)
  while ((await page.tab.innerText('.answer h2')) !== title)
}

test('a new cluster is healthy', SLOW, async () => {
  await page.until(headline('Healthy'))
  await page.until("$('.nodes tbody').children.length === 3")
  await page.until("/ago|just now/.test($('.vitals').innerText)")
  assert.deepEqual(await page.problems(), [])
})

/** Returns the fields of a mock response that the real response lacks. */
function unknownFields(document, real, path = '') {
  if (real == null || document == null || typeof document !== 'object') return []
  if (Array.isArray(document)) return unknownFields(document[0], real[0], `${path}[]`)
  return Object.entries(document).flatMap(([name, value]) =>
    name in real ? unknownFields(value, real[name], `${path}.${name}`) : [`${path}.${name}`],
  )
}

test('the mock server uses only fields of the real API', SLOW, async () => {
  const { server, url } = await startMockServer()
  await write(1, 'cart:17', 'apple')
  // Skip the history, whose keys depend on what has happened so far.
  const key = ['copies/cart:17', `contents?hex=${Buffer.from('cart:17').toString('hex')}`]
  for (const path of ['live?since=9999999999999', 'layout', ...key, 'cluster/plan', 'cluster/transfers']) {
    const [document, real] = await Promise.all(
      [url, http(1)].map(async node => (await fetch(`${node}/admin/${path}`)).json()),
    )
    assert.deepEqual(unknownFields(document, real, path), [])
  }
  server.close()
})

test('the data size includes unflushed writes', SLOW, async () => {
  await write(1, 'large', randomBytes(500 * 1024))
  await page.until("/^[5-9]\\d\\d KiB|MiB/.test($('.nodes [data-name=Data]').textContent)")
})

test('the keyboard reaches everything', SLOW, async () => {
  assert.match(await page.evaluate("$('.discs button').ariaLabel"), /^n1, /)
  await page.evaluate("$('.discs button').focus()")
  await page.tab.keyboard.press('Enter')
  await page.until("$('.scope h2').textContent === 'n1'")
  await page.tab.keyboard.press('Escape')
  await page.until("$('.scope h2').textContent === 'All nodes'")
  await page.tab.keyboard.press('t')
  assert.equal(await page.evaluate('document.documentElement.dataset.theme'), 'light')
  await page.tab.keyboard.press('t')
  await page.tab.keyboard.press('/')
  await page.until("document.activeElement?.id === 'key'")
})

test('resolving siblings keeps the expiry', SLOW, async () => {
  const resolutions = [
    ['kept', 0, () => page.click('Keep this', '.versions tr', 'kept-early')],
    ['merged', 1, () => page.submit('.merge', { draft: 'both' })],
  ]
  for (const [key, survivor, resolve] of resolutions) {
    const written = [await write(1, key, `${key}-early`, '1h'), await write(2, key, `${key}-late`, '2h')]
    await page.submit('.lookup', { key })
    await page.until(`$('.answer h2')?.textContent === '2 siblings' && $('.values').innerText.includes('${key}')`)
    await resolve()
    await page.until("$('.answer h2')?.textContent === 'One value'")
    const expiries = (await read(key)).siblings.map(sibling => sibling.expiresAtMillis)
    assert.deepEqual(expiries, [written[survivor].expiresAtMillis])
  }
})

test('the copies of an expired value are shown as expired', SLOW, async () => {
  for (const key of ['session', '=session']) {
    await fetch(`${http(1)}/kv/${key}`, { method: 'PUT', headers: { 'X-Sloop-Ttl': '1s' }, body: 'ann' })
    await lookUpUntil(key, 'Not found')
    assert.match(await page.tab.innerText('.copies table'), /expired/)
  }
})

test('fields are shown with the TTL of their key', SLOW, async () => {
  const body = JSON.stringify({ set: { apples: '2' }, add: { changes: 1 } })
  for (const [ttl, title, expiry] of [
    ['1h', '2 fields', 'expires'],
    ['1s', 'Not found', 'expired'],
  ]) {
    await fetch(`${http(1)}/kv/basket`, { method: 'PATCH', headers: { 'X-Sloop-Ttl': ttl }, body })
    await lookUpUntil('basket', title)
    assert.match(await page.tab.innerText('.copies tr:has-text("TTL of the fields")'), new RegExp(expiry))
    assert.doesNotMatch(await page.tab.innerText('.copies table'), /deleted|cleared/)
  }
})

test('a binary key is listed and opened', SLOW, async () => {
  await write(1, 'bin%20%FF%2F%00', 'binary key')
  await page.tab.fill('#prefix', 'bin \\xff')
  await page.click('List keys')
  await page.until("$('.listing [role=status]').innerText === '1 key'", 60000)
  await page.tab.getByRole('link', { name: 'bin \\xff/\\x00' }).click()
  await page.until("/binary key/.test($('.versions')?.innerText)")
})

test('the dashboard reads and writes behind nginx, without a token', SLOW, async context => {
  const nginx = await startNginx(directory, PORT + 90, http(1))
  context.after(nginx.stop)
  for (const [key, prefix] of Object.entries({ slash: '/sloop/', bare: '/sloop' })) {
    await write(1, key, 'apple')
    await write(2, key, 'pear')
    const proxied = await openPage(browser, `${nginx.origin}${prefix}#keys/${key}`)
    await proxied.until("$('main > :not([hidden])') && $('.answer h2')?.textContent === '2 siblings'")
    await proxied.click('Keep this', '.versions tr', 'apple')
    await proxied.until("$('.answer h2')?.textContent === 'One value'")
    await proxied.tab.close()
  }
})

test('a double click starts or stops one experiment', SLOW, async () => {
  await page.evaluate("location.hash = 'experiments'")
  const newest = (count, text) => `$('.runs').children.length === ${count} && ${text}.test($('.runs li').innerText)`
  await page.doubleClick(['Run'], newest(1, /%/))
  await page.doubleClick(['Stop'], newest(1, /stopped/))
  await page.tab.fill('#speed', '100')
  await page.tab.fill('#seconds', '5')
  await page.doubleClick(['Start'], newest(2, /%/))
  await page.until(newest(2, /no errors/), 60000)
})

test('a node that joins gets its share', SLOW, async () => {
  // The results of the lookups above have moved the page on request.
  await page.evaluate('shifts.worst = 0')
  await page.tab.keyboard.press('1')
  const addresses = ['--listen', `127.0.0.1:${PORT + 30}`, '--http', `127.0.0.1:${PORT + 31}`]
  const rest = ['--join', `127.0.0.1:${PORT}`, '--auto-join', '--cores', '1', '--no-pin', '--memory', '128MiB']
  run('serve', '--name', 'n4', '--data-dir', join(directory, 'n4'), ...addresses, ...rest, '--change-retention', '24h')
  await page.until("/n4 joined/.test($('.events')?.textContent)")
  await page.until(`${headline('Healthy')} && $('.why').textContent.startsWith('4 nodes are up')`, 90000)
  assert.doesNotMatch(await page.tab.textContent('.events'), /came back/)
  assert.deepEqual(await page.problems(), [])
})

test('a decommission looks finished only when the node has left', SLOW, async () => {
  await page.tab.keyboard.press('4')
  await page.until("$('#who [value=n4]')")
  await page.submit('.stage', { who: 'n4', what: 'leave' })
  await page.click('Stage', 'dialog')
  await page.click('Commit')
  await page.click('Commit', 'dialog')
  await page.until("/^n4 is leaving.*keep it running/.test($('.departures').textContent)")
  await page.until("!$('.departures li')", 90000)
  const { nodes } = await (await fetch(`${http(1)}/admin/cluster`)).json()
  assert.deepEqual(
    nodes.map(node => node.name),
    ['n1', 'n2', 'n3'],
  )
  await page.tab.keyboard.press('1')
})

test('a node that is killed is down within 20 seconds', SLOW, async () => {
  process.kill(pids.n2, 'SIGKILL')
  await page.until(headline('n2 is down'), 20000)
  await page.until("$('.hub b').textContent === '2'")
  assert.match(await page.evaluate('document.title'), /^n2 is down/)
  await page.until("$('.scope h2').textContent === 'All nodes (no data from 1)'")
})

test('losing the serving node is shown within 5 seconds', SLOW, async () => {
  process.kill(pids.n1, 'SIGKILL')
  await page.until(headline('n1 is unresponsive'), 5000)
  assert.match(await page.evaluate("$('.steps a').href"), /:\d+\/$/)
})
