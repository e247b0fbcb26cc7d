// Starts six nodes with TLS and tokens, and runs the CLI and other clients against them.

import assert from 'node:assert/strict'
import { execFile, spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { promisify } from 'node:util'

import { startNginx } from './nginx.mjs'

const SLOOP = resolve(process.env.SLOOP ?? 'target/debug/sloop')
const PORT = +(process.env.SLOOP_PORT ?? 24600)
export const NAMES = ['n1', 'n2', 'n3', 'n4', 'n5', 'n6']
export const TOKEN = randomBytes(24).toString('hex')

const address = (name, offset = 0) => `127.0.0.1:${PORT + 10 * NAMES.indexOf(name) + offset}`
const directory = mkdtempSync(join(tmpdir(), 'dashboard-'))
const [ca, certificate, key] = ['ca.pem', '127.0.0.1.pem', '127.0.0.1-key.pem'].map(name =>
  join(directory, 'tls', name),
)
const nodes = new Map()
let nginx

/** Runs the CLI against n1, over TLS. Returns its exit code and output. */
export async function sloop(...args) {
  const env = { SLOOP_ADDR: address('n1'), SLOOP_HTTP_ADDR: address('n1', 1), SLOOP_TOKEN: TOKEN, SLOOP_TLS_CA: ca }
  const running = promisify(execFile)(SLOOP, args, { cwd: directory, env, maxBuffer: Infinity })
  const { code = 0, stdout, stderr } = await running.catch(failure => failure)
  return { code, stdout, stderr }
}

/** Runs the CLI, which must succeed, and returns its output. */
export async function succeed(...args) {
  const { code, stdout, stderr } = await sloop(...args)
  assert.equal(code, 0, stderr)
  return stdout
}

/** Runs a Redis command, and returns its reply. */
export async function redis(...args) {
  const options = ['-u', `redis://${address('n1', 2)}`, '-2', '--json']
  const env = { ...process.env, REDISCLI_AUTH: TOKEN }
  return JSON.parse((await promisify(execFile)('redis-cli', [...options, ...args], { env })).stdout)
}

/** Sends an HTTP request for a key, which is text or bytes, and returns the JSON response. */
export async function kv(method, key, { node = 'n1', body, headers } = {}) {
  const path = Buffer.from(key).toString('hex').replace(/../g, '%$&')
  const all = { Authorization: `Bearer ${TOKEN}`, 'Content-Type': 'application/octet-stream', ...headers }
  const response = await fetch(`http://${address(node, 1)}/kv/${path}`, { method, body, headers: all })
  assert.equal(response.status, 200, `${method} ${key}`)
  return response.json()
}

/** Starts the cluster. Returns the URLs that lead to the dashboard of n1, and tokens with a single permission. */
export async function startCluster() {
  await succeed('tls', 'init', 'tls', '127.0.0.1')
  const addToken = async right => (await succeed('token', 'add', right, '--rights', right, '--file', 'acl')).trim()
  const tokens = { metrics: await addToken('metrics'), read: await addToken('read') }
  const settings = {
    join: NAMES.map(name => address(name)).join(','),
    token: TOKEN,
    'acl-file': 'acl',
    'tls-ca': ca,
    'tls-cert': certificate,
    'tls-key': key,
    partitions: 64,
    cores: 1,
    memory: '128MiB',
    // So slow that a layout change lasts until a test cancels it.
    'background-rate': '64KiB',
    'drain-period': '0s',
    'log-level': 'error',
  }
  for (const name of NAMES) {
    const own = { name, 'data-dir': name, listen: address(name), http: address(name, 1), redis: address(name, 2) }
    const options = Object.entries({ ...settings, ...own }).flatMap(([option, value]) => [`--${option}`, value])
    const node = spawn(SLOOP, ['serve', '--no-pin', ...options], { cwd: directory, stdio: ['ignore', 'ignore', 2] })
    nodes.set(name, { node, exited: once(node, 'exit') })
  }
  for (const name of NAMES) await succeed('wait', '--for', 'ready', '--timeout', '60s', '--http', address(name, 1))
  await succeed('wait', '--for', 'no-transfers')
  nginx = await startNginx(directory, PORT + 90, `https://${address('n1', 1)}`, { certificate, key })
  const urls = {
    plaintext: `http://${address('n1', 1)}/`,
    TLS: `https://${address('n1', 1)}/`,
    nginx: `${nginx.origin}/sloop/`,
  }
  return { urls, tokens }
}

export async function stopNodes(names, signal = 'SIGTERM') {
  for (const name of names) nodes.get(name).node.kill(signal)
  await Promise.all(names.map(name => nodes.get(name).exited))
}

export async function stopCluster() {
  await nginx?.stop()
  await stopNodes([...nodes.keys()], 'SIGKILL')
  rmSync(directory, { recursive: true, force: true })
}
