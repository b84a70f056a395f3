# Builds the TypeScript client, checks its format and types, and runs its tests in Node, in Chromium and under Jest.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program npm nodejs npm
need_program ip iproute2
need_program ps procps
need_chromium
need_node jest@30.5.2 jest-environment-jsdom@30.5.2
cd clients/typescript
npm ci --loglevel error --no-audit --no-fund --ignore-scripts --prefer-offline
npm run --silent build
npm run --silent check
# Sentry's SDK must not reach the network.
isolated bash -c 'ip link set lo up && npm test --silent'

mkdir -p "$work/project/node_modules/restante"
cp -r package.json dist "$work/project/node_modules/restante"
cp ../../tests/interop/typescript/jsdom.test.cjs "$work/project"
cd "$work/project"
start_cluster 1
jest --config '{"testEnvironment": "jsdom", "transform": {}, "cacheDirectory": "cache"}'
