"""Runs the services of the Compose file as processes, and uses them as docs/how-to/deploy.md says.

compose.py WORK

This stands in for a Docker engine. Each service gets its image's user, its volumes in a root directory of its own, and an address
on one network. The programs are this machine's, and Grafana is left out.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys

from common import run, wait_until

WORK = pathlib.Path(sys.argv[1])
CONFIG = json.loads(run("docker-compose", "-f", "deploy/compose/compose.yaml", "config", "--format", "json"))
SERVICES = {name: service for name, service in CONFIG["services"].items() if name != "grafana"}
ADDRESSES = {name: f"10.77.0.{number}" for number, name in enumerate(SERVICES, 2)}
DOCKERFILE = pathlib.Path("deploy/Dockerfile").read_text()
# What each image sets, and the directory in it that belongs to its user.
RESTANTE_IMAGE = {
    "user": re.search(r"^USER (\d+)", DOCKERFILE, re.M)[1],
    "environment": dict(re.findall(r"(RESTANTE_\w+)=(\S+)", DOCKERFILE)),
    "entrypoint": ["restante"],
    "command": ["serve"],
    "owned": "/data",
}
PROMETHEUS_IMAGE = {
    "user": "65534",
    "environment": {},
    "entrypoint": ["prometheus"],
    "command": ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
    "owned": "/prometheus",
}


def image_of(name):
    return PROMETHEUS_IMAGE if "prometheus" in SERVICES[name]["image"] else RESTANTE_IMAGE


def mount(source, root, target, *, read_only):
    path = root / target.lstrip("/")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.mkdir() if os.path.isdir(source) else path.touch()
    run("mount", "--rbind", *(["--read-only"] if read_only else []), source, path)


def create(name):
    """Makes the root directory and the network namespace of a service."""
    service = SERVICES[name]
    image = image_of(name)
    root = WORK / "roots" / name
    for directory in ["/usr", "/bin", "/lib", "/lib64", "/proc", "/dev"]:
        if os.path.exists(directory):
            mount(directory, root, directory, read_only=False)
    mount(shutil.which("restante"), root, "/program/restante", read_only=True)
    mount(WORK / "hosts", root, "/etc/hosts", read_only=True)
    for volume in service["volumes"]:
        source = pathlib.Path(volume["source"])
        if volume["type"] == "volume":
            source = WORK / "volumes" / source
            source.mkdir(parents=True, exist_ok=True)
            # Docker gives an empty volume the owner of the image's directory at its mount point.
            if volume["target"] == image["owned"] and not any(source.iterdir()):
                os.chown(source, int(image["user"]), int(image["user"]))
        mount(source, root, volume["target"], read_only=volume.get("read_only", False))
    run("ip", "netns", "add", name)
    run("ip", "-n", name, "link", "set", "lo", "up")
    if service.get("network_mode") != "none":
        link = f"veth{list(SERVICES).index(name)}"
        run("ip", "link", "add", link, "master", "bridge0", "up", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "-n", name, "address", "add", f"{ADDRESSES[name]}/24", "dev", "eth0")
        run("ip", "-n", name, "link", "set", "eth0", "up")


def inside(name, *command):
    """The command line that runs `command` like `docker compose exec`."""
    service = SERVICES[name]
    image = image_of(name)
    user = service.get("user", image["user"])
    environment = {"PATH": "/program:/usr/bin:/bin", **image["environment"], **service.get("environment", {})}
    enter = ["nsenter", f"--net=/run/netns/{name}", "chroot", f"--userspec={user}:{user}", WORK / "roots" / name]
    return [*enter, "env", "-i", *(f"{key}={value}" for key, value in environment.items()), *command]


def up(stack):
    """Starts the services in the order of their dependencies, and waits for the servers' health checks."""
    awaited = {other for service in SERVICES.values() for other in service.get("depends_on", {})}
    started = set()

    def start(name):
        if name in started:
            return
        started.add(name)
        service = SERVICES[name]
        image = image_of(name)
        for other, dependency in service.get("depends_on", {}).items():
            assert dependency["condition"] == "service_completed_successfully"
            start(other)
        default = [] if service.get("entrypoint") else image["command"]
        command = inside(name, *(service.get("entrypoint") or image["entrypoint"]), *(service.get("command") or default))
        if name in awaited:
            run(*command)
            return
        with open(WORK / "log", "a") as log:
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        stack.callback(process.terminate)

    for name in SERVICES:
        start(name)
    check = json.loads(re.search(r"^HEALTHCHECK .* CMD (.*)", DOCKERFILE, re.M)[1])
    for name in "abc":
        wait_until(
            lambda: f"{name} is healthy:\n{(WORK / 'log').read_text()[-3000:]}",
            lambda: run(*inside(name, *check), check=False).returncode == 0,
        )


def from_host(*arguments, **environment):
    """Runs the CLI against the published port of `a`, without the container's context."""
    variables = {"PATH": os.environ["PATH"], "RESTANTE_CONTEXTS": str(WORK / "none.toml"), **environment}
    command = ["nsenter", "--net=/run/netns/a", "restante", "--servers", "localhost:8080", *arguments]
    return run(*command, check=False, env=variables)


def scraped_servers():
    answer = run("promtool", "query", "instant", f"http://{ADDRESSES['prometheus']}:9090", "up == 1", check=False)
    return len(re.findall(r'instance="[abc]:8080"', answer.stdout))


def main():
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "add", "bridge0", "up", "type", "bridge")
    run("ip", "address", "add", "10.77.0.1/24", "dev", "bridge0")
    hosts = {"localhost": "127.0.0.1", **ADDRESSES}
    (WORK / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
    for name in SERVICES:
        create(name)
    ca = str(WORK / "volumes/secrets/cluster/server-ca.pem")

    with contextlib.ExitStack() as stack:
        up(stack)
        run(*inside("a", "restante", "queue", "create", "jobs"))
        token = run(*inside("a", "restante", "token", "create", "admin")).strip()
        assert "requires TLS" in from_host("queue", "list").stderr
        assert "requires credentials" in from_host("queue", "list", RESTANTE_CA=ca).stderr
        sent = from_host("queue", "send", "jobs", "hello", RESTANTE_CA=ca, RESTANTE_TOKEN=token)
        assert sent.returncode == 0, sent.stderr
        print("ok: the cluster needs TLS and a token, and the documented commands give both")

        wait_until("Prometheus scrapes all servers", lambda: scraped_servers() == 3)
        assert sorted(os.listdir(WORK / "volumes/scrape-credentials")) == ["metrics.token", "server-ca.pem"]
        assert not os.path.exists(WORK / "roots/prometheus/secrets")
        print("ok: Prometheus scrapes all servers, and has no other secret than the metrics token")

    with contextlib.ExitStack() as stack:
        up(stack)
        peeked = from_host("queue", "peek", "jobs", RESTANTE_CA=ca, RESTANTE_TOKEN=token)
        assert "hello" in peeked.stdout, peeked.stderr
        print("ok: a second start keeps the CA, the tokens and the messages")


main()
