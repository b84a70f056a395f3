# paho-mqtt, MQTT.js and Mosquitto's clients use a real cluster, while the leader and their own server are killed.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python paho-mqtt==2.2.0
need_node mqtt@5.17.0
need_program mosquitto_pub mosquitto-clients
cp tests/interop/mqtt/* "$work"

python3 "$work/failover.py" "$work"

echo "mosquitto over TLS, with a client certificate"
dir=$work/cluster
init_cluster a
restante cert issue client admin --dir "$dir" >/dev/null
start_initialized_cluster
port=${RESTANTE_SERVERS#*:}
# These clients send an IP address as the server name, and negotiate no ALPN.
tls=(-h 127.0.0.1 -p "$port" --cafile "$dir/server-ca.pem" --cert "$dir/clients/admin.pem" --key "$dir/clients/admin.key")
wait_until mosquitto_pub "${tls[@]}" -t lamp -m on -r -q 1
for version in 31 311 5; do
    [ "$(mosquitto_sub "${tls[@]}" -V $version -t '#' -v -C 1 -W 30)" = "lamp on" ] || fail "no retained message in version $version"
done
