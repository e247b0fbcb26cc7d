// DOM helpers. Elements are created once and updated only when a value changes, so that nothing flickers or loses the
// focus.

import { describeError } from './format.js'

export function h(tag, props = {}, ...children) {
  const element = document.createElement(tag)
  for (const [name, value] of Object.entries(props)) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value)
    else if (name in element && name !== 'list') element[name] = value
    else element.setAttribute(name, value)
  }
  element.append(...children.flat().filter(child => child != null))
  return element
}

export const svg = (tag, attributes = {}, ...children) => {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag)
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value)
  element.append(...children)
  return element
}

export const setText = (element, text) => {
  if (element.textContent !== String(text)) element.textContent = text
}
export const setAttr = (element, name, value) => {
  if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value)
}

/** Reconciles the children of `parent` with `items` by key. `create` builds a child, and `update` refreshes it. */
export function renderList(parent, items, key, create, update) {
  const old = new Map([...parent.children].map(child => [child.dataset.key, child]))
  items.forEach((item, i) => {
    let child = old.get(String(key(item)))
    if (child) old.delete(String(key(item)))
    else {
      child = create(item)
      child.dataset.key = key(item)
    }
    if (parent.children[i] !== child) parent.insertBefore(child, parent.children[i] ?? null)
    update?.(child, item)
  })
  for (const child of old.values()) child.remove()
}

// Each severity has its own shape, so that colour is never the only cue.
const DISC = 'M12 2a10 10 0 1 0 0 20 10 10 0 0 0 0-20z'
const SHAPES = {
  ok: `${DISC}m-1.5 14.5 7.5-7.5-1.7-1.7-5.8 5.8-2.3-2.3-1.7 1.7z`,
  busy: `${DISC}m1.2 5H10.8v5.8l4.5 2.7 1.2-2-3.3-2z`,
  warn: 'M12 2 1 21.5h22zm-1.2 7h2.4v6.5h-2.4zm0 8h2.4v2.4h-2.4z',
  bad:
    'M7.9 2h8.2L22 7.9v8.2L16.1 22H7.9L2 16.1V7.9z' +
    'M8.2 6.5 6.5 8.2l3.8 3.8-3.8 3.8 1.7 1.7 3.8-3.8 3.8 3.8 1.7-1.7-3.8-3.8 3.8-3.8-1.7-1.7-3.8 3.8z',
}

export function icon(level, more = {}) {
  const shape = svg('path', { d: SHAPES[level], 'fill-rule': 'evenodd' })
  return svg('svg', { viewBox: '0 0 24 24', class: 'icon', 'data-level': level, 'aria-hidden': 'true', ...more }, shape)
}

/** Creates a paragraph with an error message. */
export const problem = message => h('p', { className: 'problem' }, icon('bad'), describeError(message))

/** Creates a table. Each of `heads` is a text or a cell. */
export function table(className, heads, rows) {
  const cells = heads.map(head => (typeof head === 'string' ? h('th', { scope: 'col' }, head) : head))
  return h('table', { className }, h('thead', {}, h('tr', {}, cells)), h('tbody', {}, rows))
}

export function iconUrl(level, colour) {
  const image = new XMLSerializer().serializeToString(icon(level, { fill: colour }))
  return `data:image/svg+xml,${encodeURIComponent(image)}`
}
