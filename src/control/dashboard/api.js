// @ts-check
// Sends requests to the node, and turns every failure into a message for the user.

export class RequestError extends Error {
  /**
   * @param {string} message
   * @param {number} status the HTTP status of the node's response, or 0 if it sent none
   */
  constructor(message, status) {
    super(message)
    this.status = status
  }
}

/** @typedef {{method?: string, body?: string, timeout?: number}} Options */
/** @typedef {(path: string, options?: Options) => Promise<any>} Request */

/**
 * Returns the JSON body of a successful response, or throws a `RequestError`.
 * @param {string} path
 * @param {string | null} token
 * @param {Options} options
 */
export async function send(path, token, { timeout = 15000, ...options } = {}) {
  const headers = { 'X-Requested-With': 'sloop', ...(token && { Authorization: `Bearer ${token}` }) }
  const advice = options.method ? 'the request may or may not have taken effect' : 'check that it is running'
  // Relative to the page, which a proxy may serve under a prefix.
  const response = await fetch(`.${path}`, { signal: AbortSignal.timeout(timeout), headers, ...options }).catch(
    () => {},
  )
  const body = await response?.json().catch(() => {})
  if (response?.ok && body) return body
  if (response && body?.error) throw new RequestError(body.error, response.status)
  const cause =
    response && !response.ok ? `a proxy responded with status ${response.status}` : 'the node is not responding'
  throw new RequestError(`${cause}: ${advice}`, 0)
}
