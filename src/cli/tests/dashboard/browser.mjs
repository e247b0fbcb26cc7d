// A real Chromium, driven over its pipe (DevTools protocol), without dependencies.

import { spawn } from 'node:child_process'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'

const FLAGS = [
  '--headless=new',
  '--no-sandbox', // The tests also run as root, in containers.
  '--disable-gpu',
  '--no-first-run',
  '--hide-scrollbars',
  '--remote-debugging-pipe',
]
const LIMIT_MS = 20000
const LOOK_MS = 50

/**
 * Runs in the page. Cumulative layout shift after the first paint, and what has moved: the worst burst of shifts with
 * less than 1 s between them, of at most 5 s. Source: https://web.dev/articles/cls
 */
const WATCH_SHIFTS = `
  window.shifts = { worst: 0, sum: 0, began: 0, last: 0, of: new Set() }
  new PerformanceObserver(list => {
    for (const shift of list.getEntries()) {
      if (shift.hadRecentInput) continue
      const at = shift.startTime
      if (at - shifts.last > 1000 || at - shifts.began > 5000) Object.assign(shifts, { sum: 0, began: at })
      shifts.last = at
      shifts.sum += shift.value
      shifts.worst = Math.max(shifts.worst, shifts.sum)
      for (const { node } of shift.sources) shifts.of.add(node?.className || node?.nodeName)
    }
  }).observe({ type: 'layout-shift', buffered: true })`

/** Runs in the page: what is wrong with it for people who see badly, use a keyboard, or have a small screen. */
function findFaults() {
  const isVisible = element =>
    element.checkVisibility({ opacityProperty: true, visibilityProperty: true }) &&
    element.getBoundingClientRect().width > 2
  const faults = []
  const { scrollWidth } = document.documentElement
  if (scrollWidth > innerWidth + 1) faults.push(`the page scrolls sideways: ${scrollWidth} > ${innerWidth}`)
  for (const element of document.querySelectorAll('button, a, input, select, textarea')) {
    const name = element.ariaLabel || element.textContent.trim() || element.labels?.length
    if (isVisible(element) && !name) faults.push(`a control has no name: ${element.outerHTML.slice(0, 90)}`)
  }
  const pen = document.createElement('canvas').getContext('2d', { willReadFrequently: true })
  const rgba = colour => {
    pen.clearRect(0, 0, 1, 1)
    pen.fillStyle = colour
    pen.fillRect(0, 0, 1, 1)
    return [...pen.getImageData(0, 0, 1, 1).data]
  }
  const linear = part => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
  const light = colour => [0.2126, 0.7152, 0.0722].reduce((sum, weight, i) => sum + weight * linear(colour[i] / 255), 0)
  const ground = element => {
    const colour = rgba(getComputedStyle(element).backgroundColor)
    return colour[3] > 250 || !element.parentElement ? colour : ground(element.parentElement)
  }
  const hasText = element => [...element.childNodes].some(node => node.nodeType === Node.TEXT_NODE && node.data.trim())
  const faint = new Map()
  for (const element of document.querySelectorAll('body *')) {
    if (!hasText(element) || !isVisible(element) || element.closest('svg, :disabled, .old')) continue
    const style = getComputedStyle(element)
    const [a, b] = [light(rgba(style.color)), light(ground(element))]
    const contrast = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05)
    const size = parseFloat(style.fontSize)
    const isLarge = size >= 24 || (size >= 18.66 && style.fontWeight >= 700)
    if (contrast < (isLarge ? 3 : 4.5))
      faint.set(style.color, `contrast ${contrast.toFixed(2)}: ${element.textContent.slice(0, 40)}`)
  }
  faults.push(...faint.values())
  // A headline of another length moves the lines below it. Up to 0.1, a page counts as stable.
  if (shifts.worst > 0.1) faults.push(`the layout shifts by ${shifts.worst.toFixed(3)}: ${[...shifts.of].join(', ')}`)
  return faults
}

export class Browser {
  #process
  #home = mkdtempSync(join(tmpdir(), 'dashboard-'))
  #pending = new Map()
  #pages = new Map()
  #next = 0
  #unread = ''

  constructor() {
    const options = { stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'] }
    this.#process = spawn('chromium', [...FLAGS, `--user-data-dir=${this.#home}`, 'about:blank'], options)
    this.#process.stdio[4].on('data', data => this.#read(data))
  }

  #read(data) {
    const messages = (this.#unread + data).split('\0')
    this.#unread = messages.pop()
    for (const message of messages.map(JSON.parse)) {
      const { id, sessionId, method, params } = message
      if (id) {
        this.#pending.get(id)(message)
        this.#pending.delete(id)
      } else {
        this.#pages.get(sessionId)?.hear(method, params)
      }
    }
  }

  async call(method, params = {}, sessionId) {
    const id = ++this.#next
    const response = new Promise(done => this.#pending.set(id, done))
    this.#process.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId })}\0`)
    const { error, result } = await response
    if (error) throw new Error(`${method}: ${error.message}`)
    return result
  }

  /** Opens an address. `before` is a script that runs before those of the page. */
  async open(url, { size = [1440, 900], isPhone = false, theme = 'dark', isStill = false, before = '' } = {}) {
    const { targetId } = await this.call('Target.createTarget', { url: 'about:blank' })
    const { sessionId } = await this.call('Target.attachToTarget', { targetId, flatten: true })
    const page = new Page((method, params) => this.call(method, params, sessionId))
    this.#pages.set(sessionId, page)
    await Promise.all(['Page', 'Runtime', 'Log'].map(domain => page.call(`${domain}.enable`)))
    const [width, height] = isPhone ? [390, 844] : size
    const deviceScaleFactor = isPhone ? 2 : 1
    await page.call('Emulation.setDeviceMetricsOverride', { width, height, deviceScaleFactor, mobile: isPhone })
    const features = [
      { name: 'prefers-color-scheme', value: theme },
      { name: 'prefers-reduced-motion', value: isStill ? 'reduce' : 'no-preference' },
    ]
    await page.call('Emulation.setEmulatedMedia', { features })
    await page.call('Page.addScriptToEvaluateOnNewDocument', { source: WATCH_SHIFTS + before })
    await page.call('Page.navigate', { url })
    return page
  }

  async close() {
    const ended = new Promise(done => this.#process.on('exit', done))
    await Promise.race([this.call('Browser.close').then(() => ended), sleep(5000, null, { ref: false })])
    this.#process.kill('SIGKILL')
    rmSync(this.#home, { recursive: true, force: true, maxRetries: 9, retryDelay: 200 })
  }
}

class Page {
  /** Exceptions, and errors in the console: also what the Content-Security-Policy refuses. */
  errors = []

  constructor(call) {
    this.call = call
  }

  hear(method, params) {
    if (method === 'Runtime.exceptionThrown') {
      const { exception, text } = params.exceptionDetails
      this.errors.push(exception?.description ?? text)
    }
    if (method === 'Log.entryAdded' && params.entry.level === 'error') {
      this.errors.push(`${params.entry.text} ${params.entry.url ?? ''}`)
    }
  }

  /** The value of an expression in the page. `$` finds an element. */
  async value(expression) {
    const scoped = `{ const $ = selector => document.querySelector(selector); ${expression} }`
    const params = { expression: scoped, awaitPromise: true, returnByValue: true }
    const { result, exceptionDetails } = await this.call('Runtime.evaluate', params)
    if (exceptionDetails) throw new Error(`${expression}: ${exceptionDetails.exception?.description}`)
    return result.value
  }

  /** Waits until an expression is true. */
  async until(expression, limit = LIMIT_MS) {
    const end = Date.now() + limit
    while (!(await this.value(`!!(${expression})`))) {
      if (Date.now() > end) {
        const text = await this.value('document.body.innerText')
        throw new Error(`not within ${limit / 1000} s: ${expression}\n${text}`)
      }
      await sleep(LOOK_MS)
    }
  }

  /** Waits until the page shows what there is, and nodes have glided to their places. */
  async untilShown() {
    await this.until("$('main > :not([hidden])') || $('dialog[open]') || $('#absent:not([hidden])')")
    await this.until('performance.now() > 2500')
  }

  /** Clicks the first button with this text in the first element that matches, and that has the words. */
  async click(button, selector = 'body', words = '') {
    const scope = `[...document.querySelectorAll('${selector}')].find(one => one.innerText.includes('${words}'))`
    await this.value(`[...${scope}.querySelectorAll('button')].find(one => one.innerText === '${button}').click()`)
  }

  /** Fills in a form, by the ids of its fields, and submits it. */
  async submit(form, fields) {
    for (const [id, value] of Object.entries(fields)) {
      await this.value(`$('#${id}').value = '${value}'; $('#${id}').dispatchEvent(new Event('change'))`)
    }
    await this.value(`$('${form}').requestSubmit()`)
  }

  /** Presses a key, as on a keyboard. */
  async press(key) {
    const text = key === 'Enter' ? '\r' : key.length === 1 ? key : undefined
    await this.call('Input.dispatchKeyEvent', { type: 'keyDown', key, text })
    await this.call('Input.dispatchKeyEvent', { type: 'keyUp', key })
  }

  /** Everything that is wrong with the page as it stands. */
  async faults() {
    return [...new Set([...this.errors, ...(await this.value(`(${findFaults})()`))])]
  }

  async picture(path, isWhole = false) {
    const { cssContentSize, cssVisualViewport } = await this.call('Page.getLayoutMetrics')
    const { width, height } = isWhole
      ? cssContentSize
      : { width: cssVisualViewport.clientWidth, height: cssVisualViewport.clientHeight }
    const clip = { x: 0, y: 0, width, height, scale: 1 }
    const { data } = await this.call('Page.captureScreenshot', { format: 'png', captureBeyondViewport: isWhole, clip })
    writeFileSync(path, Buffer.from(data, 'base64'))
  }

  async close() {
    await this.call('Page.close')
  }
}
