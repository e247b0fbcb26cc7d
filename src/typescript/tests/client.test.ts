/** Tests against the nodes that src/tools/system-tests/clients/run.py starts. */

import assert from 'node:assert/strict'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

import { AbortError, Client, LockLostError, PreconditionFailedError, UnavailableError } from '../src/index.ts'
import type { FieldTests, ListOptions, Patch } from '../src/index.ts'

function setting(name: string): string {
  return process.env[name] ?? assert.fail(`${name} is not set: run src/tools/system-tests/clients/run.py`)
}

const nodes = setting('SLOOP_TEST_NODES')
// The timeout only matters if a test fails.
const client = new Client(nodes, { timeout: 60_000 })
const newKey = (kind = '') => `${kind}{${randomUUID()}}`
const INT64_MAX = 2n ** 63n - 1n

test('keys and values can be any bytes', async () => {
  const prefix = newKey()
  const keys = ['/../a b+c?d#e%20', 'é😀', '\udcff\udc80'].map(suffix => prefix + suffix)
  const values = [Buffer.from('{"valueBase64": ""}'), Buffer.alloc(0), Buffer.of(0, 255)]
  await Promise.all(keys.map((key, i) => client.put(key, values[i])))
  assert.deepEqual(await Array.fromAsync(client.list(prefix)), keys)
  assert.deepEqual(await Array.fromAsync(client.list(`${prefix}/../a b+`)), [keys[0]])
  assert.deepEqual((await client.getMany(keys)).map(entry => entry.value), values)
  assert.equal((await client.get(keys[1])).text, '')
  await client.delete(keys[2])
  const { found, value } = await client.get(keys[2])
  assert.deepEqual([found, value], [false, undefined])
})

test('a write with a context merges siblings', async () => {
  const key = newKey()
  const { context } = await client.get(key)
  await client.put(key, 'a', { context })
  const written = await client.put(key, 'b', { context })
  const entry = await client.get(key, { after: written.context })
  assert.deepEqual(entry.siblings.map(sibling => String(sibling.value)).sort(), ['a', 'b'])
  const expiresAt = new Date(Date.now() + 3_600_000)
  await client.put(key, 'ab', { context: entry.context, expiresAt, quorum: 3 })
  const merged = await client.get(key, { quorum: 1, staleness: 'any' })
  assert.deepEqual([merged.text, merged.siblings.length, merged.expiresAt], ['ab', 1, expiresAt])
})

test('fields keep their names, their bytes and all 64 bits', async () => {
  const key = newKey()
  const set = { ['__proto__']: 'a', bytes: Buffer.of(255), gone: 'b' }
  await client.patch(key, { set, add: { big: INT64_MAX } }, { ttl: 3_600_000 })
  assert.ok((await client.get(key)).expiresAt)
  await client.patch(key, { remove: ['gone'], add: { big: -1 } }, { ttl: 'never' })
  const entry = await client.get(key)
  assert.deepEqual({ ...entry.rawFields }, { ['__proto__']: Buffer.from('a'), bytes: Buffer.of(255) })
  assert.deepEqual({ ...entry.counters }, { big: INT64_MAX - 1n })
  assert.deepEqual([entry.value, entry.expiresAt, entry.fields.constructor], [undefined, undefined, undefined])

  await client.patch(`=${key}`, { set: { '\udcff': 'a' }, add: { n: 2 } }, { ifAbsent: true })
  const hash = await client.get(`=${key}`)
  assert.deepEqual([{ ...hash.fields }, hash.value], [{ '\udcff': 'a', n: '2' }, undefined])
})

test('an add with one ID counts once', async () => {
  const key = newKey()
  await Promise.all([1, 2, 3].map(() => client.patch(key, { add: { n: 1 } }, { operationId: 'event 1' })))
  assert.ok((await client.patch(key, { add: { n: 1 } }, { operationId: 'event 1', retry: true })).deduplicated)
  assert.equal((await client.get(key)).counters.n, 1n)
})

test('linearizable keys have conditions and edits', async () => {
  const key = newKey('=')
  assert.equal(await client.touch(key, 60_000), false)
  await assert.rejects(client.put(key, '0', { ifPresent: true }), PreconditionFailedError)
  const { revision } = await client.put(key, '-1', { ifAbsent: true })
  await assert.rejects(client.delete(key, { ifRevision: revision + 1n }), { revision, mayHaveWritten: false })
  assert.equal(await client.add(key, INT64_MAX), INT64_MAX - 1n)
  await assert.rejects(client.add(key, 2), { status: 409, mayHaveWritten: false })
  assert.equal(await client.touch(key, 60_000), true)
  const entry = await client.get(key)
  assert.ok(entry.expiresAt)
  await client.delete(key, { ifRevision: entry.revision })
})

test('ranges have bounds, a direction, a limit and values', async () => {
  for (const prefix of [newKey(), newKey('=')]) {
    const keys = ['a +&', 'b', 'c', '\udcff'].map(suffix => prefix + suffix)
    await Promise.all(keys.map(key => client.patch(key, { set: { key } })))
    const cases: [ListOptions, number[]][] = [
      [{ start: keys[0], end: keys[2] }, [0, 1]],
      [{ start: keys[1], end: keys[3], reverse: true }, [2, 1]],
      [{ reverse: true, limit: 3 }, [3, 2, 1]],
      [{ start: keys[2], end: keys[1] }, []],
      [{ limit: 0 }, []],
    ]
    for (const [options, indexes] of cases) {
      const expected = indexes.map(i => keys[i])
      assert.deepEqual(await Array.fromAsync(client.list(prefix, options)), expected)
      assert.deepEqual(await Array.fromAsync(client.entries(prefix, options)), await client.getMany(expected))
    }
  }
  await assert.rejects(client.list('order:', { reverse: true }).next(), { status: 400, message: /tag/ })
})

test('each operator compares numbers and bytes', async () => {
  const key = newKey('=')
  await client.patch(key, { set: { n: '10', max: String(INT64_MAX), '\udcff': Buffer.of(255) } })
  const cases: [string, FieldTests, FieldTests][] = [
    ['n', { '=': 10 }, { '=': '010' }],
    ['n', { '>': 9, '<=': 10 }, { '>': 9, '<': 10 }],
    ['n', { '<': '9' }, { '>=': '9' }],
    ['max', { '>=': INT64_MAX }, { '=': INT64_MAX - 1n }],
    ['\udcff', { '=': Buffer.of(255), exists: true }, { '!=': '\udcff' }],
    ['missing', { '!=': 0, exists: false }, { '<=': 0 }],
  ]
  const { fields } = await client.get(key)
  for (const [i, [name, holds, fails]] of cases.entries()) {
    await assert.rejects(client.patch(key, { if: { [name]: fails }, add: { applied: 1 } }), error => {
      assert.ok(error instanceof PreconditionFailedError && !error.mayHaveWritten)
      assert.deepEqual(Object.entries(error.fields!), name in fields ? [[name, fields[name]]] : [])
      return true
    })
    const { counts } = await client.patch(key, { if: [{ [name]: fails }, { [name]: holds }], add: { applied: 1 } })
    assert.deepEqual({ ...counts }, { applied: BigInt(i + 1) })
  }
  await assert.rejects(client.patch(key, { set: { a: '' } }, { ifAbsent: true }), { status: 412, fields: undefined })
})

test('a patch replaces all fields, and its repeat gets the same counts', async () => {
  const key = newKey('=')
  await client.patch(key, { set: { old: '' } })
  const patch: Patch = { if: { old: { exists: true } }, add: { '\udcff': INT64_MAX }, replace: true }
  for (const retry of [false, true]) {
    const { counts, deduplicated } = await client.patch(key, patch, { operationId: 'sale 1', retry })
    assert.deepEqual([{ ...counts }, deduplicated], [patch.add, retry])
  }
  assert.deepEqual(Object.keys((await client.get(key)).fields), ['\udcff'])
  assert.equal((await client.patch(key, { replace: true })).revision, 0n)
})

test('an invalid condition writes nothing', async () => {
  const key = newKey('=')
  const patch = (condition: unknown) => client.patch(key, { if: condition as never, set: { a: '1' } })
  await assert.rejects(patch({ a: { exists: false, '<': undefined } }), /an integer, a string or bytes, not undefined/)
  await assert.rejects(patch({ a: { '==': 1 } }), /unknown operator "=="/)
  await assert.rejects(patch({ a: { '<': 0.5 } }), /safe integer/)
  await assert.rejects(patch({ a: { exists: 0 } }), /true or false/)
  for (const condition of [null, 'a < 1', { a: 1 }]) await assert.rejects(patch(condition), /plain object/)
  for (const condition of [{}, [], { a: {} }, { a: { '!=': INT64_MAX + 1n } }]) {
    await assert.rejects(patch(condition), { status: 400, mayHaveWritten: false })
  }
  await assert.rejects(client.patch(newKey(), { set: { a: '1' }, replace: true }), { status: 400 })
  assert.ok(!(await client.get(key)).found)
})

test('more calls than connections each count once', async () => {
  const key = newKey('=')
  const sums = await Promise.all(Array.from({ length: 200 }, () => client.add(key)))
  assert.equal(new Set(sums).size, 200)
  assert.equal((await client.get(key)).text, '200')
})

test('a wrong clock does not fail a write', async t => {
  t.mock.timers.enable({ apis: ['Date'], now: Date.now() + 3_600_000 })
  using ahead = new Client(nodes, { timeout: 60_000 })
  await ahead.get('greeting')
  assert.equal(await ahead.add(newKey('=')), 1n)
})

test('listings and the feed have several pages', async () => {
  const prefix = newKey()
  const keys = Array.from({ length: 1010 }, (_, i) => `${prefix}${1000 + i}`)
  await Promise.all(keys.map(key => client.put(key, key)))
  assert.deepEqual(await Array.fromAsync(client.list(prefix)), keys)
  const newest = await Array.fromAsync(client.entries(prefix, { reverse: true, limit: 1005 }), entry => entry.text)
  assert.deepEqual(newest, keys.slice(5).reverse())

  const pages = await Array.fromAsync(client.changes(prefix, { follow: false }))
  assert.deepEqual(new Set(pages.flatMap(page => page.entries).map(entry => entry.text)), new Set(keys))
  await client.delete(keys[0])
  for await (const page of client.changes(prefix, { cursor: pages.at(-1)?.cursor })) {
    if (page.entries.some(entry => entry.key === keys[0] && !entry.found)) break
  }
})

test('a lock is renewed, and passes to a waiter that has not given up', async () => {
  const key = newKey('=')
  const first = await client.lock(key, { ttl: 10_000 })
  assert.equal(await client.tryLock(key), undefined)
  await assert.rejects(client.lock(key, { signal: AbortSignal.timeout(100) }), AbortError)
  const waiter = client.lock(key)
  while ((await client.get(key)).revision === first.token) await sleep(50)
  assert.ok(first.held)
  await first.release()
  assert.ok(!first.held && first.signal.aborted)
  {
    await using second = await waiter
    assert.ok(second.token > first.token)
  }
  assert.ok(!(await client.get(key)).found)
})

test('a holder learns of a loss, and leaves the key alone', async () => {
  const key = newKey('=')
  const lock = await client.lock(key, { ttl: 4000 })
  const lost = once(lock.signal, 'abort')
  await client.put(key, 'another holder')
  await lost
  await assert.rejects(lock.release(), LockLostError)
  assert.equal((await client.get(key)).text, 'another holder')
})

test('an aborted call and a closed client write nothing', async () => {
  const key = newKey()
  const expected = { name: 'AbortError', mayHaveWritten: false }
  await assert.rejects(client.put(key, 'a', { signal: AbortSignal.abort() }), expected)
  const closed = new Client(nodes)
  closed.close()
  await assert.rejects(closed.put(key, 'a'), expected)
  assert.ok(!(await client.get(key)).found)
})

test('tokens and certificates are checked', async () => {
  const address = setting('SLOOP_TEST_SECURE_NODE')
  const directory = setting('SLOOP_TEST_SECRETS')
  const tls = { ca: readFileSync(`${directory}/tls/ca.pem`) }
  const token = readFileSync(`${directory}/shop.token`, 'utf8')
  await assert.rejects(new Client(address, { tls }).get('cart:1'), { status: 401 })
  await assert.rejects(new Client(address, { tls, token }).put('other', ''), { status: 403, mayHaveWritten: false })
  await assert.rejects(new Client(`https://${address}`, { token, timeout: 300 }).put('cart:1', ''), error =>
    error instanceof UnavailableError && !error.mayHaveWritten)
})

test('the address of another server is named', async () => {
  await using server = createServer((_, response) => response.writeHead(404).end()).listen(0, '127.0.0.1')
  await once(server, 'listening')
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`
  using mistaken = new Client(address, { timeout: 60_000 })
  await assert.rejects(mistaken.get('k'), { message: `${address}: unexpected response with status 404` })
})

test('invalid arguments are rejected', async () => {
  for (const address of ['', 'host:port', 'ftp://host', 'host/path', 'user@host']) {
    assert.throws(() => new Client(address), TypeError)
  }
  assert.throws(() => new Client('http://host', { tls: {} }), /not encrypted/)
  assert.throws(() => new Client('host', { tls: { ca: 'ca.pem' } }), /not its path/)
  await assert.rejects(client.get(''), /cannot be empty/)
  await assert.rejects(client.put('é'.repeat(521), ''), /up to 1040 bytes, not 1042/)
  await assert.rejects(client.put('k', 17 as never), /must be a string or bytes/)
  await assert.rejects(client.put('k', '😀'.slice(0, 1)), /surrogate/)
  await assert.rejects(client.put('k', '', { ttl: NaN }), /ttl must be/)
  await assert.rejects(client.put('k', '', { retry: true }), /needs the operationId/)
  await assert.rejects(client.patch('k', { apples: '2' } as never), /no "apples"/)
  await assert.rejects(client.patch('k', { set: new Map() as never }), /plain object/)
  await assert.rejects(client.add('=k', 2 ** 53), /safe integer/)
  await assert.rejects(client.list('{a}', { limit: -1 }).next(), /limit must be/)
  await assert.rejects(client.entries('{a}', { end: null as never }).next(), /end must be a string/)
  await assert.rejects(client.lock('k'), /must start with "="/)
})
