// Formats numbers, times and keys. Numbers have three significant digits and a unit, and unknown values are a dash.

const NONE = '–'

/** Rounds to three significant digits. */
function short(n) {
  if (n >= 99.95) return n.toFixed(0)
  if (n >= 9.995) return n.toFixed(n % 1 ? 1 : 0)
  return n.toFixed(n % 1 ? (n < 1 ? 2 : 1) : 0)
}

function scaled(n, step, units) {
  let i = 0
  while (n >= step * 0.9995 && i < units.length - 1) {
    n /= step
    i++
  }
  return [short(n), units[i]]
}

export function count(n) {
  if (n == null) return NONE
  return n < 10000 ? Math.round(n).toLocaleString('en') : scaled(n, 1000, ['', 'k', 'M', 'G']).join('')
}

export function rate(n) {
  if (n == null) return NONE
  if (n < 0.05) return '0'
  return n < 9.95 ? n.toFixed(1) : count(n)
}

/** Formats a rate in at most four characters. */
export function brief(n) {
  return n < 9.95
    ? rate(n)
    : scaled(n, 1000, ['', 'k', 'M'])
        .join('')
        .replace(/^(\d\d)\.\d/, '$1')
}

export const bytes = n => (n == null ? NONE : scaled(n, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB']).join(' '))

/** Formats a fraction, with more digits near 100 % so that 99.99 % is not rounded up. */
export function percent(n) {
  if (n == null) return NONE
  if (n <= 0.9 || n >= 1) return `${(100 * n).toFixed(0)} %`
  return `${Math.min(99.99, 100 * n).toFixed(n > 0.99 ? 2 : 1)} %`
}

export function millis(n) {
  if (n == null) return NONE
  if (n < 1) return `${(n * 1000).toFixed(0)} µs`
  return n < 1000 ? `${short(n)} ms` : `${short(n / 1000)} s`
}

const SECOND = 1000
const MINUTE = 60 * SECOND
const HOUR = 60 * MINUTE
const DAY = 24 * HOUR

export function duration(ms) {
  if (ms == null) return NONE
  if (ms < SECOND) return '1 s'
  if (ms < 1.5 * MINUTE) return `${Math.round(ms / SECOND)} s`
  if (ms < 1.5 * HOUR) return `${Math.round(ms / MINUTE)} min`
  return ms < 2 * DAY ? `${Math.round(ms / HOUR)} h` : `${Math.round(ms / DAY)} days`
}

export function ago(ms) {
  if (ms == null) return NONE
  return ms < 1.5 * SECOND ? 'just now' : `${duration(ms)} ago`
}

export const clock = t => new Date(t).toLocaleTimeString('en-GB')

export const dateTime = t => new Date(t).toLocaleString('sv')

export function names(list) {
  if (list.length < 2) return list.join('')
  if (list.length > 4) return `${list.slice(0, 3).join(', ')} and ${list.length - 3} more`
  return `${list.slice(0, -1).join(', ')} and ${list.at(-1)}`
}

export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`

/** Splits an API message of the form "reason: details" into two sentences. */
export function sentences(message) {
  const [reason, ...more] = message.split(': ')
  const sentence = text => text && `${text[0].toUpperCase()}${text.slice(1)}.`
  return [sentence(reason), sentence(more.join(': '))]
}

export const quoteCommands = text => text.replace(/`(.*?)`/g, '“$1”')

/** Formats an API message as a sentence. A leading name such as n1 keeps its case. */
export const describeError = message =>
  quoteCommands(message.replace(/^[a-z]+[ :]/, word => word[0].toUpperCase() + word.slice(1))) +
  (message.endsWith('.') ? '' : '.')

// Keys are arbitrary bytes. These functions hold them in binary strings, with one character per byte, as `atob` does.

/** Matches everything that may need escaping: a UTF-8 sequence, or a single byte. */
const UTF8_SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]|\\/g
/** Characters that could disguise a key: controls, bidirectional overrides, and blanks other than a space. */
const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u

const hex = byte => byte.charCodeAt(0).toString(16).padStart(2, '0')
const fromHex = digits => String.fromCharCode(parseInt(digits, 16))
const ESCAPES = Array.from({ length: 256 }, (_, byte) => `\\x${hex(String.fromCharCode(byte))}`)
const escapeByte = byte => ESCAPES[byte.charCodeAt(0)]
const escapeBytes = binary => binary.replace(/[^]/g, escapeByte)

export const toUtf8 = text => Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join('')
export const toHex = key => key.replace(/[^]/g, hex)
export const percentEncode = key => key.replace(/[^\w.~-]/g, byte => `%${hex(byte).toUpperCase()}`)
export const percentDecode = path => path.replace(/%([\da-f]{2})/gi, (_, digits) => fromHex(digits))

function escapeCharacter(sequence) {
  if (sequence === '\\') return '\\\\'
  if (sequence.length === 1) return escapeByte(sequence)
  try {
    const character = decodeURIComponent(percentEncode(sequence))
    return INVISIBLE.test(character) ? escapeBytes(sequence) : character
  } catch {
    return escapeBytes(sequence)
  }
}

export const escapeText = binary => binary.replace(UTF8_SEQUENCE, escapeCharacter)

/** Formats a key unambiguously. Invalid UTF-8, invisible characters and outer spaces become `\xNN`. */
export const escapeKey = key => escapeText(key).replace(/^ | $/g, escapeBytes)

/** Reverses `escapeKey`. */
export const parseKey = text =>
  toUtf8(text).replace(/\\(?:\\|x([\da-fA-F]{2}))/g, (_, digits) => (digits ? fromHex(digits) : '\\'))
