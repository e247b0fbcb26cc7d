// Takes pictures of one state of the page, and says what is wrong with it.
//
//   node src/cli/tests/dashboard/look.mjs STATE [VIEW] [--phone] [--light] [--still] [--size 1440x900] [--whole] [--out FILE]

import { Browser } from './browser.mjs'
import { pretend } from './pretend.mjs'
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
const [state = 'calm', view = 'cluster'] = positionals

const { server, url } = await pretend()
const browser = new Browser()
try {
  const theme = values.light ? 'light' : 'dark'
  const size = values.size.split('x').map(Number)
  const page = await browser.open(`${url}/?state=${state}#${view}`, {
    theme,
    size,
    isPhone: values.phone,
    isStill: values.still,
  })
  await page.untilShown()
  await page.picture(values.out, values.whole)
  for (const fault of await page.faults()) console.log(fault)
} finally {
  await browser.close()
  server.close()
}
