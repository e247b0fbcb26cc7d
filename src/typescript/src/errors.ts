export interface ErrorDetails extends ErrorOptions {
  status?: number
  mayHaveWritten?: boolean
  operationId?: string
}

/** A failed request. An invalid argument is a `TypeError` or `RangeError` instead, and sends nothing. */
export class SloopError extends Error {
  override name = 'SloopError'
  /** The HTTP status of the last attempt, if it got a response. */
  readonly status: number | undefined
  /** Whether the write may have been stored, or may be stored later. If false, it certainly had no effect. */
  readonly mayHaveWritten: boolean
  /** The ID with which to repeat the write. It is missing if a repeat could count an add twice. */
  readonly operationId: string | undefined

  constructor(message: string, details: ErrorDetails = {}) {
    super(message, details)
    this.status = details.status
    this.mayHaveWritten = details.mayHaveWritten ?? false
    this.operationId = details.operationId
  }
}

/** No node could complete the request in time. */
export class UnavailableError extends SloopError {
  override name = 'UnavailableError'
}

/** The request's signal was aborted, or the client was closed. `cause` is the reason. */
export class AbortError extends SloopError {
  override name = 'AbortError'
}

/** The condition of a write does not hold, and nothing was written. */
export class PreconditionFailedError extends SloopError {
  override name = 'PreconditionFailedError'
  /** The key's current revision, or 0 if it has no value. */
  readonly revision: bigint
  /**
   * The current values of those fields in the patch's `if` that exist. It is undefined if another condition has
   * failed, or if the values exceed 64 KiB, or 1 KiB after a retry.
   */
  readonly fields: Record<string, string> | undefined

  constructor(message: string, revision: bigint, details?: ErrorDetails, fields?: Record<string, string>) {
    super(message, details)
    this.revision = revision
    this.fields = fields
  }
}

/** The change feed cannot continue from this cursor. Start again without one, into an empty copy. */
export class CursorExpiredError extends SloopError {
  override name = 'CursorExpiredError'
}

/** The lease of a lock ended before its release, so another client may have held the lock. */
export class LockLostError extends SloopError {
  override name = 'LockLostError'
}
