// Performs one write with the retry loop from the manual. The arguments are the operation and its key or ID.

import { countVisit, write } from './retry'
import { ResponseError } from './sloop'

const [operation, key] = process.argv.slice(2)
const operations: Record<string, () => Promise<unknown>> = {
  visit: countVisit,
  again: () => write((node, options) => node.edit({ key: '=visits', add: 1, ...options }), key, true),
  put: () => write((node, options) => node.put({ key, writeRequest: { valueBase64: 'aGk=' }, ...options })),
  patch: () => write((node, options) => node.patch({ key, patchRequest: { add: { n: 1 } }, ...options })),
}

operations[operation]().catch((error: unknown) => {
  if (error instanceof ResponseError) console.error(`status: ${String(error.response.status)}`)
  throw error
})
