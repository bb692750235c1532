'use strict';

const { configs } = require('@eslint/js');
const { browser, nodeBuiltin } = require('globals');
const typescript = require('typescript-eslint');

module.exports = [
  configs.recommended,
  { files: ['crates/**/*.js'], languageOptions: { sourceType: 'module', globals: browser } },
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.ts'] })),
  { files: ['docs/**/*.{js,mjs}', 'crates/chat-js/test/**/*.js', 'tests/outer/expo/*.mjs'], languageOptions: { sourceType: 'module', globals: { ...browser, ...nodeBuiltin } } },
  // ESLint's own parser does not count a JSX tag as a use of its variable.
  { files: ['**/*.jsx'], languageOptions: { parser: typescript.parser } },
  { files: ['{.ci,tests}/**/*.js'], languageOptions: { sourceType: 'commonjs', globals: { process: 'readonly' } } },
];
