# paho-mqtt, MQTT.js and Mosquitto's clients use a real cluster, while the leader and their own server are killed.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python paho-mqtt==2.2.0
need_node mqtt@5.17.0
need_program mosquitto_pub mosquitto-clients
cp tests/interop/mqtt/* "$work"

python3 "$work/failover.py" "$(free_ports 4)" "$work"

echo "mosquitto over TLS, with a client certificate"
port=$(free_ports 1)
restante init --servers "a=127.0.0.1:$port" --dir "$work/tls" >/dev/null
restante cert issue client admin --dir "$work/tls" >/dev/null
restante serve --config "$work/tls/servers/a/restante.toml" 2>"$work/server.log" &
stop_at_exit+=($!)
# These clients send an IP address as the server name, and negotiate no ALPN.
tls=(-h 127.0.0.1 -p "$port" --cafile "$work/tls/server-ca.pem" --cert "$work/tls/clients/admin.pem" --key "$work/tls/clients/admin.key")
deadline=$((SECONDS + 60))
until mosquitto_pub "${tls[@]}" -t lamp -m on -r -q 1 2>/dev/null; do
    [ $SECONDS -lt $deadline ] || fail "no server: $(cat "$work/server.log")"
    sleep 0.1
done
for version in 31 311 5; do
    [ "$(mosquitto_sub "${tls[@]}" -V $version -t '#' -v -C 1 -W 30)" = "lamp on" ] || fail "no retained message in version $version"
done
