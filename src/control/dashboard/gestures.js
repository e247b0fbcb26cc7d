// @ts-check
// Lets a click act only on what was shown before its gesture began, and only once.
//
// A gesture is a press of the pointer, Enter or Space, together with its repeats: a double click, a held key. A view
// wraps its buttons in an element whose `data-shows` identifies the data that they act on. A click in there is dropped
// unless it comes from the first press of a gesture, and `data-shows` is the same as at that press.

/** A press repeats the previous one if it is this soon after it, and this near. */
const REPEAT_MS = 500
const REPEAT_PIXELS = 16

/** @typedef {{x: number, y: number}} Place */
/** Presses of keys count as having a place of their own. */
const KEYBOARD = { x: -1e6, y: -1e6 }

const notice = /** @type {HTMLElement} */ (document.getElementById('dropped'))
let last = { ...KEYBOARD, at: -Infinity }
/** Whether there is a press that has not led to a click yet. */
let isPressed = false
/** @type {Map<Element, string | null> | null} What was shown at that press, or null if it is a repeat. */
let seen = null

const shown = () => new Map([...document.querySelectorAll('[data-shows]')].map(e => [e, e.getAttribute('data-shows')]))

/**
 * @param {Place} place
 * @param {Event & {repeat?: boolean}} event
 */
function press({ x, y }, { timeStamp, repeat }) {
  // Space repeats while it is held, but clicks only when it is released.
  if (repeat && isPressed) return
  const isRepeat = repeat || (timeStamp - last.at < REPEAT_MS && Math.hypot(x - last.x, y - last.y) < REPEAT_PIXELS)
  last = { x, y, at: timeStamp }
  isPressed = true
  seen = isRepeat ? null : shown()
  notice.hidden ||= !isRepeat
}

/** Ends the gesture, because the user does something else. */
function interrupt() {
  last.at = -Infinity
  isPressed = false
}

/** @param {MouseEvent} event */
function click(event) {
  const button = /** @type {Element} */ (event.target).closest('button')
  // Assistive technology clicks without a press.
  if (button && !isPressed) press(button.getBoundingClientRect(), event)
  isPressed = false
  last.at = event.timeStamp
  const region = button?.closest('[data-shows]')
  if (!region) return
  const isRepeat = !seen || event.detail > 1
  if (!isRepeat && seen?.get(region) === region.getAttribute('data-shows')) return
  event.preventDefault()
  event.stopPropagation()
  notice.hidden &&= isRepeat
}

addEventListener('pointerdown', event => press(event, event), true)
addEventListener('keydown', event => (['Enter', ' '].includes(event.key) ? press(KEYBOARD, event) : interrupt()), true)
addEventListener('input', interrupt, true)
addEventListener('click', click, true)
