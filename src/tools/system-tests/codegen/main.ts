// Uses the generated TypeScript client. The arguments are a node's URL and a key prefix.

import assert from 'node:assert/strict'
import { ClusterApi, Configuration, KeysApi, ModelErrorFromJSON, NodeApi, ResponseError } from './sloop'
import type { ChangesCatchUpEnum, ModelError } from './sloop'

const [basePath, prefix] = process.argv.slice(2)
const config = new Configuration({ basePath, accessToken: process.env.SLOOP_TOKEN })
const keys = new KeysApi(config)
const writeRequest = { valueBase64: 'aGk=' }

/** Returns the body of an error response. */
async function failure(status: number, request: Promise<unknown>): Promise<ModelError> {
  const error: unknown = await request.catch((error: unknown) => error)
  assert(error instanceof ResponseError)
  assert.equal(error.response.status, status)
  return ModelErrorFromJSON(await error.response.json())
}

async function values(): Promise<void> {
  const key = prefix + 'value'
  const written = await keys.put({ key, writeRequest, w: '3', xSloopTtl: '1h' })
  const read = await keys.get({ key, quorum: '3' })
  assert.equal(read.valueBase64, 'aGk=')
  assert.equal(read.level.quorum, 3)
  assert.equal(read.siblings[0].expiresAtMillis, written.lwwMillis + 3_600_000)
  assert((await keys.get({ key, staleMs: 'any' })).found)

  await keys.put({ key, writeRequest: { valueBase64: 'AP8=', context: 'none' } })
  assert.equal((await keys.get({ key })).siblings.length, 2)
  await keys._delete({ key, deleteRequest: { context: read.context } })
  assert.equal((await keys.get({ key })).valueBase64, 'AP8=')
  await keys._delete({ key })
  await failure(404, keys.get({ key }))
  assert.equal((await failure(400, keys.get({ key, quorum: '9' }))).asked, 9)
}

async function fields(): Promise<void> {
  const key = prefix + 'cart'
  const patchRequest = { set: { apples: '2' }, add: { n: 2 ** 40 } }
  await keys.patch({ key, patchRequest })
  const renewed = await keys.patch({ key, xSloopTtl: '1h' })
  const cart = await keys.get({ key })
  assert.deepEqual({ set: cart.fields, add: cart.counters }, patchRequest)
  assert.equal(cart.fieldsExpireAtMillis, renewed.expiresAtMillis)
}

async function conditions(): Promise<void> {
  const key = `=${prefix}lock`
  const acquire = { key, writeRequest, ifNoneMatch: '*' }
  const { revision } = await keys.put(acquire)
  assert.equal((await failure(412, keys.put(acquire))).revision, revision)
  assert.equal((await failure(412, keys._delete({ key, ifMatch: '"1"' }))).revision, revision)
  await keys._delete({ key, ifMatch: `"${revision}"` })
  const add = { key, add: -(2 ** 40), idempotencyKey: 'once' }
  await keys.edit(add)
  assert.equal((await keys.edit(add)).sum, -(2 ** 40))
}

async function manyKeys(): Promise<void> {
  const under = prefix + 'many/'
  let { cursor } = await keys.changes({ prefix: under, cursor: 'now' })
  const names = [under + 'a', under + 'b']
  for (const key of names) await keys.put({ key, writeRequest })

  const listed: string[] = []
  let next: string | undefined
  do {
    const page = await keys.list({ prefix: under, limit: 1, cursor: next, quorum: '2' })
    listed.push(...page.keys.map(({ key }) => key))
    next = page.next ?? undefined
  } while (next)
  assert.deepEqual(listed.sort(), names)
  const changed = new Set<string>()
  for (let catchUp: ChangesCatchUpEnum = 'start'; ; catchUp = 'continue') {
    const page = await keys.changes({ prefix: under, cursor, catchUp })
    const { results } = await keys.batchGet({ batchGetRequest: page })
    for (const [i, { key }] of page.keys.entries()) if (results[i].found) changed.add(key)
    cursor = page.cursor
    if (page.caughtUp) break
  }
  assert.deepEqual(changed, new Set(names))

  const batchGetRequest = { keys: [names[0], { keyBase64: '/w==' }] }
  const { results } = await keys.batchGet({ batchGetRequest })
  assert.equal(results[0].valueBase64, 'aGk=')
  assert.equal(results[1].found, false)
  assert.equal((await keys.batchGet({ batchGetRequest, quorum: '9' })).results[0].status, 400)
}

/** Checks that the responses can be decoded. */
async function administration(): Promise<void> {
  const cluster = new ClusterApi(config)
  const node = new NodeApi(config)
  const key = prefix + 'cart'
  assert.equal((await cluster.cluster()).layout.r, 2)
  assert.equal((await cluster.replicas({ replicasRequest: { replicas: 3, readQuorum: 'local' } })).readQuorum, 'local')
  await cluster.weight({ weightRequest: { node: 'n1', weight: 2 } })
  await cluster.clear()
  await cluster.scrub()
  await cluster.overview()
  await cluster.nodeStats({ since: 0 })
  await cluster.layout()
  await cluster.transfers()
  await cluster.repairs()
  await cluster.hotspots()
  await cluster.nodeConnections()
  await cluster.ring({ key })
  await cluster.copies({ key })
  await keys.siblings({ key })
  await node.info()
  await node.live()
  await node.metrics()
  await node.merkleSnapshot({ startToken: 0, endToken: 2 ** 40 })
}

async function main(): Promise<void> {
  for (const check of [values, fields, conditions, manyKeys, administration]) await check()
}

void main()
