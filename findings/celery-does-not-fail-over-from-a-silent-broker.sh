#!/usr/bin/env bash
# Celery 5.7.0 with kombu 5.7.0 does not fail over to the second broker of its list if the first one does not answer, as when its
# machine has no power. For a connection that is opened on first use, `broker_connection_timeout` limits both one attempt and all
# attempts together, so the first attempt uses up the time. A producer raises an error. A starting worker connects to the second
# broker, and then exits when its step `mingle` opens such a connection. A first broker that refuses connections does no harm, and
# the transport option `connect_retries_timeout` avoids the fault. The second broker is RabbitMQ 4.2.5.
#
# Output seen:
#
#     refused: producer works; worker works
#     silent: producer exits with kombu.exceptions.OperationalError: timed out; worker exits with kombu.exceptions.OperationalError: timed out
#     silent, with the option: producer works; worker works
#
# Needs micromamba, Python 3, iproute2 and user namespaces.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge rabbitmq-server=4.2.5
python3 -m pip install --quiet --disable-pip-version-check --target "$work" celery==5.7.0 kombu==5.7.0 amqp==5.4.2
cat >check.py <<'PYTHON'
import subprocess
import sys

from kombu import Connection

RABBITMQ = "amqp://127.0.0.1:5672"
with Connection(RABBITMQ) as connection:
    connection.ensure_connection(timeout=300, interval_max=1)


def celery(first, options, call):
    app = f"Celery(broker={[first, RABBITMQ]}, broker_transport_options={options})"
    command = [sys.executable, "-c", f"from celery import Celery; {app}.{call}"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def outcome(process, success):
    """Returns "works" once the process prints `success`, or its last line if it exits before."""
    line = ""
    with process:
        for line in process.stdout:
            if success in line:
                process.kill()
                return "works"
    return f"exits with {line.strip()}"


def observe(case, first, **options):
    producer = outcome(celery(first, options, "send_task('job', queue='jobs'); print('was sent')"), "was sent")
    worker = outcome(celery(first, options, "worker_main(['worker', '--pool=solo', '--loglevel=info'])"), " ready.")
    return f"{case}: producer {producer}; worker {worker}"


seen = [
    observe("refused", "amqp://127.0.0.1:1"),
    observe("silent", "amqp://192.0.2.2:5672"),
    observe("silent, with the option", "amqp://192.0.2.2:5672", connect_retries_timeout=30),
]
print(*seen, sep="\n")
failure = "exits with kombu.exceptions.OperationalError: timed out"
assert seen == [
    "refused: producer works; worker works",
    f"silent: producer {failure}; worker {failure}",
    "silent, with the option: producer works; worker works",
]
PYTHON
# Packets for 192.0.2.2 go to a hardware address that no interface has.
unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh -ec '
    ip link set lo up
    ip link add near up type veth peer name far
    ip link set far up
    ip address add 192.0.2.1/24 dev near
    ip neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev near
    HOME=$PWD PATH=$PWD/env/bin:$PATH RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOG_BASE=$PWD \
        env/lib/rabbitmq/sbin/rabbitmq-server >server.log 2>&1 &
    python3 check.py'
