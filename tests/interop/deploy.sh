#!/usr/bin/env bash
# Checks the files in deploy/ and the workflows with the tools that read them, and the dashboard and the alerts against real
# servers. `tests/operations/deploy/run` has the checks that need root.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program promtool prometheus
need_program prometheus
need_program systemd-analyze systemd
need_python PyYAML==6.0.2
need_conda kubernetes-helm=4.2.0 docker-compose=5.5.1 actionlint=1.7.12 shellcheck=0.11.0

actionlint .github/workflows/*.yml
promtool test rules deploy/prometheus/alerts.test.yml

# `verify` needs the program to exist, and only warns of a setting that it does not know.
sed "s|/usr/local/bin/restante|$RESTANTE|; s|/bin/kill|/bin/true|" deploy/systemd/restante.service >"$work/restante.service"
systemd-analyze verify --man=no "$work/restante.service" 2>"$work/verify.log" || fail "$(cat "$work/verify.log")"
! grep restante.service "$work/verify.log" || fail "systemd does not understand the unit"
# Allows an exposure of 1.5 out of 10.
systemd-analyze security --offline=true --threshold=15 "$work/restante.service" | tail -1

mkdir "$work/files" "$work/monitoring"
python3 tests/operations/deploy/files.py "$work/files"
python3 tests/operations/deploy/monitoring.py "$work/monitoring"
