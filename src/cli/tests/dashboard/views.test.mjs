// Every view in every state, with invented data: no error, nothing that moves, nothing unreadable. With PICTURES=FOLDER
// it also leaves a picture of each there.

import assert from 'node:assert/strict'
import { mkdirSync } from 'node:fs'
import { after, test } from 'node:test'

import { Browser } from './browser.mjs'
import { POOR_TOKEN, pretend, STATES } from './pretend.mjs'

const PHONE = { isPhone: true }
const LIGHT = { theme: 'light' }

/** States that are looked at in other views than that of the cluster. */
const ELSEWHERE = [
  ['calm', 'requests'],
  ['failing', 'requests', LIGHT],
  ['features', 'requests', PHONE],
  ['calm', 'keys'],
  ['siblings', 'keys/cart:17'],
  ['siblings', 'keys/cart:17', PHONE],
  ['deleted', 'keys/cart:17'],
  ['expired', 'keys/cart:17'],
  ['binary', 'keys/cart:17', LIGHT],
  ['calm', 'changes'],
  ['staged', 'changes', LIGHT],
  ['staged', 'changes', PHONE],
  ['refused', 'changes'],
  ['joining', 'changes'],
  ['calm', 'experiments'],
  ['siblings', 'experiments', LIGHT],
  ['siblings', 'experiments', PHONE],
]
const CLUSTER = Object.keys(STATES).map(state => [state, 'cluster'])
const CLUSTER_OTHERWISE = [
  ['down', 'cluster', PHONE],
  ['many', 'cluster', LIGHT],
  ['joining', 'cluster', { isStill: true }],
  ['down', 'cluster', { size: [1280, 720] }],
  ['gone', 'cluster', LIGHT],
  ['gone', 'cluster', PHONE],
]

/** Failed requests that belong to a state. */
const EXPECTED = { token: /status of 401/, starting: /status of 503/, gone: /ERR_EMPTY_RESPONSE/ }

const { server, url } = await pretend()
const browser = new Browser()
after(async () => {
  await browser.close()
  server.close()
})

for (const [state, view, options = {}] of [...CLUSTER, ...CLUSTER_OTHERWISE, ...ELSEWHERE]) {
  const name = [state, view, ...Object.entries(options).map(([option, value]) => `${option}=${value}`)].join(' ')
  test(name, async () => {
    const page = await browser.open(`${url}/?state=${state}#${view}`, options)
    await page.untilShown()
    if (state === 'gone') await page.until("$('.old')")
    if (process.env.PICTURES) {
      mkdirSync(process.env.PICTURES, { recursive: true })
      await page.picture(`${process.env.PICTURES}/${name.replace(/[^\w=]+/g, '-')}.png`, options.isPhone)
    }
    const faults = await page.faults()
    await page.close()
    assert.deepEqual(
      faults.filter(fault => !EXPECTED[state]?.test(fault)),
      [],
    )
  })
}

test('the hottest keys are listed, without the names that the token may not read', async () => {
  const page = await browser.open(`${url}/?state=calm#requests`)
  await page.until("/61.*cart:17[^]*Hidden/.test($('.hot')?.innerText)")
  await page.close()
})

test('a token that allows too little is named, and can be replaced', async () => {
  const page = await browser.open(`${url}/?state=token#cluster`)
  const enter = async token => {
    await page.until("$('dialog[open]')")
    await page.submit('.token form', { token })
  }
  await enter(POOR_TOKEN)
  await page.until("$('#absent h1')?.innerText === 'Not allowed'")
  await page.click('Use another token', '#absent')
  await enter('right')
  await page.until("$('.verdict h1')?.innerText === 'All’s well'")
  await page.close()
})
