/** The shop that faults.py describes, in TypeScript. */

import { setTimeout as sleep } from 'node:timers/promises'

import { Client, SloopError } from 'sloopdb'

const client = new Client(process.argv[2])
let isOpen = true
process.stdin.on('end', () => (isOpen = false)).resume()

const now = () => Date.now() / 1000

async function report(what: string, request: () => Promise<unknown>): Promise<void> {
  const start = now()
  let outcome = 'ok'
  try {
    await request()
  } catch (error) {
    if (!(error instanceof SloopError)) throw error
    console.error(what, error.message)
    outcome = error.mayHaveWritten ? 'unknown' : 'failed'
  }
  console.log(`${start} ${now()} ${outcome} ${what}`)
}

async function shop(shopper: number): Promise<void> {
  for (let item = 0; isOpen; item++) {
    const cart = `typescript:cart:${shopper}:${Math.floor(item / 20)}`
    await report(`set ${cart} ${item}`, () => client.patch(cart, { set: { [item]: '1' } }))
    await report('count typescript:sales', () => client.patch('typescript:sales', { add: { n: 1 } }))
    await report('add =typescript:orders', () => client.add('=typescript:orders'))
    await sleep(50)
  }
}

async function watch(key: string): Promise<void> {
  while (isOpen) {
    await report(`read ${key}`, () => client.get(key))
    await sleep(50)
  }
}

async function takeStock(): Promise<void> {
  while (isOpen) {
    await report('lock =stock', async () => {
      await using lock = await client.lock('=stock', { ttl: 5000 })
      const start = now()
      await sleep(50)
      const end = now()
      if (lock.held) console.log(`${start} ${end} ok hold ${lock.token}`)
    })
  }
}

await Promise.all([shop(0), shop(1), watch('typescript:sales'), watch('=typescript:orders'), takeStock(), takeStock()])
