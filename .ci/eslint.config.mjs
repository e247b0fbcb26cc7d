import { createRequire } from 'node:module'

const require = createRequire('/var/tmp/sloop-browser-tools/')
const { recommended } = require('@eslint/js').configs
const globals = require('globals')
const typescript = require('typescript-eslint')

const DASHBOARD = ['src/control/dashboard/**']

export default [
  recommended,
  ...typescript.configs.recommended.map(config => ({ ...config, files: ['**/*.{ts,mts,cts}'] })),
  { rules: { eqeqeq: ['error', 'smart'], 'no-var': 'error', 'prefer-const': 'error' } },
  { ignores: DASHBOARD, languageOptions: { globals: globals.node } },
  { files: DASHBOARD, languageOptions: { globals: globals.browser } },
]
