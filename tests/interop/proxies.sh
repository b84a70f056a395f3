# Runs the files in deploy/proxies in front of a cluster that is set up as docs/how-to/run-behind-a-proxy.md says.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_proxy haproxy
need_proxy nginx
need_proxy caddy
need_python httpx==0.28.1 httpx-sse==0.4.3 paho-mqtt==2.2.0 websockets==17.4

dir=$work/cluster
init_cluster a,b,c
sed -i -e 's/^tls-cert/peer-cert/; s/^tls-key/peer-key/; /^client-ca/d' \
    -e '1i tls-by-proxy = true\ntrusted-proxies = ["127.0.0.1"]\nbase-path = "/mq"' "$dir"/servers/*/restante.toml
start_initialized_cluster
export PID_a=${pids[a]} PID_b=${pids[b]} PID_c=${pids[c]}

for proxy in haproxy nginx caddy; do
    start_proxy $proxy "$RESTANTE_SERVERS"
    echo "$proxy,$PROXY_URL,$PROXY_NATIVE,$PROXY_CA" >>"$work/proxies.csv"
done
# The clients must know only the proxies.
unset RESTANTE_SERVERS
RESTANTE_TOKEN=$(grep -o 'rst_[0-9a-f]*' "$dir/admin.toml") RESTANTE_CONTEXTS=$work/no-contexts.toml \
    python3 tests/interop/proxies/through.py "$work"
