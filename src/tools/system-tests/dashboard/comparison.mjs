// Asserts that a page shows what the CLI prints.

import assert from 'node:assert/strict'
import { isDeepStrictEqual } from 'node:util'

import { redis, sloop, succeed } from './six_nodes.mjs'

const hex = bytes => Buffer.from(bytes).toString('hex')
const fromBase64 = text => hex(Buffer.from(text, 'base64'))
const inOrder = rows => rows.map(row => JSON.stringify(row)).sort()

/** Returns what to type for a key, which is text or bytes. */
const typed = key => hex(key).replace(/../g, '\\x$&')

/** Reads text as a user would who follows the page's note about escapes. */
function shownBytes(text, isEscaped) {
  assert.doesNotMatch(text, /(?![\n\t])\p{C}/u, 'an invisible character is shown as it is')
  const parts = isEscaped ? text.split(/(\\\\|\\x..)/) : [text]
  return parts.map((part, i) => (i % 2 && part !== '\\\\' ? part.slice(2) : hex(i % 2 ? '\\' : part))).join('')
}

/** Returns the rows of the values and fields on the page as [name, value, whether it expires], in hexadecimal. */
async function shownRows(page) {
  const rows = await page.evaluate(`
    for (const button of document.querySelectorAll('.result td div button')) button.click();
    [...document.querySelectorAll('.result tbody tr')].map(row => {
      const [value, name] = [...row.querySelectorAll('pre')].reverse()
      const isEscaped = /xNN/.test(value.nextSibling?.textContent)
      return [name?.textContent, value.textContent, isEscaped, /expires/.test(row.innerText)]
    })`)
  return rows.map(([name, value, isEscaped, expires]) => [
    name == null ? null : shownBytes(name, true),
    shownBytes(value, isEscaped),
    expires,
  ])
}

/** Returns the same rows from `sloop get`, or from Redis for the types that only it decodes. */
async function storedRows(key, { siblings }) {
  const [, name] = `${key}`.match(/^=db0\/((?:hash|zset).*)/) ?? []
  if (!name) {
    return siblings.map(({ field, counter, valueBase64, expiresAtMillis }) => [
      (field ?? counter) ? hex(field ?? counter) : null,
      fromBase64(valueBase64),
      expiresAtMillis !== null,
    ])
  }
  const items = await (name.startsWith('hash') ? redis('hgetall', name) : redis('zrange', name, 0, -1, 'withscores'))
  return items.flatMap((item, i) => (i % 2 ? [] : [[hex(item), hex(items[i + 1]), false]]))
}

/** Looks up a key on the page, and compares it with `sloop get`. Returns the title that the page shows. */
export async function compareKey(page, key) {
  const [get] = await Promise.all([
    sloop('get', '--json', '--hex', hex(key), '--deadline', '2s'),
    page.lookUp(typed(key)),
  ])
  const stored = get.stdout.includes('"found"') ? JSON.parse(get.stdout) : null
  const expected = stored ? await storedRows(key, stored) : []
  const values = expected.filter(([name]) => name === null)
  const title = await page.tab.textContent('.answer h2')
  const rows = await shownRows(page)
  assert.deepEqual(inOrder(rows), inOrder(expected), `${key}`)
  assert.equal(title === 'Cannot be read', !stored, `${key}: ${title}, ${get.stderr}`)
  assert.equal(title === 'Not found', stored?.found === false, `${key}: ${title}`)
  assert.equal(title.includes('siblings'), values.length > 1, `${key}: ${title}`)
  if (values.length) assert.equal(rows[0][1], fromBase64(stored.valueBase64), 'the latest value comes first')
  if (stored?.revision) assert.equal(title, `Revision ${get.stdout.match(/"revision":(\d+)/)[1]}`)
  assert.equal(await page.tab.locator('.found :is(img, script, iframe)').count(), 0)
  return title
}

/** Runs in the page. Returns the plan in the form of `printedPlan`. */
const SHOWN_PLAN = `
  const texts = selector => [...document.querySelectorAll(selector)].map(element => element.textContent);
  ({
    layouts: $('.now > p').textContent.match(/ayout (\\d+)(?: to (\\d+))?/).slice(1).filter(Boolean),
    changes: texts('.now .staged li'),
    sentences: texts('.now :is(.departures li, .review li[data-level], .review .problem)')
      .map(text => text.replace(/[“”]/g, '\`').replace(/\\.$/, '')),
    rows: [...document.querySelectorAll('.plan tbody tr')]
      .map(({ cells }) => [...cells].slice(0, 7).map(cell => cell.firstChild.data)),
    cost: $('.now .cost')?.textContent.replace(/^About /, '') ?? '',
    isInProgress: $('.now h2').textContent === 'Layout change in progress',
    canCommit: $('.now .primary').matches(':not([hidden], :disabled)'),
  })`

const QUEUED = 'This follows the change in progress by itself.'

function printedPlan(text) {
  const lines = text.trimEnd().split('\n')
  const row = /^n\d +\S+ +\d+ +\d+ /
  const other = /^( {2}|~|NODE|staged changes|No changes|Start the change|A change from|This follows)/
  const cost = lines.find(line => line.startsWith('~'))?.replaceAll('~', '') ?? ''
  const cells = line => line.split(/ {2,}/).map(cell => (cell === '-' ? '–' : cell.replace(/^~/, '')))
  return {
    layouts: text.match(/layout (\d+)(?: to (\d+))?/)?.slice(1).filter(Boolean),
    changes: lines.filter(line => line.startsWith('  ')).map(line => line.trim()),
    sentences: lines
      .filter(line => !row.test(line) && !other.test(line))
      .map(line => line.replace(/^Warning: |\.$/g, '')),
    rows: lines.filter(line => row.test(line)).map(cells),
    cost: text.includes(QUEUED) ? `${cost} ${QUEUED}` : cost,
    isInProgress: text.startsWith('A change from'),
    canCommit: text.includes('Start the change'),
  }
}

const UNITS = { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, s: 1, min: 60 }
const QUANTITY = /([\d.]+) (B|KiB|MiB|s|min)\b/g

/** Returns `shown` with the sizes and times of `printed`, where they differ only in how they are rounded. */
function withRoundingOf(shown, printed) {
  const others = JSON.stringify(printed).matchAll(QUANTITY)
  const text = JSON.stringify(shown).replace(QUANTITY, (own, number, unit) => {
    const [other, otherNumber, otherUnit] = others.next().value ?? []
    const step = (number, unit) => UNITS[unit] * (number.includes('.') ? 0.1 : 1)
    const difference = Math.abs(number * UNITS[unit] - otherNumber * UNITS[otherUnit])
    return other && difference <= Math.max(step(number, unit), step(otherNumber, otherUnit)) ? other : own
  })
  return JSON.parse(text)
}

/** Waits until the page shows every field that `sloop cluster plan` prints, and returns that text. */
export async function comparePlan(page) {
  await page.until("$('.plan tbody tr')")
  // The page lags by a poll, and the estimates follow the size of the data.
  for (const deadline = Date.now() + 20000; ; ) {
    const text = await succeed('cluster', 'plan')
    const printed = printedPlan(text)
    const shown = await page.evaluate(SHOWN_PLAN)
    // Without a change, the CLI prints less than the page shows.
    printed.layouts ??= shown.layouts
    if (!printed.changes.length) shown.rows = []
    const rounded = withRoundingOf(shown, printed)
    if (isDeepStrictEqual(rounded, printed)) return text
    if (Date.now() > deadline) assert.deepEqual(rounded, printed)
  }
}
