'use strict';

const { configs } = require('@eslint/js');
const { browser, nodeBuiltin } = require('globals');
const typescript = require('typescript-eslint');

module.exports = [
  configs.recommended,
  { files: ['crates/**/*.js'], languageOptions: { sourceType: 'module', globals: browser } },
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.ts'] })),
  { files: ['docs/**/*.{js,mjs}', 'crates/chat-js/test/**/*.js', 'tests/outer/messaging/{browsers,expo}/*.mjs'], languageOptions: { sourceType: 'module', globals: { ...browser, ...nodeBuiltin } } },
  // ESLint's own parser does not count a JSX tag as a use of its variable.
  { files: ['**/*.jsx'], languageOptions: { parser: typescript.parser } },
  { files: ['{.ci,tests}/**/*.js'], languageOptions: { sourceType: 'commonjs', globals: { process: 'readonly' } } },
  // The chat library keeps to the plain form: one step in each statement.
  {
    files: ['crates/chat-js/**/*.{js,ts}'],
    rules: {
      curly: ['error', 'multi-line', 'consistent'],
      'no-multi-assign': 'error',
      'no-nested-ternary': 'error',
      'no-return-assign': ['error', 'always'],
      'no-sequences': ['error', { allowInParentheses: false }],
      'no-unused-expressions': 'error',
      'no-void': 'error',
      'one-var': ['error', 'never'],
      'no-restricted-syntax': [
        'error',
        { selector: 'VariableDeclarator[id.type=ArrayPattern] > ArrayExpression.init', message: 'Declare each variable in its own statement.' },
        { selector: ':not(ExpressionStatement, ForStatement) > AssignmentExpression', message: 'Assign in a statement of its own.' },
      ],
    },
  },
];
