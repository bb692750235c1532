'use strict';

const { configs } = require('@eslint/js');
const { browser, nodeBuiltin } = require('globals');

module.exports = [
  configs.recommended,
  { files: ['crates/**/*.js'], languageOptions: { sourceType: 'module', globals: browser } },
  { files: ['docs/**/*.{js,mjs}'], languageOptions: { sourceType: 'module', globals: { ...browser, ...nodeBuiltin } } },
  { files: ['{.ci,tests}/**/*.js'], languageOptions: { sourceType: 'commonjs', globals: { process: 'readonly' } } },
];
