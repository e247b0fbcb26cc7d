// Runs nginx in front of a node, with the configuration from the manual.

import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'

const MANUAL = new URL('../../../../docs/operating/dashboard.md', import.meta.url)

/** Serves `upstream` under /sloop/. With a `certificate` and its `key`, nginx itself is reached over TLS. */
export async function startNginx(directory, port, upstream, { certificate, key } = {}) {
  const [, location] = readFileSync(MANUAL, 'utf8').match(/```nginx\n([^`]+)```/)
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map(name => `${name}_temp_path ${directory};`)
  const tls = certificate ? `ssl; ssl_certificate ${certificate}; ssl_certificate_key ${key}` : ''
  const [config, pid] = ['nginx.conf', 'nginx.pid'].map(name => join(directory, name))
  writeFileSync(
    config,
    `daemon off; master_process off; pid ${pid}; events {}
    http {
      access_log off; ${paths.join(' ')}
      server {
        listen 127.0.0.1:${port} ${tls};
        ${location.replace('http://127.0.0.1:7601', upstream)}
      }
    }`,
  )
  const nginx = spawn('/usr/sbin/nginx', ['-e', 'stderr', '-c', config], { stdio: 'inherit' })
  const exited = once(nginx, 'exit')
  // nginx writes this file once it listens.
  while (!existsSync(pid)) {
    if (await Promise.race([exited, sleep(20)])) throw new Error('nginx has not started')
  }
  return { origin: `${certificate ? 'https' : 'http'}://127.0.0.1:${port}`, stop: () => nginx.kill() && exited }
}
