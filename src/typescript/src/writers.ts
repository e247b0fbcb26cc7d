/** Operation IDs of the form WRITER:NUMBER (docs/reference/protocol.md, "Linearizable keys"). */

import { randomBytes } from 'node:crypto'

/** If the clock goes back by more than this many microseconds, new writers take over. */
const MAX_LEAD = 10_000_000

/**
 * A `=` key stores the last result of each writer, and ignores its lower numbers. A write that was given up on
 * therefore applies before its writer's next one, or never. Each writer has one write in flight per key.
 */
export class Writers {
  #name = randomBytes(8).toString('base64url')
  #last = 0
  readonly #busy = new Map<string, Set<number>>()

  /** Reserves the first writer that is idle on a key. */
  take(key: string): number {
    const busy = this.#busy.getOrInsertComputed(key, () => new Set())
    let writer = 0
    while (busy.has(writer)) writer++
    busy.add(writer)
    return writer
  }

  giveBack(key: string, writer: number): void {
    const busy = this.#busy.get(key)
    busy?.delete(writer)
    if (busy?.size === 0) this.#busy.delete(key)
  }

  /** Returns a new ID. `now` is the cluster's time in milliseconds since 1970. */
  nextId(writer: number, now: number): string {
    if (this.#last > now * 1000 + MAX_LEAD) {
      this.#name = randomBytes(8).toString('base64url')
      this.#last = 0
    }
    this.#last = Math.max(this.#last + 1, now * 1000)
    return `${this.#name}.${writer}:${this.#last}`
  }
}
