import { inspect } from 'node:util'

import { fromBase64, toText } from './bytes.ts'
import { type Entry, type EntryJson, toEntry, toWriteResult, type WriteJson, type WriteResult } from './entry.ts'
import { acquire, Lease, type Lock } from './lock.ts'
import * as requests from './requests.ts'
import type {
  AddOptions, CallOptions, DeleteOptions, GetOptions, ListOptions, Patch, PatchOptions, PutOptions, Query, WriteOptions,
} from './requests.ts'
import { type ClientOptions, pause, Transport } from './transport.ts'

/** Number of keys per request of `getMany`, whose response has to fit into memory. */
const BATCH_KEYS = 100
/** The maximum number of keys in one page of a listing. */
const PAGE_KEYS = 1000
/** How long a node collects the keys of one page, in milliseconds. */
const PAGE_TIME = 2000
/** The milliseconds between the requests of a consumer that has caught up. */
const POLL_INTERVAL = 50
const DEFAULT_LOCK_TTL = 10_000

export interface LockOptions {
  /** How many milliseconds the lock stays taken if this process dies. The default is 10,000. */
  ttl?: number
  /** Ends the wait with an `AbortError`. It has no effect once the lock is held. */
  signal?: AbortSignal
}

export interface ChangesOptions extends CallOptions {
  /** The cursor of an earlier page, or "now" for only later changes. Without one, all existing keys come first. */
  cursor?: string
  /** With false, the feed ends once it reflects every write that was acknowledged before its start. */
  follow?: boolean
  /** With false, pages have only `keys`, which saves a get per key. */
  values?: boolean
}

/** Some keys that have changed, possibly none, in no particular order. */
export interface ChangePage {
  keys: string[]
  /** The current entry of each key. That of a deleted key is not `found`. */
  entries: Entry[]
  /** Where to continue after a restart. Save it once you have applied the page. */
  cursor: string
  /** Whether the change log of every node was read to its end. */
  complete: boolean
  /** With `follow: false`, the nodes without which the feed cannot end. */
  waitingFor: string[]
}

interface KeyJson {
  keyBase64: string
}

interface ChangesJson {
  keys: KeyJson[]
  cursor: string
  complete: boolean
  more: boolean
  quorum: number | null
  caughtUp?: boolean
  waitingFor?: string[]
}

/** A client of one cluster. Create one and share it. It connects on first use, and fails over between the nodes. */
export class Client implements Disposable {
  readonly #transport: Transport

  /** @param nodes HTTP addresses such as "host", "host:7601" or "https://host:7601", in a list or with commas. */
  constructor(nodes: string | readonly string[], options: ClientOptions = {}) {
    this.#transport = new Transport(nodes, options)
  }

  /** Reads a key. A missing key is not an error: its entry is not `found`. */
  async get(key: string, options: GetOptions = {}): Promise<Entry> {
    return toEntry(key, await this.#transport.send<EntryJson>(requests.get(key, options)))
  }

  /** Reads many keys, and returns their entries in the same order. The timeout applies to each batch of 100. */
  async getMany(keys: readonly string[], options: Omit<GetOptions, 'after'> = {}): Promise<Entry[]> {
    const { timeout, signal, quorum, staleness } = options
    const entries = []
    for (let start = 0; start < keys.length; start += BATCH_KEYS) {
      const batch = keys.slice(start, start + BATCH_KEYS)
      const encoded = batch.map(key => ({ keyBase64: requests.keyBytes(key).toString('base64') }))
      const { results } = await this.#transport.send<{ results: EntryJson[] }>({
        method: 'POST', path: '/batch/get', query: { r: quorum, stale_ms: staleness },
        body: Buffer.from(JSON.stringify({ keys: encoded })), expects: 'results', timeout, signal,
      })
      entries.push(...batch.map((key, i) => toEntry(key, results[i])))
    }
    return entries
  }

  /** Stores a value. Without a `context`, it replaces all values and fields. */
  async put(key: string, value: string | Uint8Array, options: PutOptions = {}): Promise<WriteResult> {
    return toWriteResult(await this.#transport.send<WriteJson>(requests.put(key, value, options)))
  }

  /** Sets and removes fields, and adds to counters. On a `=` key, it can depend on them, and returns the `counts`. */
  async patch(key: string, changes: Patch, options: PatchOptions = {}): Promise<WriteResult> {
    return toWriteResult(await this.#transport.send<WriteJson>(requests.patch(key, changes, options)))
  }

  /** Deletes a key. That succeeds even if it is absent. */
  async delete(key: string, options: DeleteOptions = {}): Promise<WriteResult> {
    return toWriteResult(await this.#transport.send<WriteJson>(requests.write('DELETE', key, options)))
  }

  /** Adds to the 64-bit integer in a `=` key, which starts from 0, and returns the sum. */
  async add(key: string, amount: number | bigint = 1, options: AddOptions = {}): Promise<bigint> {
    const request = { ...requests.write('POST', key, options), query: { add: requests.integer('the amount', amount) } }
    return BigInt((await this.#transport.send<{ sum: number | bigint }>(request)).sum)
  }

  /** Gives a `=` key a new time to live, in milliseconds. Returns false if the key has no value. */
  async touch(key: string, ttl: number | 'never', options: WriteOptions = {}): Promise<boolean> {
    const request = { ...requests.write('POST', key, options), query: { touch: requests.duration(ttl) } }
    return (await this.#transport.send<{ ok?: boolean }>(request)).ok === true
  }

  /**
   * Yields the keys that start with a prefix, ordered by partition and then by key. Keys with one hash tag share a
   * partition. The timeout applies to each page.
   */
  async *list(prefix = '', options: ListOptions = {}): AsyncGenerator<string, void> {
    for await (const page of this.#listing<KeyJson>({ prefix }, options)) yield* page.map(keyOf)
  }

  /** Yields the entry of each key that `list` would yield. */
  async *entries(prefix = '', options: ListOptions = {}): AsyncGenerator<Entry, void> {
    for await (const page of this.#listing<KeyJson & EntryJson>({ prefix, values: true }, options)) {
      yield* page.map(json => toEntry(keyOf(json), json))
    }
  }

  /**
   * Yields pages of the change feed for the keys that start with a prefix. The timeout applies to each request.
   *
   * @throws CursorExpiredError rather than skip changes.
   */
  async *changes(prefix = '', options: ChangesOptions = {}): AsyncGenerator<ChangePage, void> {
    const { timeout, signal, follow = true, values = true } = options
    const query = { prefix, cursor: options.cursor || undefined, catch_up: follow ? undefined : 'start' }
    while (true) {
      const page = await this.#page<ChangesJson>('/changes', query, options)
      const { cursor, complete, waitingFor = [] } = page
      const keys = page.keys.map(keyOf)
      const entries = values ? await this.getMany(keys, { timeout, signal, quorum: page.quorum ?? undefined }) : []
      yield { keys, entries, cursor, complete, waitingFor }
      if (page.caughtUp && !page.more) return
      query.cursor = cursor
      query.catch_up &&= 'continue'
      if (!page.more) await pause(POLL_INTERVAL, signal)
    }
  }

  /** Waits in line for the lock in a `=` key, also during an outage, until the signal aborts. */
  async lock(key: string, { ttl = DEFAULT_LOCK_TTL, signal }: LockOptions = {}): Promise<Lock> {
    return (await acquire(new Lease(this.#transport, key, ttl), true, signal))!
  }

  /** Works like `lock`, but returns undefined at once if the lock is taken. */
  async tryLock(key: string, { ttl = DEFAULT_LOCK_TTL, signal }: LockOptions = {}): Promise<Lock | undefined> {
    return acquire(new Lease(this.#transport, key, ttl), false, signal)
  }

  /** Aborts all calls, and stops renewing locks. An idle client does not keep the process alive, even without this. */
  close(): void {
    this.#transport.close()
  }

  [Symbol.dispose](): void {
    this.close()
  }

  async *#listing<T>(selection: Query, options: ListOptions): AsyncGenerator<T[], void> {
    const { start, end, reverse, quorum, limit = Infinity } = options
    if (!(limit === Infinity || (Number.isInteger(limit) && limit >= 0))) {
      throw new RangeError(`limit must be an integer of 0 or more, not ${inspect(limit)}`)
    }
    // A query would turn anything into text, and a bound such as "null" selects the wrong keys.
    for (const [name, bound] of Object.entries({ start, end })) {
      if (bound === undefined || typeof bound === 'string') continue
      throw new TypeError(`${name} must be a string, not ${inspect(bound)}`)
    }
    const query: Query = { ...selection, start, end, reverse: reverse || undefined, r: quorum }
    for (let remaining = limit; remaining > 0;) {
      query.limit = Math.min(remaining, PAGE_KEYS)
      const page = await this.#page<{ keys: T[], next: string | null }>('/kv/', query, options)
      yield page.keys
      if (!page.next) return
      query.cursor = page.next
      remaining -= page.keys.length
    }
  }

  #page<T>(path: string, query: Query, { timeout, signal }: CallOptions): Promise<T> {
    return this.#transport.send({ method: 'GET', path, query, expects: 'keys', extraTime: PAGE_TIME, timeout, signal })
  }
}

function keyOf({ keyBase64 }: KeyJson): string {
  return toText(fromBase64(keyBase64))
}
