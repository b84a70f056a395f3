# Runs in the container that `tests/operations/deploy/run systemd` boots. The unit runs server a, and b and c run beside it.
install restante /usr/local/bin/
RESTANTE=/usr/local/bin/restante
source harness.bash
timeout_seconds=120
set -x
trap 'clean_up; [ -e passed ] || journalctl --no-pager -u restante -n 40' EXIT
export HOME=/root
echo "127.0.0.1 localhost" >/etc/hosts

property() { systemctl show restante --value -p "$1"; }

restante init --servers a=localhost,b=localhost,c=localhost --dir /tmp/restante-cluster
restante context import /tmp/restante-cluster/admin.toml

# As in docs/how-to/deploy.md.
install -D -m 644 restante.sysusers /etc/sysusers.d/restante.conf
install -m 644 restante.service /etc/systemd/system/
systemd-sysusers
install -D -t /etc/restante -m 640 -g restante /tmp/restante-cluster/servers/a/*.*
sed -i 's|^data = .*|data = "/var/lib/restante"|' /etc/restante/restante.toml
systemctl daemon-reload
# The unit has the guard, even with a config file that lacks it.
sed -i /^require-prepared/d /etc/restante/restante.toml
if systemctl start restante; then exit 1; fi
wait_until eval 'journalctl -u restante | grep "was not prepared"'
systemctl stop restante
echo "ok: the unit refuses a directory that is not prepared"

restante prepare --config /etc/restante/restante.toml
systemctl enable --now restante
echo "ok: the unit starts without the other servers"

mkdir /run/systemd/system/restante.service.d -p
printf '[Service]\nWatchdogSec=5s\n' >/run/systemd/system/restante.service.d/watchdog.conf
sed -i '1a audit-log = "/var/log/restante/audit.jsonl"' /etc/restante/restante.toml
systemctl daemon-reload
systemctl restart restante
for name in b c; do
    start_server $name --config /tmp/restante-cluster/servers/$name/restante.toml
done
wait_until restante health --config /etc/restante/restante.toml
pid=$(property MainPID)
grep -q '^Seccomp:.2' "/proc/$pid/status"
restante server transfer a
restante queue create jobs
# Enough for a checkpoint.
head -c 150000000 /dev/zero | tr '\0' x | fold -w 500000 | restante queue send jobs --lines - --timeout 60s >/dev/null
wait_until eval 'ls /var/lib/restante/checkpoint/*.msg'
restante backup /tmp/backup --servers localhost:8080
restante user create ann --password-stdin <<<"a long password"
restante status --digest
test -s /var/log/restante/audit.jsonl
echo "ok: traffic, a checkpoint, a backup and the audit log pass the sandbox; status: $(property StatusText)"

sed -i '1a log = "warn,restante=info"' /etc/restante/restante.toml
systemctl reload restante
wait_until eval 'journalctl -u restante | grep -i "restante\[.*reloaded"'
sed -i '1a no-such-setting = 1' /etc/restante/restante.toml
if systemctl reload restante; then exit 1; fi
sed -i /no-such-setting/d /etc/restante/restante.toml
watchdog=$(property WatchdogTimestampMonotonic)
wait_until eval '[ "$(property WatchdogTimestampMonotonic)" -gt $((watchdog + 6000000)) ]'
test "$(property MainPID) $(property ActiveState)" = "$pid active"
echo "ok: reloading keeps the process and reports an invalid file, and the watchdog is fed"

kill -STOP "$pid"
wait_until eval '[ "$(property NRestarts)" = 1 ] && restante health --config /etc/restante/restante.toml'
echo "ok: the watchdog restarts a server that hangs"

systemctl stop restante
test "$(property Result) $(property ExecMainStatus)" = "success 0"
systemctl start restante
wait_until restante health --config /etc/restante/restante.toml
restante server remove a --yes
wait_until eval '[ "$(property ActiveState) $(property ExecMainStatus)" = "failed 10" ]'
echo "ok: it stops cleanly, and stays stopped once it is removed"
touch passed
