/** Makes the calls that scenarios.py asks for, and prints their results. */

import { createInterface } from 'node:readline'

import { Client, SloopError } from 'sloopdb'

const KINDS: Record<string, string> = {
  SloopError: 'rejected',
  UnavailableError: 'unavailable',
  PreconditionFailedError: 'precondition',
  CursorExpiredError: 'cursor-expired',
  AbortError: 'aborted',
}

async function call(client: Client, [method, key, option]: string[]): Promise<string> {
  const options = {
    strict: option === 'strict',
    ...(option === 'quorum' && { quorum: 2 }),
    ...(option === 'retry' && { operationId: 'earlier', retry: true }),
    ...(option === 'abort' && { signal: AbortSignal.timeout(1000) }),
  }
  const methods: Record<string, () => Promise<unknown>> = {
    get: () => client.get(key),
    'get-many': () => client.getMany([key]),
    changes: () => client.changes(key).next(),
    put: () => client.put(key, 'value', options),
    count: () => client.patch(key, { add: { n: 1 } }, options),
    add: () => client.add(key, 1, options),
  }
  try {
    await methods[method]()
    return 'ok'
  } catch (error) {
    if (!(error instanceof SloopError)) throw error
    return KINDS[error.name] + (error.mayHaveWritten ? ` unknown${error.operationId ? '' : ' no-id'}` : '')
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const [nodes, timeout, ...calls] = line.split(';')
  using client = new Client(nodes, { timeout: Number(timeout) })
  const results = []
  for (const words of calls) results.push(await call(client, words.split(' ')))
  console.log(results.join(';'))
}
