#!/usr/bin/env bash
# curl, OpenSSL, Python and Chromium accept the certificates of `restante init`, by DNS name and by IP address.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_program openssl
need_program python3
need_program certutil libnss3-tools
need_chromium

dir=$work/cluster
ca=$dir/server-ca.pem
init_cluster a --alt-name mq.example.org
restante cert issue client admin --dir "$dir" >/dev/null
start_initialized_cluster
port=${RESTANTE_SERVERS#*:}
certificate=$dir/clients/admin.pem
key=$dir/clients/admin.key

identity() {
    curl --silent --show-error --fail --cacert "$ca" --cert "$certificate" --key "$key" \
        --resolve "mq.example.org:$port:127.0.0.1" "${@:2}" "https://$1:$port/v1/auth/identity"
}
wait_until identity 127.0.0.1

echo "curl"
for host in 127.0.0.1 localhost mq.example.org; do
    [[ $(identity $host --tlsv1.3) == *'"admin"'* ]] || fail "curl, TLS 1.3, $host"
    [[ $(identity $host --tls-max 1.2) == *'"admin"'* ]] || fail "curl, TLS 1.2, $host"
done
[[ $(curl --silent "http://127.0.0.1:$port/") == *https://* ]] || fail "plain HTTP got no explanation"

echo "openssl"
openssl verify -x509_strict -purpose sslserver -CAfile "$ca" "$dir/servers/a/server.pem" >/dev/null
openssl verify -x509_strict -purpose sslclient -CAfile "$dir/client-ca.pem" "$certificate" >/dev/null
s_client() {
    printf 'GET /health/live HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' |
        openssl s_client -quiet -connect "127.0.0.1:$port" -CAfile "$ca" -x509_strict -verify_return_error "$@" 2>&1
}
# An IP address is not a valid server name, but some clients send it as one.
for names in "-servername mq.example.org -verify_hostname mq.example.org" "-servername 127.0.0.1 -verify_ip 127.0.0.1"; do
    answer=$(s_client $names) && [[ $answer == *"HTTP/1.1 200"* ]] || fail "s_client $names: $answer"
done
! s_client -verify_hostname other.example.org >/dev/null || fail "s_client accepted a wrong host name"

echo "python"
python3 tests/interop/tls/strict.py "$port" "$ca" "$certificate" "$key"

echo "chromium"
# Chromium reads the CAs that a user has added from an NSS database in the home directory.
page() {
    HOME=$work/home timeout 60 "$CHROMIUM" --headless --no-sandbox --disable-gpu --no-first-run --no-proxy-server \
        --disable-background-networking --user-data-dir="$(mktemp -d -p "$work")" \
        --host-resolver-rules="MAP mq.example.org 127.0.0.1" --dump-dom "https://$1:$port/v1/auth/identity" 2>/dev/null
}
unset XDG_DATA_HOME
mkdir -p "$work/home/.pki/nssdb"
certutil -d "sql:$work/home/.pki/nssdb" -N --empty-password
[[ $(page 127.0.0.1) != *unauthenticated* ]] || fail "Chromium accepted the certificate without its CA"
certutil -d "sql:$work/home/.pki/nssdb" -A -t C,, -n restante -i "$ca"
for host in 127.0.0.1 mq.example.org; do
    [[ $(page $host) == *unauthenticated* ]] || fail "Chromium did not load the page from $host"
done
