/**
 * The rule for the attempts of one request, without I/O. src/go/call.go has the same rule, and
 * src/tools/system-tests/clients/scenarios.toml tests both.
 */

import { type FieldsJson, toFields } from './entry.ts'
import { AbortError, CursorExpiredError, PreconditionFailedError, SloopError, UnavailableError } from './errors.ts'
import type { Response } from './node.ts'
import type { Query, Request } from './requests.ts'

/** The bounds of the deadline that a node gets for an attempt, in milliseconds. */
const MIN_DEADLINE = 500
const MAX_DEADLINE = 60_000

interface Failure extends FieldsJson {
  error?: string
  mayHaveWritten?: boolean
  settled?: boolean
  retryAfterMs?: number
  revision?: number | bigint
  /** Only in the result for one key of a batch. */
  status?: number
}

/** What an attempt has led to: the JSON of a success, or the delay before its node may be asked again. */
export type Verdict = { json: object } | { retryAfter: number }

export class Call {
  /** The ID of a write, which all attempts share. */
  operationId: string | undefined
  readonly #request: Request
  readonly #timeout: number
  readonly #endsAt: number
  #firstSentAt: number | undefined
  /** Whether any attempt may have been stored. */
  #isUnknown: boolean
  /** Whether the current attempt is strict. */
  #isStrict = false
  #status: number | undefined
  readonly #reasons = new Map<string, string>()

  constructor(request: Request, timeout: number, now: number) {
    this.#request = request
    this.#timeout = timeout
    this.#endsAt = now + timeout
    this.#isUnknown = request.write?.isRetry ?? false
    this.operationId = request.write?.operationId
  }

  /** Returns whether an attempt is worth starting. One that is cut short would leave the outcome unknown. */
  hasTime(now: number): boolean {
    return this.#endsAt - now > Math.min(50, this.#timeout / 2)
  }

  /** Returns the parameters of the next attempt. In each round, counted from 0, every node gets one attempt. */
  nextAttempt(round: number, now: number): Query & { deadline_ms: number } {
    const { query, write } = this.#request
    // A node that is cut off must not use up the time of the others.
    const share = query.wait ? Infinity : Math.max(MIN_DEADLINE, this.#timeout / 8) * 2 ** round
    const left = this.#endsAt - now
    const deadline_ms = Math.ceil(Math.min(share, left * 0.9, MAX_DEADLINE))
    if (!write) return { ...query, deadline_ms }

    // The next write may miss one that only fallbacks have stored, so those are the last resort.
    const prefersReplicas = (query.w === undefined || !!write.adds) && round === 0 && left > this.#timeout / 2
    this.#isStrict = !write.isLinearizable && (write.isStrict || prefersReplicas || (!!write.adds && this.#isUnknown))
    this.#firstSentAt ??= now
    return {
      ...query,
      deadline_ms,
      consistency: this.#isStrict ? 'strict' : undefined,
      retry: this.#isUnknown || undefined,
      age_ms: Math.round(now - this.#firstSentAt) || undefined,
    }
  }

  /** Handles the response to an attempt, and throws if that ends the call with an error. */
  onResponse(node: string, response: Response): Verdict {
    const { expects, write } = this.#request
    const json: Failure & { found?: boolean, results?: Failure[] } = response.json ?? {}
    const failedKey = json.results?.find(result => result.status)
    const status = failedKey?.status ?? response.status
    const isAbsent = status === 404 && json.found === false
    if (isAbsent || (status < 300 && expects in json)) return { json }

    const { error = `unexpected response with status ${status}`, mayHaveWritten, ...failure } = failedKey ?? json
    this.#status = status
    if (status < 300 || status >= 500 || status === 408) {
      this.#onFailure(node, error, mayHaveWritten !== false)
      return { retryAfter: failure.retryAfterMs ?? (Number(response.retryAfter) * 1000 || 0) }
    }
    // This may be no node at all, so the caller needs to know which address to check.
    const reason = (failedKey ?? json).error === undefined ? `${node}: ${error}` : error
    if (mayHaveWritten !== false) this.#isUnknown = !!write
    // A `=` key has recorded this verdict, so no earlier attempt can apply any more.
    else if (failure.settled) this.#isUnknown = false
    const message = this.#describe(reason)
    if (status === 412) {
      const fields = failure.fields && toFields(failure)
      throw new PreconditionFailedError(message, BigInt(failure.revision ?? 0), this.#details(), fields)
    }
    throw new (status === 410 ? CursorExpiredError : SloopError)(message, this.#details())
  }

  /** Handles an attempt that got no response, and throws if the request must not be repeated. */
  onLost(node: string, reason: string, wasSent: boolean): Verdict {
    this.#status = undefined
    this.#onFailure(node, reason, wasSent)
    return { retryAfter: 0 }
  }

  /** Returns the error for a call that its caller has ended. */
  aborted(cause: unknown, wasSent = false): SloopError {
    if (wasSent && this.#request.write) this.#isUnknown = true
    const reason = cause instanceof Error ? cause.message : String(cause)
    return new AbortError(this.#describe(reason), { ...this.#details(), cause })
  }

  /** Returns the error for a call that no node has completed. */
  unavailable(): SloopError {
    const reasons = Array.from(this.#reasons, ([node, reason]) => `${node}: ${reason}`).join('; ')
    const message = `no node completed the request (${reasons || 'its timeout passed before its turn to be sent'})`
    return new UnavailableError(this.#describe(message), this.#details())
  }

  #onFailure(node: string, reason: string, mayHaveWritten: boolean): void {
    this.#reasons.set(node, reason)
    if (!this.#request.write || !mayHaveWritten) return
    this.#isUnknown = true
    if (this.#request.write.adds && !this.#isStrict) {
      // It may have run without a claim, on nodes that a repeat would not ask.
      this.operationId = undefined
      throw this.unavailable()
    }
  }

  #describe(reason: string): string {
    return this.#isUnknown ? `the write may have been stored: ${reason}` : reason
  }

  #details() {
    return { status: this.#status, mayHaveWritten: this.#isUnknown, operationId: this.operationId }
  }
}
