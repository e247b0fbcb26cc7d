/** The options of each call, and the HTTP request that they stand for (docs/clients/http.md). */

import { validateHeaderValue } from 'node:http'
import { inspect } from 'node:util'

import { percentEncode, toBytes } from './bytes.ts'

/** A node rejects a far longer key without saying that it has written nothing. */
const MAX_KEY_BYTES = 1040

export interface CallOptions {
  /** Time limit in milliseconds, including all retries. The default is that of the client. */
  timeout?: number
  /** Ends the call with an `AbortError`. An aborted write may still be stored. */
  signal?: AbortSignal
}

export interface ReadOptions extends CallOptions {
  /** Number of replicas to wait for. The default is the cluster's R. */
  quorum?: number | 'local'
}

export interface GetOptions extends ReadOptions {
  /** Accepts fewer replicas if their data is at most this many milliseconds old. */
  staleness?: number | 'any'
  /** The context of an earlier read or write, all of whose writes the result must include. */
  after?: string
}

/** `start`, `end` and `reverse` need a prefix with a complete hash tag, such as "order:{ann}/". */
export interface ListOptions extends ReadOptions {
  /** The lowest key to include, in either direction. It is a whole key, with the prefix. */
  start?: string
  /** The lowest key that is too high to be included, also a whole key. */
  end?: string
  /** Starts with the highest key. */
  reverse?: boolean
  /** The maximum number of keys in all. */
  limit?: number
}

export interface WriteOptions extends CallOptions {
  /** Identifies the write, so that a repeat within 10 minutes is recognised. The default is a new ID. */
  operationId?: string
  /** Whether an earlier call with this `operationId` may have been stored. */
  retry?: boolean
}

export interface AddOptions extends WriteOptions {
  /** Time to live in milliseconds, which applies only if the add creates the key. */
  ttl?: number
}

export interface DeleteOptions extends WriteOptions {
  /** Number of nodes to wait for. The default is the cluster's W. */
  quorum?: number | 'local'
  /** Fails rather than count fallback nodes towards the quorum. */
  strict?: boolean
  /** The context of a read. The write replaces exactly what that read has seen. */
  context?: string
  /** Writes a `=` key only if it has this revision. 0 stands for no value. */
  ifRevision?: bigint
  /** Writes a `=` key only if it has a value. */
  ifPresent?: boolean
}

export interface PutOptions extends DeleteOptions {
  /** Time to live in milliseconds. */
  ttl?: number
  /** When the value expires, instead of a `ttl`. */
  expiresAt?: Date
  /** Writes a `=` key only if it has no value. */
  ifAbsent?: boolean
}

export interface PatchOptions extends Omit<PutOptions, 'ttl'> {
  /** Time to live of all fields in milliseconds. Without it, their expiry stays as it is. */
  ttl?: number | 'never'
}

/** Changes to the fields of a key, which apply together. Each name may occur only once. */
export interface Patch {
  set?: Record<string, string | Uint8Array>
  remove?: readonly string[]
  add?: Record<string, number | bigint>
  /** Removes all fields of a `=` key that the patch does not set or add to. If none is left, that deletes the key. */
  replace?: boolean
  /** Writes a `=` key only if its fields meet this condition, or any one of a list. */
  if?: Condition | readonly Condition[]
}

/** The tests for each field, which must all hold, as in `{ left: { '>=': 1 }, holder: { exists: false } }`. */
export type Condition = Record<string, FieldTests>

/**
 * An integer compares as a number, and a string or bytes bytewise. A field that is missing, or is compared with an
 * integer and holds none, passes no comparison but `!=`.
 */
export type FieldTests = Partial<Record<Comparison, number | bigint | string | Uint8Array>> & { exists?: boolean }

const COMPARISONS = ['=', '!=', '<', '<=', '>', '>='] as const
type Comparison = (typeof COMPARISONS)[number]

export type Query = Record<string, string | number | boolean | undefined>

export interface Request extends CallOptions {
  method: string
  path: string
  query: Query
  headers?: Record<string, string>
  body?: Buffer
  /** The member that the JSON of a success has, by which it differs from the page of a proxy. */
  expects: 'found' | 'ok' | 'keys' | 'results'
  /** How many milliseconds the node may work beyond the deadline of an attempt. */
  extraTime?: number
  /** Whether the request belongs to a lock, and so must not queue behind others. */
  isUrgent?: boolean
  write?: Write
}

export interface Write {
  key: string
  isLinearizable: boolean
  operationId?: string
  isRetry: boolean
  isStrict: boolean
  /** Whether it is a patch that adds to an ordinary key, and so must never run twice. */
  adds?: boolean
  /** The writer that the caller has reserved. */
  writer?: number
}

export function get(key: string, options: GetOptions): Request {
  const { timeout, signal, quorum, staleness, after } = options
  const query = { r: quorum, stale_ms: staleness }
  return { method: 'GET', path: path(key), query, headers: contextHeader(after), expects: 'found', timeout, signal }
}

export function put(key: string, value: string | Uint8Array, options: PutOptions): Request {
  return write('PUT', key, options, toBytes('the value', value))
}

export function patch(key: string, changes: Patch, options: PatchOptions): Request {
  const { set = {}, remove = [], add = {}, replace, if: condition, ...others } = changes
  for (const name of Object.keys(others)) {
    throw new TypeError(`a patch has set, remove, add, replace and if, but no "${name}"`)
  }
  // Only a `=` key can have names that are not UTF-8.
  const namesInBase64 = isLinearizable(key)
  const encodeName = (name: string) => (namesInBase64 ? toBytes('a field name', name).toString('base64') : name)
  const members = <T>(what: string, record: Record<string, T>, encode: (name: string, value: T) => unknown) =>
    Object.fromEntries(entriesOf(what, record).map(([name, value]) => [encodeName(name), encode(name, value)]))
  const body = JSON.stringify({
    setBase64: members('set', set, (name, value) => toBytes(`the field "${name}"`, value).toString('base64')),
    remove: remove.map(encodeName),
    add: members('add', add, (name, amount) => JSON.rawJSON(integer(`the amount for "${name}"`, amount))),
    replace: replace === false ? undefined : replace,
    if: condition === undefined ? undefined : [condition].flat().map(each => members('if', each, encodeTests)),
    namesInBase64,
  })
  const request = write('PATCH', key, options, Buffer.from(body))
  request.write.adds = !namesInBase64 && Object.keys(add).length > 0
  return request
}

/** Throws for an undefined operand, which JSON would drop together with its test. */
function encodeTests(field: string, tests: FieldTests): object {
  return Object.fromEntries(entriesOf(`the tests of "${field}"`, tests).map(([operator, operand]) => {
    const what = `the operand of "${operator}" for "${field}"`
    if (operator === 'exists') {
      if (typeof operand !== 'boolean') throw new TypeError(`${what} must be true or false, not ${inspect(operand)}`)
      return [operator, operand]
    }
    if (!COMPARISONS.includes(operator as Comparison)) {
      throw new TypeError(`"${field}" has the unknown operator "${operator}": use ${COMPARISONS.join(', ')} or exists`)
    }
    if (typeof operand === 'number' || typeof operand === 'bigint') {
      return [operator, JSON.rawJSON(integer(what, operand))]
    }
    if (typeof operand === 'string' || operand instanceof Uint8Array) {
      return [operator, { base64: toBytes(what, operand).toString('base64') }]
    }
    throw new TypeError(`${what} must be an integer, a string or bytes, not ${inspect(operand)}`)
  }))
}

function entriesOf<T>(what: string, record: Record<string, T>): [string, T][] {
  if (Object.prototype.toString.call(record) !== '[object Object]') {
    throw new TypeError(`${what} must be a plain object, not ${inspect(record)}`)
  }
  return Object.entries(record)
}

export function write(method: string, key: string, options: PatchOptions, body?: Buffer): Request & { write: Write } {
  const { timeout, signal, quorum, operationId, ttl, expiresAt, ifRevision, ifPresent, ifAbsent } = options
  const headers = contextHeader(options.context)
  if (body) headers['content-type'] = method === 'PUT' ? 'application/octet-stream' : 'application/json'
  if (ttl !== undefined) headers['x-sloop-ttl'] = duration(ttl)
  if (expiresAt !== undefined) headers['x-sloop-expires-at'] = String(expiresAt.getTime())
  if (ifAbsent) headers['if-none-match'] = '*'
  if (ifPresent) headers['if-match'] = '*'
  if (ifRevision !== undefined) headers['if-match'] = `"${integer('ifRevision', ifRevision)}"`
  if (operationId !== undefined && !/^[!-~]([ -~]*[!-~])?$/.test(operationId)) {
    throw new TypeError(`operationId must be printable ASCII without outer spaces, not ${inspect(operationId)}`)
  }
  if (options.retry && operationId === undefined) throw new TypeError('retry needs the operationId of the first call')
  return {
    method, path: path(key), query: { w: quorum }, headers, body, expects: 'ok', timeout, signal,
    write: {
      key, operationId, isLinearizable: isLinearizable(key), isRetry: !!options.retry, isStrict: !!options.strict,
    },
  }
}

export function isLinearizable(key: string): boolean {
  return keyBytes(key).toString('latin1', 0, 1) === '='
}

export function keyBytes(key: string): Buffer {
  const bytes = toBytes('a key', key)
  if (bytes.length === 0) throw new RangeError('a key cannot be empty')
  if (bytes.length > MAX_KEY_BYTES) {
    throw new RangeError(`a key can have up to ${MAX_KEY_BYTES} bytes, not ${bytes.length}`)
  }
  return bytes
}

export function duration(ttl: number | 'never'): string {
  if (ttl === 'never') return ttl
  if (!Number.isFinite(ttl) || ttl <= 0) throw new RangeError(`ttl must be milliseconds above 0, not ${inspect(ttl)}`)
  return `${Math.ceil(ttl)}ms`
}

export function integer(what: string, value: number | bigint): string {
  if (typeof value === 'bigint' || Number.isSafeInteger(value)) return String(value)
  throw new RangeError(`${what} must be a bigint or a safe integer, not ${inspect(value)}`)
}

function path(key: string): string {
  return `/kv/${percentEncode(keyBytes(key))}`
}

function contextHeader(context: string | undefined): Record<string, string> {
  if (context === undefined) return {}
  validateHeaderValue('context', context)
  return { 'x-sloop-context': context }
}
