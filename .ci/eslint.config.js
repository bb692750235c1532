'use strict';

const { configs } = require('@eslint/js');
const { browser, nodeBuiltin } = require('globals');
const typescript = require('typescript-eslint');

module.exports = [
  configs.recommended,
  { files: ['crates/**/*.js'], languageOptions: { sourceType: 'module', globals: browser } },
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.ts'] })),
  { files: ['docs/**/*.{js,mjs}', 'crates/chat-js/test/**/*.js'], languageOptions: { sourceType: 'module', globals: { ...browser, ...nodeBuiltin } } },
  { files: ['{.ci,tests}/**/*.js'], languageOptions: { sourceType: 'commonjs', globals: { process: 'readonly' } } },
];
