// Checks that the page never presents old or unknown data as current, with mock responses that are late or fail.

import assert from 'node:assert/strict'
import { after, describe, test } from 'node:test'

import { launchBrowser, openPage } from './browser.mjs'
import { startMockServer } from './mock_server.mjs'

const { server, url } = await startMockServer()
const browser = await launchBrowser()
after(async () => {
  await browser.close()
  server.close()
})

async function open(context, state, view) {
  const page = await openPage(browser, `${url}/?state=${state}#${view}`, {
    initScript: ";localStorage.setItem('every', 1)",
    reducedMotion: true,
  })
  context.after(() => page.tab.close())
  await page.until("$('main > :not([hidden])') || $('dialog[open]')")
  return page
}

/** Waits until the page has shown the result of a poll that started after this call. */
async function nextPoll(page) {
  for (let i = 0; i < 2; i++) await page.tab.waitForRequest(/admin\/live/)
}

// Each test mostly waits for the page to poll.
describe('freshness', { concurrency: 3 }, () => {
  test('a late response does not replace a later lookup', async context => {
    const page = await open(context, 'healthy', 'keys')
    for (const second of ['b', 'a']) {
      const held = new Promise(resolve => page.tab.route(/contents\?hex=61$/, resolve, { times: 1 }))
      await page.submit('.lookup', { key: 'a' })
      const first = await held
      await page.lookUp(second)
      await first.fulfill({ status: 503, json: { error: 'late' } })
      await nextPoll(page)
      assert.match(await page.tab.innerText('.answer'), new RegExp(`^One value\\s+${second}, as read at`))
    }
  })

  test('a write without a response keeps the draft, and has an unknown outcome', async context => {
    const page = await open(context, 'siblings', 'keys/cart')
    await page.tab.fill('#draft', 'merged')
    await page.tab.route(/admin\/contents/, route => route.abort())
    await page.click('Replace all')
    await page.until("$('.answer h2').textContent === 'Cannot be read'")
    assert.match(await page.tab.innerText('.outcome'), /may or may not have taken effect/)
    assert.equal(await page.tab.inputValue('#draft'), 'merged')
  })

  test('a paused page does not claim health', async context => {
    const page = await open(context, 'healthy', 'cluster')
    await page.tab.selectOption('#every', '0')
    await page.until("$('.health h1').textContent === 'Paused' && /^Paused/.test(document.title) && $('.old')")
    await page.tab.route(/admin\/live/, route => route.abort())
    await page.tab.selectOption('#every', '1')
    assert.notEqual(await page.tab.textContent('.health h1'), 'Healthy')
    await page.until("$('.health h1').textContent === 'n1 is unresponsive'")
    await page.tab.unroute(/admin\/live/)
    await page.until("$('.health h1').textContent === 'Healthy' && $('#stale').hidden")
  })

  test('the success rate weights intervals and nodes by their requests', async context => {
    const page = await open(context, 'healthy', 'cluster')
    await page.tab.route(/admin\/live/, async route => {
      const live = await (await fetch(`${url}/admin/live`)).json()
      // 20 quiet intervals, and then one in which n1 fails 900 of 980 requests.
      live.history = live.history.slice(-21).map((point, i) => {
        const [ok, quorum] = i < 20 ? [1, 0] : [80, 900]
        const rates = { ...point.rates, ok: ok / 2, quorum: quorum / 2 }
        const n1 = ok + quorum
        return { ...point, rates, nodes: { n1: [n1 / 2, 1, ok / n1] }, attempts: { n1 } }
      })
      await route.fulfill({ json: route.request().url().endsWith('since=0') ? live : { ...live, history: [] } })
    })
    await page.tab.reload()
    const isTenPercent = "$('.vital:nth-child(3) dd')?.textContent === '10 %'"
    await page.until(isTenPercent)
    await page.tab.click('.nodes tbody tr')
    await page.until(`$('.scope h2').textContent === 'n1' && ${isTenPercent}`)
  })

  test('a plan that cannot be read cannot be committed, until it can again', async context => {
    const page = await open(context, 'staged', 'topology')
    await page.tab.route(/cluster\/plan/, route => route.fulfill({ status: 502, body: '<h1>Bad Gateway</h1>' }))
    await page.until("/cannot be read: a proxy responded with status 502/.test($('.page.old')?.innerText)")
    assert.equal(await page.tab.isDisabled('.now .primary'), true)
    await page.tab.unroute(/cluster\/plan/)
    await page.until("!$('.old, .problem, .now :disabled')")
  })

  test('the error of a command outlasts a refresh', async context => {
    for (const view of ['topology', 'experiments']) {
      const page = await open(context, 'healthy', view)
      const reject = { status: 404, json: { error: 'the command was rejected' } }
      await page.tab.route(/admin/, route => (route.request().postData() ? route.fulfill(reject) : route.continue()))
      await page.submit('.stage', view === 'topology' ? { what: 'zone' } : {})
      await nextPoll(page)
      assert.equal(await page.tab.innerText('.problem'), 'The command was rejected.')
    }
  })

  test('the removal of a staged node says that it is immediate, and waits for a confirmation', async context => {
    const page = await open(context, 'joining', 'topology')
    await page.tab.route(/cluster\/remove/, route => route.fulfill({ json: { staged: [] } }))
    await page.submit('.stage', { who: 'n4', what: 'remove' })
    assert.match(await page.tab.innerText('dialog'), /n4 is not in the layout, so it is removed at once/)
    assert.equal(await page.evaluate('writes'), 0)
    await page.doubleClick(['Remove now'], "/Removed n4/.test($('.stage + .outcome').textContent)")
  })

  test('a cancellation that comes too late says so', async context => {
    const page = await open(context, 'joining', 'topology')
    const json = { stored: { number: 3 }, explanation: { cancellation: null } }
    await page.tab.route(/cluster\/cancel/, route => route.fulfill({ json }))
    await page.click('Cancel the change')
    await page.click('Cancel the change', 'dialog')
    await page.until("/layout 3 went ahead/.test($('.now .outcome').textContent)")
  })

  test('a plan that changes between press and release is not discarded', async context => {
    const page = await open(context, 'staged', 'topology')
    const plan = await (await fetch(`${url}/admin/cluster/plan`, { headers: { Referer: page.tab.url() } })).json()
    await page.button('Discard').hover()
    await page.tab.mouse.down()
    await page.tab.route(/cluster\/plan/, route => route.fulfill({ json: { ...plan, copies: 2, revision: '2' } }))
    await page.until("/2 replicas/.test($('.cost').textContent)")
    await page.tab.mouse.up()
    assert.deepEqual(await page.evaluate("[writes, $('#dropped').hidden]"), [0, false])
  })

  test('a node that is still leaving is not a finished change', async context => {
    const page = await open(context, 'leaving', 'topology')
    assert.match(await page.tab.innerText('.now'), /^1 node is still leaving[^]*n4 is leaving: keep it running/)
  })

  test('a malformed or wrong token gets a clear answer', async context => {
    const page = await open(context, 'token', 'cluster')
    for (const [token, answer] of [
      ['ключ', /only ASCII/],
      ['two words', /no spaces/],
      ['wrong', /Invalid token/],
    ]) {
      await page.submit('.token form', { token })
      await page.until(`${answer}.test($('dialog[open]')?.innerText)`)
    }
  })

  test('all findings can be opened, and the skip link stays in its view', async context => {
    const page = await open(context, 'failing', 'cluster')
    await page.tab.getByText('1 more').click()
    assert.match(await page.tab.innerText('.also ul'), /n3 has failed requests/)
    await page.tab.keyboard.press('2')
    await page.until("$('.charts')")
    await page.tab.press('.skip', 'Enter')
    assert.deepEqual(await page.evaluate('[location.hash, document.activeElement.id]'), ['#requests', 'view'])
  })
})
