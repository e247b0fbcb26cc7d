// Checks what the Keys view writes, and what becomes of its drafts, with a mock key that other clients change.

import assert from 'node:assert/strict'
import { after, test } from 'node:test'

import { launchBrowser, openPage } from './browser.mjs'
import { startMockServer } from './mock_server.mjs'

const { server, url } = await startMockServer()
const browser = await launchBrowser()
after(async () => {
  await browser.close()
  server.close()
})

/** Opens the key `name`, which holds `texts`. Returns the page, and the key with the values that the page has sent. */
async function open(context, name, texts) {
  const initScript = ";sessionStorage.setItem('token', 'first')"
  const page = await openPage(browser, `${url}/#keys`, { initScript, reducedMotion: true })
  context.after(() => page.tab.close())
  let revision = 0
  const key = {
    sent: [],
    set(...texts) {
      revision++
      const value = { lwwMillis: 0, expiresAtMillis: null }
      key.values = texts.map((text, i) => ({ ...value, dot: `${i}:${revision}`, valueBase64: btoa(text) }))
    },
  }
  key.set(...texts)
  await page.tab.route(/admin\/contents/, route => {
    const put = route.request().postDataJSON()
    if (!put) {
      const read = { at: 0, answeredBy: [], context: `${revision}`, values: key.values, fields: [] }
      return route.fulfill({ json: { ...read, revision: name.startsWith('=') ? `${revision}` : null } })
    }
    key.sent.push(atob(put.valueBase64 ?? key.values.find(({ dot }) => dot === put.from[0]).valueBase64))
    if (put.context !== `${revision}`) return route.fulfill({ status: 412, json: { error: 'the key has changed' } })
    key.set(key.sent.at(-1))
    return route.fulfill({ json: {} })
  })
  await page.lookUp(name)
  return { page, key }
}

async function leaveAndReturn(page) {
  await page.evaluate("location.hash = 'requests'")
  await page.until("!$('#key')")
  await page.tab.goBack()
  await page.until("$('.found [aria-busy=false]')")
}

async function assertOnlyOverwrites(page, key) {
  const before = [...key.sent]
  assert.match(await page.tab.innerText('.merge'), /value has changed/)
  await page.tab.fill('#draft', 'eve again')
  await page.lookUp(await page.tab.inputValue('#key'))
  assert.equal(await page.tab.isDisabled('.merge .primary'), true)
  assert.match(await page.write('Overwrite'), /^Saved/)
  assert.deepEqual(key.sent, [...before, 'eve again'])
  assert.equal(await page.tab.isVisible('.merge .problem'), false)
}

test('a draft replaces a later value only with Overwrite', async context => {
  for (const [name, texts] of Object.entries({ '=k': ['ann'], k: ['ann', 'amy'] })) {
    const { page, key } = await open(context, name, texts)
    await page.tab.fill('#draft', 'eve')
    await leaveAndReturn(page)
    assert.equal(await page.tab.isEnabled('.merge .primary'), true, 'nothing has changed yet')
    key.set('bob', ...texts.slice(1))
    await leaveAndReturn(page)
    assert.equal(await page.tab.inputValue('#draft'), 'eve')
    await assertOnlyOverwrites(page, key)
  }
})

test('a rejected save cannot be repeated, and an unedited box follows the key', async context => {
  const { page, key } = await open(context, '=k', ['ann'])
  key.set('bob')
  assert.match(await page.write('Save'), /has changed/)
  assert.equal(await page.tab.inputValue('#draft'), 'bob')
  await page.tab.fill('#draft', 'eve')
  key.set('cat')
  assert.match(await page.write('Save'), /has changed/)
  await assertOnlyOverwrites(page, key)
})

test('an empty box does not replace siblings of which only the latest is empty', async context => {
  const { page, key } = await open(context, 'k', ['', 'data'])
  assert.match(await page.write('Replace all'), /nothing was written/)
  assert.deepEqual(key.sent, [])
})

test('keeping a sibling and changing the token both drop a draft', async context => {
  const { page, key } = await open(context, 'k', ['ann', 'bob'])
  await page.tab.fill('#draft', 'eve')
  assert.match(await page.write('Keep this', '.values tr', 'bob'), /^Saved/)
  assert.equal(await page.tab.isVisible('#draft'), false)

  key.set('cat', 'dan')
  await page.lookUp('k')
  await page.tab.fill('#draft', 'eve')
  await page.click('Token')
  await page.submit('.token form', { token: 'second' })
  await page.until("!$('dialog') && $('.found [aria-busy=false]')")
  assert.equal(await page.tab.inputValue('#draft'), 'cat')
})

test('a value that is too large to edit says so', async context => {
  const { page, key } = await open(context, '=k', ['x'.repeat(2 ** 20 + 1)])
  assert.match(await page.tab.innerText('.found'), /over 1 MiB cannot be edited/)
  assert.equal(await page.tab.isVisible('#draft'), false)
  key.set('small')
  await page.lookUp('=k')
  assert.doesNotMatch(await page.tab.innerText('.found'), /cannot be edited/)
})

test('copies of a version that differ are shown on their own replicas', async context => {
  const { page } = await open(context, 'k', ['hello'])
  const copies = await (await fetch(`${url}/admin/copies/`)).json()
  const variants = [{ ...copies.versions[0], valueBase64: btoa('other'), on: ['n2'] }]
  await page.tab.route(/admin\/copies/, route => route.fulfill({ json: { ...copies, variants } }))
  await page.lookUp('k')
  const rows = await page.tab.locator('.copies tbody tr').allTextContents()
  assert.match(rows.join('\n'), /^hello.*presentmissingpresent\nother.*missingpresentmissing$/)
})

test('a large value is put into the box only on request', async context => {
  const value = '\xff\n'.repeat(2 ** 14) + '!'
  const { page, key } = await open(context, '=k', [value])
  assert.equal(await page.tab.isVisible('#draft'), false)
  await page.click('Edit this value')
  assert.match(await page.write('Save'), /^Saved/)
  assert.deepEqual(key.sent, [value])
})

test('a value that appears between press and release is not replaced', async context => {
  const { page, key } = await open(context, 'k', ['ann', 'amy'])
  await page.button('Replace all').hover()
  await page.tab.mouse.down()
  key.set('ann', 'bob')
  await page.submit('.lookup', {})
  await page.until("/bob/.test($('.values').textContent)")
  await page.tab.mouse.up()
  assert.deepEqual(await page.evaluate("[writes, $('#dropped').hidden]"), [0, false])
  assert.match(await page.write('Replace all'), /^Saved/)
  assert.equal(await page.tab.isVisible('#dropped'), false)
})

test('a repeated press is dropped, even if the browser does not count it as a double click', async context => {
  const { page, key } = await open(context, '=k', ['ann'])
  const session = await page.tab.context().newCDPSession(page.tab)
  /** Each presses Save. The events carry their own times, so that the speed of the machine does not matter. */
  async function enter(timestamp, autoRepeat) {
    await page.button('Save').focus()
    const event = { type: 'keyDown', key: 'Enter', text: '\r', windowsVirtualKeyCode: 13, timestamp, autoRepeat }
    await session.send('Input.dispatchKeyEvent', event)
  }
  async function tap(timestamp) {
    const { x, y } = await page.button('Save').boundingBox()
    const event = { x: x + 9, y: y + 9, button: 'left', clickCount: 1, timestamp }
    await session.send('Input.dispatchMouseEvent', { type: 'mousePressed', ...event })
    await session.send('Input.dispatchMouseEvent', { type: 'mouseReleased', ...event })
  }
  // The message about a write moves the button, so it is there from the start.
  await page.write('Save')
  await page.button('Save').scrollIntoViewIfNeeded()
  const start = Date.now() / 1000
  for (const [press, seconds, isHeld, acts] of [
    [enter, 1, false, true],
    [enter, 1.3, false, false],
    [enter, 1.6, false, false],
    [enter, 3, true, false],
    [enter, 4, false, true],
    [tap, 5, false, true],
    [tap, 5.3, false, false],
    [tap, 6, false, true],
  ]) {
    const before = key.sent.length
    await press(start + seconds, isHeld)
    await page.until("$('.found fieldset:enabled')")
    assert.equal(key.sent.length - before, +acts, `at ${seconds} s`)
  }
})
