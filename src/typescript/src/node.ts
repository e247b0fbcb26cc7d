/** The connections to one node, and what the client knows about its health. */

import http from 'node:http'
import https from 'node:https'
import { finished } from 'node:stream/promises'

const DEFAULT_PORT = '7601'
/** How long a health check may take, and for how long its result is reused, in milliseconds. */
const CHECK_TIMEOUT = 400
const CHECK_LIFETIME = 100
/** Idle connections are closed after this many milliseconds, before the node or a firewall does so. */
const IDLE_TIMEOUT = 15_000
/** A context alone can take 16 KiB, which is the default limit. */
const MAX_HEADER_BYTES = 64 * 1024

export interface Message {
  method: string
  path: string
  headers?: Record<string, string>
  body?: Buffer
}

export interface Response {
  status: number
  /** The body, if it is a JSON object. Integers that a number cannot hold are bigints. */
  json: object | undefined
  retryAfter: string | undefined
}

export interface Progress {
  onConnect(): void
  onHeaders(): void
}

export class Node {
  readonly url: URL
  /** Whether the last request or health check has failed. */
  isSuspect = false
  /** When the last health check ended. It is infinite during one. */
  checkedAt = -Infinity
  /** How many milliseconds the node's clock is ahead of ours, to within a second. */
  clockLead: number | undefined
  readonly #agent: http.Agent
  #check = Promise.resolve(false)

  constructor(address: string, tls: https.AgentOptions | undefined) {
    const hasScheme = address.includes('://')
    const url = URL.parse(hasScheme ? address : `${tls ? 'https' : 'http'}://${address}`)
    if (!url || !['http:', 'https:'].includes(url.protocol) || url.href !== `${url.origin}/`) {
      throw new TypeError(`"${address}" is not an address such as host:7601 or https://host:7601`)
    }
    if (tls && url.protocol === 'http:') throw new TypeError(`${address} is not encrypted: use https://, or omit tls`)
    if (!hasScheme && !/:\d+\/?$/.test(address)) url.port = DEFAULT_PORT
    this.url = url
    const options = { keepAlive: true, timeout: IDLE_TIMEOUT }
    this.#agent = url.protocol === 'https:' ? new https.Agent({ ...tls, ...options }) : new http.Agent(options)
  }

  /** Sends one request. Aborting it closes its connection, which tells the node to drop a write if it still can. */
  async exchange({ body, ...message }: Message, signal: AbortSignal, progress?: Progress): Promise<Response> {
    const options = { ...message, signal, agent: this.#agent, maxHeaderSize: MAX_HEADER_BYTES }
    const request = http.request(this.url, options)
    request.once('socket', socket => {
      if (request.reusedSocket) progress?.onConnect()
      else socket.once(this.url.protocol === 'https:' ? 'secureConnect' : 'connect', () => progress?.onConnect())
    })
    const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
      request.on('response', resolve).on('error', reject).end(body)
    })
    progress?.onHeaders()
    const date = Date.parse(response.headers.date ?? '')
    if (date) this.clockLead = date + 500 - Date.now()
    const chunks: Buffer[] = []
    await finished(response.on('data', (chunk: Buffer) => chunks.push(chunk)))
    const json = parse(Buffer.concat(chunks).toString())
    return { status: response.statusCode ?? 0, json, retryAfter: response.headers['retry-after'] }
  }

  /** Returns whether the node is ready and not slow. Concurrent callers share one request. */
  check(): Promise<boolean> {
    if (performance.now() - this.checkedAt > CHECK_LIFETIME) {
      this.checkedAt = Infinity
      this.#check = this.exchange({ method: 'GET', path: '/health/fast' }, AbortSignal.timeout(CHECK_TIMEOUT))
        .then(response => response.status === 200, () => false)
        .then(isHealthy => {
          this.checkedAt = performance.now()
          this.isSuspect = !isHealthy
          return isHealthy
        })
    }
    return this.#check
  }

  close(): void {
    this.#agent.destroy()
  }
}

function parse(body: string): object | undefined {
  try {
    // A reviver is slow, and only an integer above 9 * 10^15 needs one.
    const json: unknown = JSON.parse(body, /":\s*-?(9\d{15}|\d{17})/.test(body) ? reviveBigint : undefined)
    return json instanceof Object ? json : undefined
  } catch {
    return undefined
  }
}

function reviveBigint(_: string, value: unknown, context?: { source?: string }): unknown {
  return typeof value === 'number' && !Number.isSafeInteger(value) ? BigInt(context?.source ?? value) : value
}
