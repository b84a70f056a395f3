# Runs in the container that `tests/operations/deploy/run systemd` boots. The unit runs server a, and b and c run beside it.
set -euxo pipefail
trap '[ -e passed ] || journalctl --no-pager -u restante -n 40' EXIT
export HOME=/root
echo "127.0.0.1 localhost" >/etc/hosts

await() {
    for _ in $(seq 600); do
        eval "$1" && return
        sleep 0.2
    done 2>/dev/null
    return 1
}
property() { systemctl show restante --value -p "$1"; }

install restante /usr/local/bin/
restante init --servers a=localhost,b=localhost,c=localhost --dir /tmp/restante-cluster
restante context import /tmp/restante-cluster/admin.toml

# As in docs/how-to/deploy.md.
install -D -m 644 restante.sysusers /etc/sysusers.d/restante.conf
install -m 644 restante.service /etc/systemd/system/
systemd-sysusers
install -D -t /etc/restante -m 640 -g restante /tmp/restante-cluster/servers/a/*
sed -i 's|^data = .*|data = "/var/lib/restante"|' /etc/restante/restante.toml
systemctl daemon-reload
systemctl enable --now restante
echo "ok: the unit starts without the other servers"

mkdir /run/systemd/system/restante.service.d -p
printf '[Service]\nWatchdogSec=5s\n' >/run/systemd/system/restante.service.d/watchdog.conf
sed -i '1a audit-log = "/var/log/restante/audit.jsonl"' /etc/restante/restante.toml
systemctl daemon-reload
systemctl restart restante
for name in b c; do
    restante serve --config /tmp/restante-cluster/servers/$name/restante.toml --log error &
done
await 'restante health --config /etc/restante/restante.toml'
pid=$(property MainPID)
grep -q '^Seccomp:.2' "/proc/$pid/status"
restante server transfer a
restante queue create jobs
# Enough for a checkpoint.
head -c 150000000 /dev/zero | tr '\0' x | fold -w 500000 | restante queue send jobs --lines - --timeout 60s >/dev/null
await 'ls /var/lib/restante/checkpoint/*.msg'
restante backup /tmp/backup --servers localhost:8080
restante user create ann --password-stdin <<<"a long password"
restante status --digest
test -s /var/log/restante/audit.jsonl
echo "ok: traffic, a checkpoint, a backup and the audit log pass the sandbox; status: $(property StatusText)"

sed -i '1a log = "warn,restante=info"' /etc/restante/restante.toml
systemctl reload restante
await 'journalctl -u restante | grep -i "restante\[.*reloaded"'
sed -i '1a no-such-setting = 1' /etc/restante/restante.toml
if systemctl reload restante; then exit 1; fi
sed -i /no-such-setting/d /etc/restante/restante.toml
watchdog=$(property WatchdogTimestampMonotonic)
await '[ "$(property WatchdogTimestampMonotonic)" -gt $((watchdog + 6000000)) ]'
test "$(property MainPID) $(property ActiveState)" = "$pid active"
echo "ok: reloading keeps the process and reports an invalid file, and the watchdog is fed"

kill -STOP "$pid"
await '[ "$(property NRestarts)" = 1 ] && restante health --config /etc/restante/restante.toml'
echo "ok: the watchdog restarts a server that hangs"

systemctl stop restante
test "$(property Result) $(property ExecMainStatus)" = "success 0"
systemctl start restante
await 'restante health --config /etc/restante/restante.toml'
restante server remove a --yes
await '[ "$(property ActiveState) $(property ExecMainStatus)" = "failed 10" ]'
echo "ok: it stops cleanly, and stays stopped once it is removed"
touch passed
