// Compares the dashboard of six real nodes with the CLI, also while nodes fail. SLOOP_TEST_ROUTE says how the browser
// reaches them: `plaintext`, `TLS`, or by default `nginx`, with TLS on both sides of it.

import assert from 'node:assert/strict'
import { randomBytes } from 'node:crypto'
import { after, before, test } from 'node:test'

import { launchBrowser, openPage } from './browser.mjs'
import { compareKey, comparePlan } from './comparison.mjs'
import { NAMES, TOKEN, kv, redis, startCluster, stopCluster, stopNodes, succeed } from './six_nodes.mjs'

const SLOW = { timeout: 180000 }
const HTML = '<img src=x onerror=alert(1)></pre></textarea><script>alert(2)</script>&amp;'
const ALL_BYTES = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte))
const AWKWARD_VALUES = ['a\r\nb\r\n', '\ufeffbom\r', '\nC:\\new\\\\x41\t', '\u202e\x1b[2J\0\\', HTML, ALL_BYTES, '']

const browser = await launchBrowser()
let cluster
let page

before(async () => {
  cluster = await startCluster()
  page = await open(process.env.SLOOP_TEST_ROUTE ?? 'nginx')
}, SLOW)

after(async () => {
  await browser.close()
  await stopCluster()
}, SLOW)

async function open(route) {
  const opened = await openPage(browser, `${cluster.urls[route]}#keys`, { size: [1100, 700] })
  await signIn(opened, ` ${TOKEN}\u00a0`)
  return opened
}

async function signIn(page, token) {
  await page.tab.fill('#token', token)
  await page.click('Sign in')
  await page.until("!$('dialog')")
}

const show = view => page.evaluate(`location.hash = '${view}'`)
const put = (key, body, headers) => kv('PUT', key, { body, headers })
const addSibling = (key, body) => put(key, body, { 'X-Sloop-Context': 'none' })
const patch = (key, changes, options) => kv('PATCH', key, { body: JSON.stringify(changes), ...options })
const stored = async key => (await kv('GET', key)).siblings.map(({ valueBase64 }) => Buffer.from(valueBase64, 'base64'))

const write = (...button) => page.write(...button)

/** Each kind of key: its name, the title that it must get, and how to create it. */
const KINDS = [
  ['absent', /^Not found$/, () => {}],
  ['=absent', /^Not found$/, () => {}],
  ['empty', /^One value$/, key => put(key, '')],
  ['large', /^One value$/, key => put(key, '€'.repeat(3000))],
  ['expiring', /^One value$/, key => put(key, 'ann', { 'X-Sloop-Ttl': '1h' })],
  ['deleted', /^Not found$/, key => put(key, 'ann').then(() => kv('DELETE', key))],
  ['siblings', /^7 siblings$/, key => Promise.all(AWKWARD_VALUES.map(value => addSibling(key, value)))],
  ['=leader', /^Revision/, key => put(key, 'ann')],
  ['=db0/string', /^Revision/, () => redis('set', 'string', HTML)],
  ['=db0/hash', /^Revision/, () => redis('hset', 'hash', HTML, 'a\r\nb', 'größe', '', '', 'no name')],
  ['=db0/zset', /^Revision/, () => redis('zadd', 'zset', 1.5, HTML, '-inf', 'first', 1e30, 'last')],
  ['profile', /^3 fields$/, key => patch(key, { set: { [HTML]: HTML }, setBase64: { 'n\n': '/wA=' }, add: { m: -1 } })],
  ['cart', /^1 field$/, key => patch(key, { set: { apples: '2' } }, { headers: { 'X-Sloop-Ttl': '1h' } })],
  ['sum', /^1 field$/, key => Promise.all(NAMES.map(node => patch(key, { add: { calls: 7 } }, { node })))],
  ['huge count', /^1 field$/, key => succeed('patch', key, '--add', 'calls=9223372036854775807')],
  ['billed', /^1 field$/, removeDuringAdd],
  ['mixed', /^2 siblings and 1 field$/, addSiblingsAndField],
  ['contended', /^1 field$/, setConcurrently],
  [HTML, /^One value$/, key => put(key, HTML)],
  [ALL_BYTES, /^One value$/, key => put(key, ALL_BYTES)],
  ['a//b/../c', /^One value$/, key => put(key, 'a proxy would normalize this path')],
  ['..', /^One value$/, key => succeed('put', key, 'a browser would normalize this path')],
]

async function removeDuringAdd(key) {
  await patch(key, { add: { calls: 9000 } })
  const { context } = await kv('GET', key)
  await patch(key, { add: { calls: 437 } })
  await kv('DELETE', key, { headers: { 'X-Sloop-Context': context } })
  assert.deepEqual((await kv('GET', key)).counters, { calls: 437 })
}

async function addSiblingsAndField(key) {
  await addSibling(key, 'apple')
  await addSibling(key, 'pear')
  await patch(key, { set: { editor: 'ann' } })
}

async function setConcurrently(key) {
  do await Promise.all(NAMES.map(node => patch(key, { set: { editor: node } }, { node })))
  while ((await stored(key)).length < 2)
}

test('Keys shows what `sloop get` returns for every kind of key', SLOW, async () => {
  for (const [key, title, create] of KINDS) {
    await create(key)
    assert.match(await compareKey(page, key), title, `${key}`)
  }
  const problems = await page.problems()
  assert.deepEqual(
    problems.filter(problem => !/status of 401|layout shifts/.test(problem)),
    [],
  )
})

test('the dashboard also works directly over TLS', SLOW, async () => {
  const direct = await open('TLS')
  assert.equal(await compareKey(direct, 'siblings'), '7 siblings')
  await direct.evaluate("location.hash = 'topology'")
  await comparePlan(direct)
  await direct.tab.close()
})

test('a Redis name leads to its key, and no write is offered that would destroy fields', SLOW, async () => {
  await page.lookUp('hash')
  await page.tab.getByRole('link', { name: '=db0/hash' }).click()
  await page.until("/Redis hash/.test($('.answer')?.innerText)")
  for (const key of ['=db0/zset', 'mixed']) {
    await page.lookUp(key)
    assert.match(await page.tab.innerText('.answer'), /Read-only here/)
    assert.equal(await page.tab.locator('.found :is(button, textarea):visible').count(), 0)
  }
})

test('writes in flight are not siblings', SLOW, async () => {
  let isDone = false
  await put('busy', 'first')
  const writer = (async () => {
    for (let i = 0; !isDone; i++) await put('busy', `${i}`)
  })()
  const titles = new Set()
  for (let i = 0; i < 10; i++) {
    await page.lookUp('busy')
    titles.add(await page.tab.textContent('.answer h2'))
  }
  isDone = true
  await writer
  assert.deepEqual([...titles], ['One value'])
})

test('a sibling that the page has not shown survives, and is shown', SLOW, async () => {
  for (const button of [['Keep this', '.values tr', 'pear'], ['Replace all']]) {
    const key = `${button[0]}//`
    await addSibling(key, 'apple')
    await addSibling(key, 'pear\r\n\xff')
    await page.lookUp(key)
    await addSibling(key, 'plum')
    assert.match(await write(...button), /^Saved/)
    assert.deepEqual((await stored(key)).map(String).sort(), ['pear\r\n\xff', 'plum'])
    assert.match(await page.tab.innerText('.result'), /2 siblings[^]*plum/)
  }
})

test('saving changes only the bytes that were edited', SLOW, async () => {
  for (const value of AWKWARD_VALUES) {
    const { expiresAtMillis } = await put('=text', value, { 'X-Sloop-Ttl': '1h' })
    await page.lookUp('=text')
    assert.match(await write('Save'), /^Saved/)
    assert.deepEqual(await stored('=text'), [Buffer.from(value)])
    await page.tab.press('#draft', 'Control+End')
    await page.tab.keyboard.insertText('é')
    assert.match(await write('Save'), /^Saved/)
    assert.deepEqual(await stored('=text'), [Buffer.concat([Buffer.from(value), Buffer.from('é')])])
    assert.equal((await kv('GET', '=text')).siblings[0].expiresAtMillis, expiresAtMillis)
  }
})

test('an empty box writes nothing, and a rejected edit stays in the box', SLOW, async () => {
  await put('=editor', 'ann')
  await page.lookUp('=editor')
  await page.tab.fill('#draft', '')
  assert.match(await write('Save'), /nothing was written/)
  await page.tab.fill('#draft', 'eve')
  await put('=editor', 'bob')
  assert.match(await write('Save'), /has changed/)
  assert.deepEqual((await stored('=editor')).map(String), ['bob'])
  assert.match(await page.tab.innerText('.values'), /bob/)
  assert.equal(await page.tab.inputValue('#draft'), 'eve')
  assert.equal(await page.tab.isDisabled('.merge .primary'), true)
  assert.match(await write('Overwrite'), /^Saved/)
  assert.deepEqual((await stored('=editor')).map(String), ['eve'])
})

test('a field that a client changes meanwhile is replaced only with Overwrite', SLOW, async () => {
  await redis('hset', 'user', 'name', 'ann', 'city', 'rome')
  await page.lookUp('=db0/user')
  assert.doesNotMatch(await page.tab.innerText('.fields'), /Written/)
  assert.match(await page.tab.innerText('.copies'), /hash of 2 fields\s+name\s+ann/)
  await page.click('Edit', '.fields tr', 'name')
  await page.tab.fill('#draft', 'eve')
  await redis('hset', 'user', 'name', 'bob')
  assert.match(await write('Set field'), /has changed/)
  await show('requests')
  await page.until("!$('#key')")
  await page.tab.goBack()
  await page.until("$('.found [aria-busy=false]')")
  assert.equal(await page.tab.inputValue('#draft'), 'eve')
  for (const label of ['Set field', 'Remove field']) assert.equal(await page.button(label).isDisabled(), true)
  await redis('hset', 'user', 'name', 'cat')
  assert.match(await write('Overwrite'), /has changed/)
  assert.equal(await redis('hget', 'user', 'name'), 'cat')
  assert.match(await write('Overwrite'), /^Saved/)

  // A change of another field is no conflict.
  await page.click('Edit', '.fields tr', 'city')
  await redis('hset', 'user', 'age', '7')
  assert.match(await write('Remove field'), /has changed/)
  assert.match(await write('Remove field'), /^Saved/)
  assert.deepEqual(await redis('hgetall', 'user'), ['name', 'eve', 'age', '7'])

  await page.click('Edit', '.fields tr', 'age')
  await redis('hset', 'user', 'age', '8')
  assert.match(await write('Remove field'), /has changed/)
  assert.match(await write('Remove anyway'), /^Saved/)
  assert.deepEqual(await redis('hgetall', 'user'), ['name', 'eve'])
})

test('the form of a hash writes what was typed, and rejects what is missing', SLOW, async () => {
  await redis('hset', 'form', 'größe\n', 'a\r', '', 'no name')
  await page.lookUp('=db0/form')
  for (const label of ['Set field', 'Remove field']) assert.match(await write(label), /has no name/)
  await page.tab.getByLabel('Field').fill('new')
  assert.match(await write('Remove field'), /no field "new"/)
  assert.match(await write('Set field'), /box is empty/)
  await page.tab.fill('#draft', 'value')
  assert.match(await write('Edit', '.fields tr', 'größe'), /unsaved edits/)
  assert.match(await write('Set field'), /^Saved/)
  for (const [text, label] of Object.entries({ größe: 'Set field', 'no name': 'Remove field' })) {
    await page.click('Edit', '.fields tr', text)
    assert.match(await write(label), /^Saved/)
  }
  assert.deepEqual(await redis('hgetall', 'form'), ['größe\n', 'a\r', 'new', 'value'])
})

test('a new token sees nothing that the old one has read', SLOW, async () => {
  await page.lookUp('=leader')
  await page.tab.fill('#draft', 'ann and bob')
  await page.click('Token')
  await signIn(page, cluster.tokens.metrics)
  await page.until("/Cannot be read[^]*permission/.test($('.answer')?.innerText)")
  assert.doesNotMatch(await page.evaluate("$('main').textContent + $('#draft').value"), /\bann\b/)
})

test('Keys needs only the read permission, and a mistyped token replaces nothing', SLOW, async () => {
  await page.click('Token')
  await signIn(page, cluster.tokens.read)
  await page.click('Token')
  await page.submit('.token form', { token: 'mistyped' })
  await page.until("/Invalid token/.test($('dialog').innerText)")
  await page.click('Cancel')
  await page.lookUp('=leader')
  assert.match(await page.tab.innerText('.found'), /^Revision[^]*Copies on each replica[^]*ann[^]*present/)
  await show('cluster')
  await page.click('Use another token', '#absent')
  await signIn(page, TOKEN)
})

/** Double-clicks a button of Topology, and its twin in the confirmation if one is expected. Returns the outcome. */
async function command(label, isConfirmed, outcome = '.now .outcome') {
  await page.evaluate(`$('${outcome}').replaceChildren()`)
  const before = await page.evaluate('writes')
  if (isConfirmed) await page.doubleClick([label], "$('dialog[open]')")
  assert.equal(await page.evaluate('writes'), before)
  await page.doubleClick([label, isConfirmed ? 'dialog' : 'main'], `/[^…]$/.test($('${outcome}').textContent)`)
  return page.tab.textContent(outcome)
}

/** Stages a change with the form, and returns the page's message about it. */
async function stage({ who, what, value }) {
  await page.tab.selectOption('#who', who)
  await page.tab.selectOption('#what', what)
  if (value != null) await page.tab.fill('#value', `${value}`)
  return command('Stage', value == null, '.stage + .outcome')
}

test('Topology shows the plan, and commits no other', SLOW, async () => {
  await show('topology')
  await comparePlan(page)
  for (const value of ['-1', '1.5', 'two', '']) {
    assert.match(await stage({ who: 'n2', what: 'weight', value }), /^The weight must be an integer from 1/)
  }
  await stage({ who: 'n2', what: 'weight', value: 2 })
  await stage({ who: 'n3', what: 'zone', value: '<b>rack</b>' })
  assert.match(await comparePlan(page), /n2 gets weight 2[^]*Warning: n1 has no zone/)

  await page.click('Commit')
  await succeed('cluster', 'replicas', '4')
  await page.doubleClick(['Commit', 'dialog'], "/plan has changed/.test($('.now .outcome').textContent)")
  assert.match(await comparePlan(page), /^staged changes[^]*factor changes from 3 to 4/)
  assert.match(await command('Discard'), /Discarded all changes/)
  assert.equal(await comparePlan(page), 'No changes are staged.\n')
})

test('a decommission says that the node must keep running, and can be cancelled', SLOW, async () => {
  await Promise.all(Array.from({ length: 16 }, (_, i) => put(`ballast:${i}`, randomBytes(512 * 1024))))
  await stage({ who: 'n6', what: 'leave' })
  assert.match(await comparePlan(page), /keep n6 running/)
  assert.match(await command('Commit', true), /Committed/)
  assert.match(await comparePlan(page), /in progress[^]*n6 is leaving.*keep it running/)
  assert.equal(await page.tab.locator('.transfers tbody tr').count(), 6)
  assert.match(await command('Cancel the change', true), /The change to layout \d+ is cancelled\.$/)
  assert.equal(await comparePlan(page), 'No changes are staged.\n')
  assert.equal(await page.tab.locator('.plan tbody tr').count(), 6)
})

/** Stops nodes, and stages their removal on the page. */
async function lose(names) {
  await stopNodes(names)
  for (const name of names) {
    await page.until(`$('#who [value=${name}]').textContent === '${name} (down)'`, 60000)
    assert.match(await stage({ who: name, what: 'remove' }), /Done/)
  }
}

/** Returns a key with a value, and a linearizable one, that have no replica on n1, and these replicas. */
async function placeKeys() {
  for (let i = 0; ; i++) {
    const keys = [`{${i}}`, `={${i}}`]
    const replicasOf = async key => JSON.parse(await succeed('cluster', 'ring', key, '--json')).replicas
    const [names, others] = await Promise.all(keys.map(async key => (await replicasOf(key)).map(node => node.name)))
    if (names.includes('n1') || names.some(name => !others.includes(name))) continue
    for (const key of keys) await put(key, 'ann')
    return { keys, names }
  }
}

test('both views match the CLI with nodes down and partitions lost', SLOW, async () => {
  const { keys, names } = await placeKeys()
  await lose(names.slice(0, 2))
  const plan = await comparePlan(page)
  assert.match(plan, /partitions lose half of their replicas[^]*Start the change/)
  await page.click('Commit')
  assert.match(await page.tab.innerText('dialog'), /partitions lose half of their replicas/)
  await page.click('Back')

  await lose(names.slice(2))
  assert.match(await comparePlan(page), /all of their keys are lost[^]*Cannot commit yet/)
  await show('cluster')
  await page.until(`$('.health h1')?.textContent.startsWith('${names.toSorted().join(', ')} are down')`)
  assert.match(await page.tab.textContent('.also summary'), /^Also: n\d is down/)
  await show('keys')
  for (const key of keys) assert.equal(await compareKey(page, key), 'Cannot be read')
  assert.match(await page.tab.innerText('.copies'), /did not respond/)
  for (const key of ['siblings', 'billed', 'mixed']) await compareKey(page, key)

  await succeed('cluster', 'commit', '--accept-data-loss', '--yes')
  await show('cluster')
  await page.until("/Last in sync\\s+–\\s+lost replicas are not restored/.test($('.vitals')?.innerText)")
  await show('topology')
  assert.match(await comparePlan(page), /in progress/)

  const blocker = NAMES.findLast(name => !names.includes(name))
  await stopNodes([blocker])
  await page.until(`$('.now > p').textContent.endsWith('It is blocked by ${blocker}.')`, 60000)
  assert.deepEqual(await page.tab.locator('.transfers td:last-child').allTextContents(), ['–', '–', '–'])
})
