/**
 * Converts between strings and bytes without loss. Data that is not UTF-8 has its bytes from 0x80 on represented by the
 * lone surrogates U+DC80 to U+DCFF, as in PEP 383, so that any key of a listing can be read or deleted.
 */

import { isUtf8 } from 'node:buffer'
import { inspect } from 'node:util'

const ESCAPE = 0xdc00

export function toText(bytes: Buffer): string {
  if (isUtf8(bytes)) return bytes.toString()
  return bytes.toString('latin1').replace(/[\x80-\xff]/g, byte => String.fromCharCode(ESCAPE + byte.charCodeAt(0)))
}

/** Returns a copy, so that all attempts of a write send the same bytes. `what` names the argument in errors. */
export function toBytes(what: string, data: string | Uint8Array): Buffer {
  if (data instanceof Uint8Array) return Buffer.from(data)
  if (typeof data !== 'string') throw new TypeError(`${what} must be a string or bytes, not ${inspect(data)}`)
  if (data.isWellFormed()) return Buffer.from(data)
  return Buffer.concat(data.split(/([\udc80-\udcff])/u).map((part, i) => {
    if (i % 2 === 1) return Buffer.of(part.charCodeAt(0) - ESCAPE)
    if (part.isWellFormed()) return Buffer.from(part)
    throw new TypeError(`${what} contains half of a surrogate pair`)
  }))
}

export function fromBase64(base64: string): Buffer {
  return Buffer.from(base64, 'base64')
}

export function percentEncode(bytes: Buffer): string {
  return bytes.toString('latin1').replace(/[^\w-]/g, byte => `%${byte.charCodeAt(0).toString(16).padStart(2, '0')}`)
}
