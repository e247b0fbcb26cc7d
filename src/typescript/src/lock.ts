/** The lock protocol of docs/internals/locks.md, which all clients share. */

import { randomUUID } from 'node:crypto'
import { hostname } from 'node:os'

import { type EntryJson, toEntry, type WriteJson, toWriteResult } from './entry.ts'
import { AbortError, LockLostError, PreconditionFailedError, SloopError, UnavailableError } from './errors.ts'
import * as requests from './requests.ts'
import { pause, type Transport } from './transport.ts'

/** A lease is renewed after this fraction of it. */
const RENEWAL_FRACTION = 0.25
/** The holder trusts this fraction of a lease. The rest covers the skew between the nodes' clocks. */
const TRUSTED_FRACTION = 0.8
/** A revision that no key has. */
const NO_REVISION = 2n ** 64n - 1n
// All times are in milliseconds.
/** A shorter lease would not survive an ordinary fsync. */
const MIN_TTL = 100
/** How long one request waits in the node's queue. */
const MAX_WAIT = 60_000
/** How long it may take to leave the queue, or to delete a lost lock. */
const WITHDRAWAL_TIMEOUT = 1000
/** The delay before a failed request is repeated. Timers stop during a suspend, so the clock is read as often. */
const TICK = 50

/** Returns a stopwatch. The wall clock counts a suspend, and the monotonic one cannot be set back. */
function stopwatch(): () => number {
  const wall = Date.now()
  const monotonic = performance.now()
  return () => Math.max(Date.now() - wall, performance.now() - monotonic)
}

/** The writes of one acquisition. They share a writer, so one with an unknown outcome cannot overtake the next. */
export class Lease {
  readonly transport: Transport
  readonly key: string
  readonly ttl: number
  /** Returns the time since the write that started the current lease was sent. */
  age = stopwatch()
  readonly #writer: number
  #value = ''
  /** The key's last known revision with our value: 0 if it cannot have the value, NO_REVISION if that is unknown. */
  #revision = 0n

  constructor(transport: Transport, key: string, ttl: number) {
    if (!requests.isLinearizable(key)) throw new RangeError(`the key of a lock must start with "=", unlike "${key}"`)
    if (!(ttl >= MIN_TTL)) throw new RangeError(`the ttl of a lock must be ${MIN_TTL} milliseconds or more, not ${ttl}`)
    this.transport = transport
    this.key = key
    this.ttl = ttl
    this.#writer = transport.writers.take(key)
  }

  /** Returns for how much longer the lease is certain to last. */
  timeLeft(): number {
    return TRUSTED_FRACTION * this.ttl - this.age()
  }

  /** Makes one attempt to acquire the lock. Returns the fencing token, or 0 if the lock is taken. */
  async acquire(wait: boolean, signal: AbortSignal | undefined): Promise<bigint> {
    // An attempt that an outage has interrupted may have taken the lock.
    await this.#delete({ signal })
    this.#value = `host=${hostname()} pid=${process.pid} id=${randomUUID()}`
    this.age = stopwatch()
    const timeout = wait ? MAX_WAIT : undefined
    const put = requests.put(this.key, this.#value, { ttl: this.ttl, ifAbsent: true, signal, timeout })
    try {
      this.#revision = await this.#write({ ...put, query: { wait } })
    } catch (error) {
      if (error instanceof PreconditionFailedError) return 0n
      if (error instanceof SloopError && error.mayHaveWritten) this.#revision = NO_REVISION
      throw error
    }
    const token = this.#revision
    // The lease has started at an unknown point of the wait.
    return this.age() < RENEWAL_FRACTION * this.ttl || (await this.renew({ signal })) ? token : 0n
  }

  /** Starts a new lease. Returns false if the key does not have our value. */
  renew(options: requests.CallOptions): Promise<boolean> {
    return this.#whileOurs(options, async ifRevision => {
      const age = stopwatch()
      this.#revision = await this.#write(requests.put(this.key, this.#value, { ...options, ttl: this.ttl, ifRevision }))
      this.age = age
    })
  }

  /** Deletes the key if it has our value, and returns whether it had. Nothing may be called afterwards. */
  async end(timeout: number): Promise<boolean> {
    try {
      return await this.#delete({ timeout })
    } finally {
      this.transport.writers.giveBack(this.key, this.#writer)
    }
  }

  /** With NO_REVISION, this withdraws a put that is under way: the key then ignores the writer's earlier IDs. */
  #delete(options: requests.CallOptions): Promise<boolean> {
    return this.#whileOurs(options, async ifRevision => {
      this.#revision = await this.#write(requests.write('DELETE', this.key, { ...options, ifRevision }))
    })
  }

  /** Repeats a conditional write, since an earlier one with an unknown outcome may have changed the revision. */
  async #whileOurs(options: requests.CallOptions, write: (revision: bigint) => Promise<void>): Promise<boolean> {
    while (this.#revision !== 0n) {
      try {
        await write(this.#revision)
        return true
      } catch (error) {
        if (!(error instanceof PreconditionFailedError)) throw error
      }
      const json = await this.transport.send<EntryJson>({ ...requests.get(this.key, options), isUrgent: true })
      const entry = toEntry(this.key, json)
      this.#revision = entry.text === this.#value ? entry.revision : 0n
    }
    return false
  }

  async #write(request: requests.Request): Promise<bigint> {
    const write = request.write && { ...request.write, writer: this.#writer }
    return toWriteResult(await this.transport.send<WriteJson>({ ...request, write, isUrgent: true })).revision
  }
}

/** Acquires a lock. Without `wait`, returns undefined if it is taken. */
export async function acquire(lease: Lease, wait: boolean, signal: AbortSignal | undefined): Promise<Lock | undefined> {
  let lock
  try {
    do {
      const token = await lease.acquire(wait, signal).catch(async error => {
        if (signal?.aborted) throw new AbortError(`stopped waiting for the lock ${lease.key}`, { cause: signal.reason })
        if (!wait || !(error instanceof UnavailableError)) throw error
        await pause(TICK, signal)
        return 0n
      })
      if (token === 0n) continue
      if (lease.timeLeft() <= 0) throw new LockLostError(`lost the lock ${lease.key} while acquiring it: raise its ttl`)
      lock = new Lock(lease, token)
    } while (wait && !lock)
    return lock
  } finally {
    // If this fails too, the lease expires.
    if (!lock) await lease.end(WITHDRAWAL_TIMEOUT).catch(() => {})
  }
}

/** A lock that is renewed in the background until it is released or lost. */
export class Lock implements AsyncDisposable {
  /** The fencing token, which is higher than that of every earlier holder. */
  readonly token: bigint
  /** Aborts when the lock is lost, even if no node is reachable, and when it is released. */
  readonly signal: AbortSignal
  readonly #lease: Lease
  readonly #ended = new AbortController()
  readonly #renewals: Promise<void>
  #isReleased = false

  constructor(lease: Lease, token: bigint) {
    this.token = token
    this.signal = this.#ended.signal
    this.#lease = lease
    // A renewal can take longer than the lease lasts, so its end is watched separately.
    const watchdog = setInterval(() => this.held || clearInterval(watchdog), TICK)
    this.#renewals = this.#keep()
  }

  /** Whether the lease is certain to be valid. Once it is false, it stays false. */
  get held(): boolean {
    if (this.#lease.timeLeft() <= 0 || this.#lease.transport.closed.aborted) this.#ended.abort(this.#lostError())
    return !this.signal.aborted
  }

  /**
   * Releases the lock, and never that of another holder. Further calls do nothing.
   *
   * @throws LockLostError if the lease did not last until now. After any other error, the lock may stay taken until
   * its lease expires.
   */
  async release(): Promise<void> {
    if (this.#isReleased) return
    this.#isReleased = true
    const wasHeld = this.held
    this.#ended.abort()
    await this.#renewals
    if (!wasHeld) {
      await this.#lease.end(WITHDRAWAL_TIMEOUT).catch(() => {})
      throw this.#lostError()
    }
    const wasOurs = await this.#lease.end(this.#lease.transport.timeout)
    if (!wasOurs && this.#lease.timeLeft() > 0) throw this.#lostError()
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release()
  }

  async #keep(): Promise<void> {
    const lease = this.#lease
    while (this.held) {
      if (lease.age() >= RENEWAL_FRACTION * lease.ttl) {
        const timeout = Math.max(Math.min(lease.timeLeft(), lease.transport.timeout), 1)
        // After an error, the next tick tries again.
        const isOurs = await lease.renew({ timeout, signal: this.signal }).catch(() => true)
        if (!isOurs) this.#ended.abort(this.#lostError())
      }
      await pause(Math.min(TICK, lease.ttl / 10), this.signal)
    }
  }

  #lostError(): LockLostError {
    return new LockLostError(`lost the lock ${this.#lease.key}: it was not renewed in time, or its key was changed`)
  }
}
