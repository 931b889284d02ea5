// @ts-check
// ESLint's recommended rules. This file is CommonJS so that NODE_PATH, which scripts/lint.sh sets, finds the packages.

module.exports = [
  require('@eslint/js').configs.recommended,
  { languageOptions: { globals: require('globals').browser } },
];
