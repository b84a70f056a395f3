# Drives the web console in Chromium, through HAProxy with TLS, under a base path and with authentication on.
# Set SCREENSHOTS to a folder to get pictures of an incident.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_chromium
need_proxy haproxy
need_node playwright-core@1.66.1 mqtt@5.17.0

# The servers start after the proxy has chosen its port, so they have an address of their own.
IFS=, read -r a b c <<<"$(free_ports 3)"
restante init --servers "a=127.0.0.2:$a,b=127.0.0.2:$b,c=127.0.0.2:$c" --dir "$work/cluster" >/dev/null
sed -i -e 's/^tls-cert/peer-cert/; s/^tls-key/peer-key/; /^client-ca/d' \
    -e '1i tls-by-proxy = true\ntrusted-proxies = ["127.0.0.1"]\nbase-path = "/mq"' "$work"/cluster/servers/*/restante.toml
servers=127.0.0.2:$a,127.0.0.2:$b,127.0.0.2:$c
start_proxy haproxy "$servers"

cp --parents tests/harness/harness.mjs tests/interop/console/*.mjs "$work"
SERVERS=$servers WORK=$work NODE_EXTRA_CA_CERTS=$PROXY_CA node --test-reporter spec "$work/tests/interop/console/console.test.mjs"
