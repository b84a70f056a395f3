# Runs the files in deploy/proxies in front of a cluster that is set up as docs/how-to/run-behind-a-proxy.md says.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_python httpx==0.28.1 httpx-sse==0.4.3 paho-mqtt==2.2.0 websockets==17.4

IFS=, read -r a b c <<<"$(free_ports 3)"
dir=$work/cluster
restante init --servers "a=127.0.0.1:$a,b=127.0.0.1:$b,c=127.0.0.1:$c" --dir "$dir" >/dev/null
for server in a b c; do
    config=$dir/servers/$server/restante.toml
    sed -i -e 's/^tls-cert/peer-cert/; s/^tls-key/peer-key/; /^client-ca/d' \
        -e '1i tls-by-proxy = true\ntrusted-proxies = ["127.0.0.1"]\nbase-path = "/mq"' "$config"
    restante serve --config "$config" 2>"$work/$server.log" &
    stop_at_exit+=($!)
    export "PID_$server=$!"
done
deadline=$((SECONDS + 60))
for port in "$a" "$b" "$c"; do
    until curl --silent --fail --output /dev/null "http://127.0.0.1:$port/health/ready"; do
        [ $SECONDS -lt $deadline ] || fail "no cluster: $(cat "$work"/?.log)"
        sleep 0.1
    done
done

for proxy in haproxy nginx caddy; do
    start_proxy $proxy "127.0.0.1:$a,127.0.0.1:$b,127.0.0.1:$c"
    echo "$proxy,$PROXY_URL,$PROXY_NATIVE,$PROXY_CA" >>"$work/proxies.csv"
done
RESTANTE_TOKEN=$(grep -o 'rst_[0-9a-f]*' "$dir/admin.toml") RESTANTE_CONTEXTS=$work/no-contexts.toml \
    python3 tests/interop/proxies/through.py "$work" || fail "$(tail -n 20 "$work"/?.log "$work"/*/log)"
