// Takes a screenshot of one mock state, and prints the page's problems.
//
//   node src/tools/system-tests/dashboard/screenshot.mjs STATE [VIEW] [--phone] [--light] [--still]
//     [--size WxH] [--whole] [--out FILE]

import { launchBrowser, openPage } from './browser.mjs'
import { startMockServer } from './mock_server.mjs'
import { parseArgs } from 'node:util'

const options = {
  phone: { type: 'boolean' },
  light: { type: 'boolean' },
  still: { type: 'boolean' },
  whole: { type: 'boolean' },
  size: { type: 'string', default: '1440x900' },
  out: { type: 'string', default: 'page.png' },
}
const { values, positionals } = parseArgs({ options, allowPositionals: true })
const [state = 'healthy', view = 'cluster'] = positionals

const { server, url } = await startMockServer()
const browser = await launchBrowser()
try {
  const theme = values.light ? 'light' : 'dark'
  const size = values.size.split('x').map(Number)
  const page = await openPage(browser, `${url}/?state=${state}#${view}`, {
    theme,
    size,
    isPhone: values.phone,
    reducedMotion: values.still,
  })
  await page.untilRendered()
  await page.tab.screenshot({ path: values.out, fullPage: values.whole })
  for (const problem of await page.problems()) console.log(problem)
} finally {
  await browser.close()
  server.close()
}
