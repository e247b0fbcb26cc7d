// Drives the system's Chromium with Playwright, which `.ci/run setup` installs.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { execFileSync } from 'node:child_process'
import { setTimeout as sleep } from 'node:timers/promises'

const { chromium } = createRequire('/var/tmp/sloop-browser-tools/')('playwright-core')

const TIMEOUT_MS = 20000
const POLL_MS = 50

/**
 * Runs in the page. Measures cumulative layout shift: the worst burst of shifts that are less than 1 s apart and last
 * at most 5 s (https://web.dev/articles/cls).
 */
const OBSERVE_SHIFTS = `
  window.shifts = { worst: 0, sum: 0, start: 0, last: 0, elements: new Set() }
  new PerformanceObserver(list => {
    for (const shift of list.getEntries()) {
      if (shift.hadRecentInput) continue
      const time = shift.startTime
      if (time - shifts.last > 1000 || time - shifts.start > 5000) Object.assign(shifts, { sum: 0, start: time })
      shifts.last = time
      shifts.sum += shift.value
      shifts.worst = Math.max(shifts.worst, shifts.sum)
      for (const { node } of shift.sources) shifts.elements.add(node?.className || node?.nodeName)
    }
  }).observe({ type: 'layout-shift', buffered: true })`

/** Runs in the page. Counts the requests that change something, at the moment at which they are sent. */
const COUNT_WRITES = `
  window.writes = 0
  window.fetch = new Proxy(fetch, {
    apply(fetch, _, [url, options]) {
      if (options?.method) writes++
      return fetch(url, options)
    },
  });`

/** Runs in the page. Checks for overflow, unnamed controls, low contrast (WCAG 2, level AA) and layout shifts. */
function findProblems() {
  const isVisible = element =>
    element.checkVisibility({ opacityProperty: true, visibilityProperty: true }) &&
    element.getBoundingClientRect().width > 2
  const problems = []
  const { scrollWidth } = document.documentElement
  if (scrollWidth > innerWidth + 1) problems.push(`the page scrolls sideways: ${scrollWidth} > ${innerWidth}`)
  for (const element of document.querySelectorAll('button, a, input, select, textarea')) {
    const name = element.ariaLabel || element.textContent.trim() || element.labels?.length
    if (isVisible(element) && !name) problems.push(`a control has no name: ${element.outerHTML.slice(0, 90)}`)
  }
  const context = document.createElement('canvas').getContext('2d', { willReadFrequently: true })
  const rgba = colour => {
    context.clearRect(0, 0, 1, 1)
    context.fillStyle = colour
    context.fillRect(0, 0, 1, 1)
    return [...context.getImageData(0, 0, 1, 1).data]
  }
  const linear = channel => (channel <= 0.04045 ? channel / 12.92 : ((channel + 0.055) / 1.055) ** 2.4)
  const luminance = colour =>
    [0.2126, 0.7152, 0.0722].reduce((sum, weight, i) => sum + weight * linear(colour[i] / 255), 0)
  const background = element => {
    const colour = rgba(getComputedStyle(element).backgroundColor)
    return colour[3] > 250 || !element.parentElement ? colour : background(element.parentElement)
  }
  const hasText = element => [...element.childNodes].some(node => node.nodeType === Node.TEXT_NODE && node.data.trim())
  const lowContrast = new Map()
  for (const element of document.querySelectorAll('body *')) {
    if (!hasText(element) || !isVisible(element) || element.closest('svg, :disabled, .old')) continue
    const style = getComputedStyle(element)
    const [a, b] = [luminance(rgba(style.color)), luminance(background(element))]
    const contrast = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05)
    const size = parseFloat(style.fontSize)
    const isLarge = size >= 24 || (size >= 18.66 && style.fontWeight >= 700)
    if (contrast < (isLarge ? 3 : 4.5))
      lowContrast.set(style.color, `contrast ${contrast.toFixed(2)}: ${element.textContent.slice(0, 40)}`)
  }
  problems.push(...lowContrast.values())
  // A headline of another length moves the lines below it. Up to 0.1, a page counts as stable.
  if (shifts.worst > 0.1)
    problems.push(`the layout shifts by ${shifts.worst.toFixed(3)}: ${[...shifts.elements].join(', ')}`)
  return problems
}

export function launchBrowser() {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim()
  return chromium.launch({ executablePath, args: ['--disable-gpu'] })
}

/** Opens a URL in a new tab. `initScript` runs before the page's own scripts. */
export async function openPage(browser, url, options = {}) {
  const { size = [1440, 900], isPhone = false, theme = 'dark', reducedMotion = false, initScript = '' } = options
  const [width, height] = isPhone ? [390, 844] : size
  const tab = await browser.newPage({
    viewport: { width, height },
    deviceScaleFactor: isPhone ? 2 : 1,
    isMobile: isPhone,
    ignoreHTTPSErrors: true,
    colorScheme: theme,
    reducedMotion: reducedMotion ? 'reduce' : 'no-preference',
  })
  const page = new Page(tab)
  await tab.addInitScript(COUNT_WRITES + OBSERVE_SHIFTS + initScript)
  await tab.goto(url)
  return page
}

class Page {
  /** Uncaught exceptions and console errors, including Content-Security-Policy violations. */
  #errors = []

  constructor(tab) {
    this.tab = tab
    tab.on('pageerror', error => this.#errors.push(error.stack))
    tab.on('console', message => {
      if (message.type() === 'error') this.#errors.push(`${message.text()} ${message.location().url}`)
    })
  }

  /** Evaluates an expression in the page, where `$` is `querySelector`. */
  evaluate(expression) {
    return this.tab.evaluate(`{ const $ = selector => document.querySelector(selector); ${expression} }`)
  }

  /** Polls until an expression is truthy. */
  async until(expression, timeout = TIMEOUT_MS) {
    const deadline = Date.now() + timeout
    while (!(await this.evaluate(`!!(${expression})`))) {
      if (Date.now() > deadline) {
        throw new Error(`not within ${timeout / 1000} s: ${expression}\n${await this.tab.innerText('body')}`)
      }
      await sleep(POLL_MS)
    }
  }

  /** Waits until the page has rendered its data and the ring's animation has settled. */
  async untilRendered() {
    await this.until("$('main > :not([hidden])') || $('dialog[open]') || $('#absent:not([hidden])')")
    await this.until('performance.now() > 2500')
  }

  /** Finds the button with this label inside the first element that matches `selector` and contains `text`. */
  button(label, selector = 'body', text = '') {
    return this.tab.locator(selector, { hasText: text }).first().getByRole('button', { name: label, exact: true })
  }

  /** Clicks a button. A key comes first, so that the click is a new gesture however soon it follows the last one. */
  async click(...button) {
    await this.tab.keyboard.press('Shift')
    await this.button(...button).click()
  }

  /**
   * Double-clicks and then triple-clicks a button. The later clicks wait until the expression `settled` holds, so that
   * they hit whatever the first one has caused. Checks that they write nothing, and close no dialog.
   */
  async doubleClick(button, settled) {
    await this.click(...button)
    await this.until(settled)
    const effects = "[writes, !$('dialog[open]')]"
    const before = await this.evaluate(effects)
    for (const clickCount of [2, 3]) {
      await this.tab.mouse.down({ clickCount })
      await this.tab.mouse.up({ clickCount })
    }
    assert.deepEqual(await this.evaluate(effects), before, `a repeated click on ${button[0]} has acted`)
  }

  /** Double-clicks a button of the Keys view, and returns the page's message about the write. */
  async write(...button) {
    await this.evaluate("$('.outcome').replaceChildren()")
    await this.doubleClick(button, "$('.found fieldset:enabled .outcome')?.textContent")
    return this.tab.textContent('.outcome')
  }

  /** Fills in a form, by the IDs of its fields, and submits it. */
  async submit(form, fields) {
    for (const [id, value] of Object.entries(fields)) {
      await this.evaluate(`$('#${id}').value = '${value}'; $('#${id}').dispatchEvent(new Event('change'))`)
    }
    await this.evaluate(`$('${form}').requestSubmit()`)
  }

  /** Looks up a key in the Keys view, and waits for the result. */
  async lookUp(name) {
    await this.tab.fill('#key', name)
    const isRead = request => request.url().includes('/admin/contents')
    await Promise.all([this.tab.waitForRequest(isRead), this.tab.press('#key', 'Enter')])
    await this.until("$('.found [aria-busy=false]')")
  }

  /** Returns all errors so far, and the accessibility problems of the current page. */
  async problems() {
    return [...new Set([...this.#errors, ...(await this.tab.evaluate(findProblems))])]
  }
}
