import { createRequire } from 'node:module'

const require = createRequire('/var/tmp/sloop-browser-tools/')
const { recommended } = require('@eslint/js').configs
const globals = require('globals')
const typescript = require('typescript-eslint')

/** The code that is older than this check. Do not add to the list. */
const UNCHECKED = [
  'src/control/dashboard/{app,chart,dom,format,geometry,health,queries,ring}.js',
  'src/control/dashboard/views/{cluster,experiments,key_list,keys,requests,topology}.js',
  'src/tools/system-tests/dashboard/{browser,cluster.test,mock_server,screenshot,views.test}.mjs',
  'src/tools/system-tests/libraries/drivers/{connect_redis,keyv,limiters,serve}.cjs',
]

/** tsc follows imports into the older code, so it checks only the files that ask for it. */
const typeChecked = {
  create: context => ({
    Program(node) {
      if (!context.sourceCode.text.startsWith('// @ts-check\n')) context.report({ node, message: 'Add // @ts-check' })
    },
  }),
}

export default [
  { ignores: UNCHECKED },
  recommended,
  ...typescript.configs.recommended.map(config => ({ ...config, files: ['**/*.{ts,mts,cts}'] })),
  { rules: { eqeqeq: ['error', 'smart'], 'no-var': 'error', 'prefer-const': 'error' } },
  { files: ['src/tools/**/*.{js,mjs,cjs}'], languageOptions: { globals: globals.node } },
  {
    files: ['src/control/dashboard/**/*.js'],
    languageOptions: { globals: globals.browser },
    plugins: { sloop: { rules: { 'type-checked': typeChecked } } },
    rules: { 'sloop/type-checked': 'error' },
  },
]
