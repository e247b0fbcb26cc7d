// Renders every view in every mock state, and checks for errors, layout shifts and unreadable text. With
// SCREENSHOTS=DIRECTORY it also saves a screenshot of each.

import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, describe, test } from 'node:test'

import { FAILURES, WRITE_TIME } from '../../../control/dashboard/queries.js'
import { launchBrowser, openPage } from './browser.mjs'
import { METRICS_TOKEN, UNPRIVILEGED_TOKEN, startMockServer, STATES } from './mock_server.mjs'

const PHONE = { isPhone: true }
const LIGHT = { theme: 'light' }

/** States that are checked in views other than the cluster view. */
const OTHER_VIEWS = [
  ['restarted', 'requests'],
  ['failing', 'requests', LIGHT],
  ['features', 'requests', PHONE],
  ['healthy', 'keys'],
  ['siblings', 'keys/cart:17'],
  ['siblings', 'keys/cart:17', PHONE],
  ['deleted', 'keys/cart:17'],
  ['expired', 'keys/cart:17'],
  ['binary', 'keys/cart:17', LIGHT],
  ['healthy', 'topology'],
  ['staged', 'topology', LIGHT],
  ['staged', 'topology', PHONE],
  ['rejected', 'topology'],
  ['down', 'topology', LIGHT],
  ['joining', 'topology'],
  ['leaving', 'topology'],
  ['healthy', 'experiments'],
  ['siblings', 'experiments', LIGHT],
  ['siblings', 'experiments', PHONE],
]
const CLUSTER = Object.keys(STATES).map(state => [state, 'cluster'])
const CLUSTER_VARIANTS = [
  ['down', 'cluster', PHONE],
  ['many', 'cluster', LIGHT],
  ['joining', 'cluster', { reducedMotion: true }],
  ['down', 'cluster', { size: [1280, 720] }],
  ['gone', 'cluster', LIGHT],
  ['gone', 'cluster', PHONE],
]

/** Request failures that are part of a state. */
const EXPECTED = { token: /status of 401/, starting: /status of 503/, gone: /ERR_EMPTY_RESPONSE/ }

const { server, url } = await startMockServer()
const browser = await launchBrowser()
after(async () => {
  await browser.close()
  server.close()
})

// Each test mostly waits for the page's animation to settle.
describe('views', { concurrency: 3 }, () => {
  for (const [state, view, options = {}] of [...CLUSTER, ...CLUSTER_VARIANTS, ...OTHER_VIEWS]) {
    const name = [state, view, ...Object.entries(options).map(([option, value]) => `${option}=${value}`)].join(' ')
    test(name, async () => {
      const page = await openPage(browser, `${url}/?state=${state}#${view}`, options)
      await page.untilRendered()
      if (state === 'gone') await page.until("$('.old')")
      if (process.env.SCREENSHOTS) {
        const path = `${process.env.SCREENSHOTS}/${name.replace(/[^\w=]+/g, '-')}.png`
        await page.tab.screenshot({ path, fullPage: options.isPhone })
      }
      const problems = await page.problems()
      await page.tab.close()
      assert.deepEqual(
        problems.filter(problem => !EXPECTED[state]?.test(problem)),
        [],
      )
    })
  }
})

test('hot keys that the token may not read are redacted', async () => {
  const page = await openPage(browser, `${url}/?state=healthy#requests`)
  await page.until("/61.*cart:17[^]*Hidden/.test($('.hot')?.innerText)")
  await page.tab.close()
})

test('a token without permission can be replaced', async () => {
  const page = await openPage(browser, `${url}/?state=token#cluster`)
  const enter = async token => {
    await page.until("$('dialog[open]')")
    await page.submit('.token form', { token })
  }
  await enter(UNPRIVILEGED_TOKEN)
  await page.until("$('#absent h1')?.innerText === 'Permission denied'")
  await page.click('Use another token', '#absent')
  await enter('right')
  await page.until("$('.health h1')?.innerText === 'Healthy'")
  await page.tab.close()
})

test('the legend shows rates, and the table pending hints', async () => {
  const page = await openPage(browser, `${url}/?state=down#cluster`)
  await page.until("$('.nodes tbody tr')")
  assert.equal(await page.tab.textContent('.legend [data-tone=hint]'), 'Hint delivery 0/s')
  assert.equal(await page.tab.textContent('.nodes [data-name="Pending hints"]'), '2,838')
  await page.tab.close()
})

test('rejected conditional writes are not failures', async () => {
  const page = await openPage(browser, `${url}/?state=contended#requests`)
  await page.until("$('.charts:not([hidden])')")
  const readings = title => page.tab.locator('.chart', { hasText: title }).locator('li b').allTextContents()
  assert.deepEqual(await readings('Failures'), ['0/s', '0/s', '0/s'])
  assert.match((await readings('Client errors'))[0], /^5\d\/s$/)
  await page.tab.close()
})

test('storage charts show the cost of writes', async () => {
  const page = await openPage(browser, `${url}/?state=features#requests`)
  await page.until("$('.charts:not([hidden])')")
  const readings = title => page.tab.locator('.chart', { hasText: title }).locator('li b').allTextContents()
  assert.match((await readings('LSM tree writes'))[1], /MiB\/s$/)
  assert.match((await readings('Write amplification'))[0], /^4\.\d$/)
  await page.tab.close()
})

test('the past is dotted where it lacks a node', async () => {
  const page = await openPage(browser, `${url}/?state=restarted#requests`)
  await page.until("$('.charts:not([hidden])')")
  const start = async path => parseFloat((await page.tab.getAttribute(`.chart ${path}`, 'd')).slice(1))
  assert.equal(await start('.partial'), 0)
  assert.ok((await start('.trace')) > 750, 'only the last two of ten minutes are solid')
  assert.equal(await page.tab.textContent('.chart time'), 'dotted: no data from some nodes')
  await page.tab.close()
})

const { panels } = JSON.parse(readFileSync(new URL('../../../../docs/monitoring/grafana.json', import.meta.url)))

test('queries of the write latency include edits', () => {
  const targets = panels.filter(panel => /^Write latency/.test(panel.title)).flatMap(panel => panel.targets)
  assert.ok(targets.length > 0)
  for (const query of [WRITE_TIME, ...targets.map(target => target.expr)]) assert.match(query, /"put\|delete\|edit"/)
})

test('failure queries exclude rejected requests', () => {
  const targets = panels.filter(panel => /fail/i.test(panel.title)).flatMap(panel => panel.targets)
  assert.ok(targets.length > 0)
  for (const query of [FAILURES, ...targets.map(target => target.expr)]) {
    const [, operator, pattern] = query.match(/outcome([=!~]+)"(.*?)"/)
    const selects = outcome => pattern.split('|').includes(outcome) !== operator.startsWith('!')
    assert.deepEqual(['quorum', 'rejected'].map(selects), [true, false], query)
  }
})

test('the topology view shows nodes that are down', async () => {
  const page = await openPage(browser, `${url}/?state=down#topology/n2`)
  await page.until("$('.plan tbody tr')")
  assert.deepEqual(await page.tab.locator('.plan tbody th').allTextContents(), ['n1', 'n2 down', 'n3'])
  assert.match(await page.tab.innerText('.outage'), /^n2 is down\./)
  assert.equal(await page.tab.textContent('#who :checked'), 'n2 (down)')
  await page.tab.goto(`${url}/?state=healthy#topology`)
  await page.until("$('.plan tbody tr')")
  assert.equal(await page.tab.isVisible('.outage'), false)
  await page.tab.close()
})

/** Lists the keys with a prefix, and waits for the status line. */
async function listKeys(page, prefix, status) {
  await page.until("$('main > :not([hidden])')")
  await page.submit('.browse', { prefix })
  await page.until(`${status}.test($('.listing [role=status]').innerText)`)
}

test('keys are listed by prefix, page by page', async () => {
  const page = await openPage(browser, `${url}/?state=healthy#keys`)
  await listKeys(page, 'cart:', /^100 keys so far/)
  await page.click('Load more')
  await page.until("$('.listing [role=status]').innerText === '150 keys'")
  const expected = Array.from({ length: 150 }, (_, i) => `cart:${i}`)
  assert.deepEqual(await page.tab.locator('.key-list a').allTextContents(), expected)
  assert.equal(await page.tab.isVisible('.listing > button'), false)
  await page.tab.getByRole('link', { name: 'cart:17' }).click()
  await page.until("$('#key').value === 'cart:17' && $('.versions')")
  await listKeys(page, 'order:', /^No keys/)
  assert.equal(await page.tab.locator('.key-list a').count(), 0)
  await page.tab.close()
})

test('binary and hostile keys are escaped, and can be opened', async () => {
  const page = await openPage(browser, `${url}/?state=healthy#keys`, PHONE)
  await listKeys(page, '', /^100 keys so far/)
  const keys = {
    '<img src=x onerror=alert(1)>': '<img src=x onerror=alert(1)>',
    'a/../b?c#d%+': 'a/../b?c#d%+',
    '\\xe2\\x80\\xaegpj.exe': '\u202egpj.exe',
    'two\\x0alines\\x20': 'two\nlines ',
    '\\\\x41': '\\x41',
    größe: 'größe',
    '\\xff\\x00A': [0xff, 0x00, 0x41],
    '..': '..',
  }
  for (const [name, key] of Object.entries(keys)) {
    const link = page.tab.getByRole('link', { name, exact: true })
    const path = `${url}/admin/contents?hex=${Buffer.from(key).toString('hex')}`
    // The escaped name in the input field must select the same key as the link.
    for (const open of [() => link.click(), () => page.click('Look up')]) {
      await Promise.all([page.tab.waitForResponse(path), open()])
      assert.equal(await page.tab.inputValue('#key'), name)
    }
  }
  assert.deepEqual(await page.problems(), [])
  await page.tab.close()
})

test('listing keys without permission explains what is needed', async () => {
  const initScript = `;sessionStorage.setItem('token', '${METRICS_TOKEN}')`
  const page = await openPage(browser, `${url}/?state=token#keys`, { initScript })
  await listKeys(page, 'cart:', /"monitor" does not have the permission "read". To list keys, use a token/)
  await page.tab.close()
})

test('the data size includes the write-ahead log', async () => {
  const page = await openPage(browser, `${url}/?state=down#cluster`)
  await page.until("$('.nodes tbody tr')")
  assert.deepEqual(await page.tab.locator('.nodes [data-name=Data]').allTextContents(), ['80 GiB', '–', '80 GiB'])
  await page.tab.close()
})
