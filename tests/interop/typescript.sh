# Builds the TypeScript client, checks its format and types, and runs its tests in Node and in Chromium.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program npm nodejs npm
need_chromium
cd clients/typescript
npm ci --loglevel error --no-audit --no-fund --ignore-scripts
npm run --silent build
npm run --silent check
npm test --silent
