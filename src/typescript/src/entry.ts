/** The results of reads and writes, and the JSON that they come from. */

import { fromBase64, toBytes, toText } from './bytes.ts'

/** What a key holds. */
export interface Entry {
  key: string
  /** Whether the key has a value, a field or a counter. */
  found: boolean
  /** The latest value of a put. It shares its memory with one of the `siblings`. */
  value: Buffer | undefined
  /** `value` as a string. */
  readonly text: string | undefined
  /** All concurrent values of puts. To resolve a conflict, merge them and put the result with `context`. */
  siblings: Sibling[]
  /** The latest value of each field. */
  fields: Record<string, string>
  /** `fields` as bytes. */
  readonly rawFields: Record<string, Buffer>
  /** The counters of an ordinary key. A `=` key has its numbers among its `fields`. */
  counters: Record<string, bigint>
  /** When the fields expire, or else the latest value. */
  expiresAt: Date | undefined
  /** A write with this context replaces exactly what this read has seen. */
  context: string
  /** The revision of a `=` key. It is 0 for an ordinary key, and without a value. */
  revision: bigint
}

export interface Sibling {
  value: Buffer
  writtenAt: Date
  expiresAt: Date | undefined
}

export interface WriteResult {
  /** The context of the new version, with which a get can read this write. */
  context: string
  /** The new revision of a `=` key. It is 0 for an ordinary key, and after a delete. */
  revision: bigint
  /** Whether an earlier attempt with the same operation ID had already performed the write. */
  deduplicated: boolean
  /**
   * The new value of each field to which a patch of a `=` key has added. It is empty while nodes of 0.5.0 may be in the
   * cluster, and for a retry so late that the key has dropped the counts.
   */
  counts: Record<string, bigint>
}

export interface FieldsJson {
  fields?: Record<string, string>
  fieldsBase64?: Record<string, string>
  binaryFields?: Record<string, string>
}

export interface EntryJson extends FieldsJson {
  found: boolean
  context: string
  revision?: number | bigint
  siblings?: {
    field?: string, counter?: string, valueBase64: string, lwwMillis: number, expiresAtMillis: number | null
  }[]
  counters?: Record<string, number | bigint>
  fieldsExpireAtMillis?: number
}

export interface WriteJson extends FieldsJson {
  context: string
  revision?: number | bigint
  deduplicated: boolean
}

export function toEntry(key: string, json: EntryJson): Entry {
  // The full form of the JSON, which nodes of 0.5.0 send, also has fields as siblings, or their encoding for a `=` key.
  const isHash = json.revision !== undefined && json.fields !== undefined
  const puts = (json.siblings ?? []).filter(sibling => (sibling.field ?? sibling.counter) === undefined).map(put => ({
    value: fromBase64(put.valueBase64), writtenAt: new Date(put.lwwMillis), expiresAt: toDate(put.expiresAtMillis),
  }))
  // Among values with the same timestamp, the last one wins.
  const latest = puts.toSorted((a, b) => a.writtenAt.getTime() - b.writtenAt.getTime()).at(-1)
  const value = isHash ? undefined : latest?.value
  const fields = toFields(json)
  return {
    key,
    found: json.found,
    value,
    get text() {
      return value && toText(value)
    },
    siblings: isHash ? [] : puts,
    fields,
    get rawFields() {
      return record(Object.entries(fields).map(([name, value]) => [name, toBytes(name, value)]))
    },
    counters: record(Object.entries(json.counters ?? {}).map(([name, count]) => [name, BigInt(count)])),
    expiresAt: toDate(json.fieldsExpireAtMillis) ?? latest?.expiresAt,
    context: json.context,
    revision: BigInt(json.revision ?? 0),
  }
}

export function toWriteResult(json: WriteJson): WriteResult {
  const { context, revision, deduplicated } = json
  const counts = record(Object.entries(toFields(json)).map(([name, count]) => [name, BigInt(count)]))
  return { context, revision: BigInt(revision ?? 0), deduplicated, counts }
}

export function toFields(json: FieldsJson): Record<string, string> {
  const decode = (base64: string) => toText(fromBase64(base64))
  return record([
    ...Object.entries(json.fields ?? {}),
    ...Object.entries(json.fieldsBase64 ?? {}).map(([name, value]) => [name, decode(value)] as const),
    ...Object.entries(json.binaryFields ?? {}).map(([name, value]) => [decode(name), decode(value)] as const),
  ])
}

function toDate(millis: number | null | undefined): Date | undefined {
  return millis ? new Date(millis) : undefined
}

/** Returns an object without a prototype, in which a name such as "constructor" is like any other. */
function record<T>(entries: (readonly [string, T])[]): Record<string, T> {
  return Object.setPrototypeOf(Object.fromEntries(entries), null)
}
