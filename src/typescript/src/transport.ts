/** Performs the attempts of each `Call`: chooses the nodes, keeps the time, and leaves a node that stalls. */

import { validateHeaderValue } from 'node:http'
import { setTimeout as sleep } from 'node:timers/promises'
import { type ConnectionOptions, createSecureContext } from 'node:tls'
import { inspect } from 'node:util'

import { percentEncode, toBytes } from './bytes.ts'
import { Call, type Verdict } from './call.ts'
import { Node } from './node.ts'
import type { Query, Request } from './requests.ts'
import { Writers } from './writers.ts'

/** Further requests queue in the client, because each one takes a connection. */
const MAX_IN_FLIGHT = 128
// All times are in milliseconds.
/** A node's health is checked whenever an attempt has waited for this long. */
const STALL = 200
/** A running node responds within this time of the deadline. */
const GRACE = 500
/** The time between the health checks of a node that has failed. */
const RECHECK_INTERVAL = 1000
const MIN_BACKOFF = 20
const MAX_BACKOFF = 500
/** A smaller difference between our clock and the nodes' is harmless, and cannot be measured. */
const MAX_CLOCK_ERROR = 2000

export interface ClientOptions {
  /** The access token. Whitespace around it is ignored. */
  token?: string
  /** Encrypts all connections. Pass `{ ca }` for a private CA, or `{}` for a public one. */
  tls?: Pick<ConnectionOptions, 'ca' | 'cert' | 'key' | 'servername' | 'checkServerIdentity'>
  /** Time limit of each call in milliseconds, including all retries. The default is 5,000. */
  timeout?: number
}

export class Transport {
  readonly timeout: number
  readonly writers = new Writers()
  readonly #nodes: Node[]
  readonly #headers: Record<string, string> = { accept: 'application/json; form=minimal' }
  readonly #closed = new AbortController()
  readonly #queue = new Set<() => void>()
  #inFlight = 0
  #turn = 0

  constructor(addresses: string | readonly string[], { token, tls, timeout = 5000 }: ClientOptions) {
    const list = [addresses ?? []].flat().flatMap(address => address.split(',')).map(address => address.trim())
    if (tls?.ca !== undefined && !String(tls.ca).includes('-----BEGIN')) {
      throw new TypeError('tls.ca must be the contents of a PEM file, not its path')
    }
    const secure = tls && { ...tls, secureContext: createSecureContext(tls) }
    this.#nodes = list.filter(address => address !== '').map(address => new Node(address, secure))
    if (this.#nodes.length === 0) throw new TypeError('a client needs the address of at least one node')
    if (token !== undefined) {
      this.#headers.authorization = `Bearer ${token.trim()}`
      validateHeaderValue('token', this.#headers.authorization)
    }
    this.timeout = checkTimeout(timeout)
  }

  /** Aborts once the client is closed. */
  get closed(): AbortSignal {
    return this.#closed.signal
  }

  close(): void {
    this.#closed.abort(new Error('the client is closed'))
    for (const node of this.#nodes) node.close()
  }

  /** Runs a request to its end, and returns the JSON of its response. */
  async send<T>(request: Request): Promise<T> {
    const timeout = checkTimeout(request.timeout ?? this.timeout)
    const call = new Call(request, timeout, performance.now())
    const expiry = new AbortController()
    const signal = AbortSignal.any([expiry.signal, this.closed, ...(request.signal ? [request.signal] : [])])
    const timer = setTimeout(() => expiry.abort(new Error('no response in time')), timeout)
    using cleanup = new DisposableStack()
    cleanup.defer(() => clearTimeout(timer))

    if (!request.isUrgent && (await this.#enter(signal))) cleanup.defer(() => this.#leave())
    const { write } = request
    if (write && call.operationId === undefined && !signal.aborted) {
      // A `=` key rejects an ID that is far from the cluster's time.
      if (write.isLinearizable && this.#nodes.every(node => node.clockLead === undefined)) {
        await Promise.all(this.#nodes.map(node => node.check()))
      }
      const writer = write.writer ?? this.writers.take(write.key)
      if (write.writer === undefined) cleanup.defer(() => this.writers.giveBack(write.key, writer))
      call.operationId = this.writers.nextId(writer, this.#clusterTime())
    }

    const dueAt = new Map(this.#byPreference().map(node => [node, 0]))
    for (let round = 0; !signal.aborted; round++) {
      for (const [node, due] of dueAt) {
        if (signal.aborted || due > performance.now() || !call.hasTime(performance.now())) continue
        const verdict = await this.#attempt(node, request, call, round, signal)
        node.isSuspect = 'retryAfter' in verdict
        if ('json' in verdict) return verdict.json as T
        dueAt.set(node, performance.now() + verdict.retryAfter)
      }
      const backoff = Math.min(MIN_BACKOFF * 2 ** round, MAX_BACKOFF) * (1 - Math.random() / 2)
      const delay = Math.max(backoff, Math.min(...dueAt.values()) - performance.now())
      if (!call.hasTime(performance.now() + delay)) break
      await pause(delay, signal)
    }
    const aborted = this.#abortedSignal(request)
    throw aborted ? call.aborted(aborted.reason) : call.unavailable()
  }

  async #attempt(node: Node, request: Request, call: Call, round: number, ended: AbortSignal): Promise<Verdict> {
    const { method, body } = request
    const query = call.nextAttempt(round, performance.now())
    const headers = { ...this.#headers, ...request.headers }
    if (call.operationId !== undefined) headers['x-sloop-op-id'] = call.operationId
    const message = { method, path: `${request.path}?${encodeQuery(query)}`, headers, body }

    const stalled = new AbortController()
    const signal = AbortSignal.any([ended, stalled.signal])
    // This notices a connection that was dropped silently. An upload gets a second per megabyte.
    const limit = query.deadline_ms + GRACE + (request.extraTime ?? 0) + (body?.length ?? 0) / 1000
    const timer = setTimeout(() => stalled.abort(new Error('no response in time')), limit)
    const watchdog = setInterval(async () => {
      if (await this.#shouldLeave(node)) stalled.abort(new Error('no response, and the health check failed'))
    }, STALL)
    let wasSent = false
    let response
    try {
      const progress = { onConnect: () => (wasSent = true), onHeaders: () => clearTimeout(timer) }
      response = await node.exchange(message, signal, progress)
    } catch (error) {
      const aborted = this.#abortedSignal(request)
      if (aborted) throw call.aborted(aborted.reason, wasSent)
      node.isSuspect = true
      const cause: NodeJS.ErrnoException = signal.aborted ? signal.reason : error
      return call.onLost(node.url.host, cause.message || String(cause.code), wasSent)
    } finally {
      clearTimeout(timer)
      clearInterval(watchdog)
    }
    return call.onResponse(node.url.host, response)
  }

  #abortedSignal(request: Request): AbortSignal | undefined {
    return [request.signal, this.closed].find(signal => signal?.aborted)
  }

  /** Returns whether a node fails its health check while another passes. If all are slow, waiting is better. */
  async #shouldLeave(node: Node): Promise<boolean> {
    const others = this.#nodes.filter(other => other !== node)
    if (others.length === 0 || (await node.check())) return false
    return Promise.any(others.map(async other => (await other.check()) || Promise.reject())).catch(() => false)
  }

  /** Returns the healthy nodes, which take turns at being first, and then the others. */
  #byPreference(): Node[] {
    const healthy = this.#nodes.filter(node => !node.isSuspect)
    const suspects = this.#nodes.filter(node => node.isSuspect)
    for (const node of suspects) {
      if (performance.now() - node.checkedAt > RECHECK_INTERVAL) void node.check()
    }
    const first = this.#turn++ % Math.max(healthy.length, 1)
    return [...healthy.slice(first), ...healthy.slice(0, first), ...suspects]
  }

  /** Returns the time in milliseconds since 1970: by our clock, unless every node disagrees with it. */
  #clusterTime(): number {
    const leads = this.#nodes.flatMap(node => node.clockLead ?? [])
    const [lead = 0] = leads.sort((a, b) => Math.abs(a) - Math.abs(b))
    return Date.now() + (Math.abs(lead) > MAX_CLOCK_ERROR ? lead : 0)
  }

  /** Waits until a request may start. Returns false if the signal aborts first. */
  async #enter(signal: AbortSignal): Promise<boolean> {
    if (signal.aborted) return false
    if (this.#inFlight < MAX_IN_FLIGHT) {
      this.#inFlight++
      return true
    }
    return new Promise(resolve => {
      const giveUp = () => {
        this.#queue.delete(admit)
        resolve(false)
      }
      const admit = () => {
        this.#queue.delete(admit)
        signal.removeEventListener('abort', giveUp)
        resolve(true)
      }
      this.#queue.add(admit)
      signal.addEventListener('abort', giveUp, { once: true })
    })
  }

  #leave(): void {
    const [admit] = this.#queue
    if (admit) admit()
    else this.#inFlight--
  }
}

/** Waits for some milliseconds, or until the signal aborts. */
export async function pause(milliseconds: number, signal: AbortSignal | undefined): Promise<void> {
  await sleep(milliseconds, undefined, { signal }).catch(() => {})
}

function encodeQuery(query: Query): string {
  const given = Object.entries(query).filter(([, value]) => value !== undefined)
  return given.map(([name, value]) => `${name}=${percentEncode(toBytes(name, String(value)))}`).join('&')
}

function checkTimeout(timeout: number): number {
  if (Number.isFinite(timeout) && timeout >= 1 && timeout < 2 ** 31) return timeout
  throw new RangeError(`timeout must be from 1 millisecond to 24 days, not ${inspect(timeout)}`)
}
