// Renders every view in every mock state, and checks for errors, layout shifts and unreadable text. With
// SCREENSHOTS=DIRECTORY it also saves a screenshot of each.

import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { after, test } from 'node:test'

import { FAILURES } from '../../../control/dashboard/queries.js'
import { launchBrowser, openPage } from './browser.mjs'
import { UNPRIVILEGED_TOKEN, startMockServer, STATES } from './mock_server.mjs'

const PHONE = { isPhone: true }
const LIGHT = { theme: 'light' }

/** States that are checked in views other than the cluster view. */
const OTHER_VIEWS = [
  ['healthy', 'requests'],
  ['failing', 'requests', LIGHT],
  ['features', 'requests', PHONE],
  ['healthy', 'keys'],
  ['siblings', 'keys/cart:17'],
  ['siblings', 'keys/cart:17', PHONE],
  ['deleted', 'keys/cart:17'],
  ['expired', 'keys/cart:17'],
  ['binary', 'keys/cart:17', LIGHT],
  ['healthy', 'changes'],
  ['staged', 'changes', LIGHT],
  ['staged', 'changes', PHONE],
  ['rejected', 'changes'],
  ['down', 'changes', LIGHT],
  ['joining', 'changes'],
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
  await page.until("$('#absent h1')?.innerText === 'Not allowed'")
  await page.click('Use another token', '#absent')
  await enter('right')
  await page.until("$('.health h1')?.innerText === 'All’s well'")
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

test('failure queries exclude rejected requests', () => {
  const { panels } = JSON.parse(readFileSync(new URL('../../../../docs/monitoring/grafana.json', import.meta.url)))
  const targets = panels.filter(panel => /fail/i.test(panel.title)).flatMap(panel => panel.targets)
  assert.ok(targets.length > 0)
  for (const query of [FAILURES, ...targets.map(target => target.expr)]) {
    const [, operator, pattern] = query.match(/outcome([=!~]+)"(.*?)"/)
    const selects = outcome => pattern.split('|').includes(outcome) !== operator.startsWith('!')
    assert.deepEqual(['quorum', 'rejected'].map(selects), [true, false], query)
  }
})

test('the changes view shows nodes that are down', async () => {
  const page = await openPage(browser, `${url}/?state=down#changes/n2`)
  await page.until("$('.plan tbody tr')")
  assert.deepEqual(await page.tab.locator('.plan tbody th').allTextContents(), ['n1', 'n2 down', 'n3'])
  assert.match(await page.tab.innerText('.outage'), /^n2 is down\./)
  assert.equal(await page.tab.textContent('#who :checked'), 'n2 (down)')
  await page.tab.goto(`${url}/?state=healthy#changes`)
  await page.until("$('.plan tbody tr')")
  assert.equal(await page.tab.isVisible('.outage'), false)
  await page.tab.close()
})
