/** Makes the calls that interfaces.py asks for with the TypeScript client, and reports their results and CPU time. */

import { createInterface } from 'node:readline'

import { Client, type Entry } from '../../../../src/typescript/src/index.ts'

using client = new Client(process.argv.slice(2))

function values(entries: Entry[]): Record<string, string | undefined> {
  return Object.fromEntries(entries.map(entry => [entry.key, entry.text]))
}

const METHODS: Record<string, (...args: string[]) => Promise<unknown>> = {
  put: async (key, value) => void (await client.put(key, value)),
  get: async key => (await client.get(key)).text,
  delete: async key => void (await client.delete(key)),
  patch: async (key, name, value) => void (await client.patch(key, { set: { [name]: value } })),
  count: async (key, name) => void (await client.patch(key, { add: { [name]: 1 } })),
  take: async (key, name) => void (await client.patch(key, { if: { [name]: { '>=': 1 } }, add: { [name]: -1 } })),
  get_fields: async key => (await client.get(key)).fields,
  add: async key => void (await client.add(key)),
  swap: async (key, value) => void (await client.put(key, value, { ifRevision: (await client.get(key)).revision })),
  get_many: async (...keys) => values(await client.getMany(keys)),
  list_keys: prefix => Array.fromAsync(client.list(prefix)),
  last: (prefix, limit) => Array.fromAsync(client.entries(prefix, { reverse: true, limit: +limit }), it => it.text),
  async changes(prefix, cursor) {
    const pages = await Array.fromAsync(client.changes(prefix, { cursor, follow: false }))
    return values(pages.flatMap(page => page.entries))
  },
}

for await (const line of createInterface({ input: process.stdin })) {
  const { method, calls }: { method: string; calls: string[][] } = JSON.parse(line)
  const results = []
  const before = process.cpuUsage()
  for (const args of calls) results.push(await METHODS[method](...args))
  const { user, system } = process.cpuUsage(before)
  console.log(JSON.stringify({ results, microseconds: user + system }))
}
