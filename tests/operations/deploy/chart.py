"""Installs the chart in the cluster of `kubernetes.py`, and operates it under traffic as docs/how-to/deploy-on-kubernetes.md says."""

import base64
import collections
import hashlib
import itertools
import json
import os
import pathlib
import re
import secrets
import ssl
import sys
import threading
import time

import yaml
from common import CHART, run, wait_until
from kubernetes import Kubernetes, api, request

WORK = pathlib.Path(sys.argv[1])
VALUES = pathlib.Path("tests/operations/deploy/values")
SERVICE = "restante.default.svc"
cluster = Kubernetes(WORK, os.environ["RESTANTE"])


def passed(what):
    print(f"ok: {what}", flush=True)


def upgrade(*values):
    """Changes some values of the release, and returns its notes."""
    return run(
        "helm", "upgrade", "restante", CHART, "--reset-then-reuse-values", *(f"--set={value}" for value in values)
    )


def secret(name, key):
    return base64.b64decode(api(f"/api/v1/namespaces/default/secrets/{name}")["data"][key]).decode()


def execute(command, pod="restante-0", **options):
    """Like `kubectl exec POD -- restante COMMAND`."""
    return run(*cluster.running()[pod].command(*command.split()), **options)


def await_healthy(count, release="restante"):
    def is_healthy():
        stateful_set = api(f"/apis/apps/v1/namespaces/default/statefulsets/{release}")
        status = stateful_set["status"]
        pods = [pod for name, pod in cluster.running().items() if name.startswith(release)]
        is_rolled_out = status.get("observedGeneration") == stateful_set["metadata"]["generation"]
        is_rolled_out &= status.get("readyReplicas") == status.get("updatedReplicas") == len(pods) == count
        if not is_rolled_out or not all(pod.is_ready for pod in pods):
            return False
        view = json.loads(execute("status --json", f"{release}-0", check=False).stdout or "{}")
        return view.get("health") == "healthy" and view["voters"] == len(view["servers"]) == count

    logs = lambda: "".join(f"\n== {name}\n{pod.log.read_text()[-2000:]}" for name, pod in cluster.running().items())
    wait_until(lambda: f"{count} servers of {release} are healthy{logs()}", is_healthy)


def replace(name, action):
    """Runs `action`, which deletes the pod `name`, and waits for its successor."""
    old = cluster.running()[name]
    action()
    wait_until(f"{name} is replaced", lambda: cluster.running().get(name, old) is not old)


class Traffic(threading.Thread):
    """Sends numbered messages through the Service over HTTPS, and retries each until it is acked."""

    def __init__(self, token):
        super().__init__(daemon=True)
        self.tls = ssl.create_default_context(cadata=secret("restante-tls", "ca.crt"))
        self.tls.verify_flags |= ssl.VERIFY_X509_STRICT
        self.token = token
        self.acked = 0
        self.errors = collections.Counter()
        self.is_stopping = False

    def run(self):
        while not self.is_stopping:
            headers = {"Authorization": f"Bearer {self.token}", "Idempotency-Key": str(self.acked)}
            body = {"to": {"queue": "jobs"}, "payload": str(self.acked)}
            while (answer := request(SERVICE, 8080, self.tls, "POST", "/v1/messages", body, headers))[0] not in (
                200,
                201,
            ):
                self.errors[answer[0] or answer[1]] += 1
                time.sleep(0.2)
            self.acked += 1
            time.sleep(0.1)

    def await_progress(self):
        """Returns the errors since the last call."""
        target = self.acked + 10
        wait_until(lambda: f"messages flow: {self.errors}", lambda: self.acked >= target)
        errors = dict(self.errors)
        self.errors = collections.Counter()
        return errors


def validate():
    if crds := os.environ.get("CRDS"):
        run("kubectl", "apply", "--server-side", "--filename", crds)
        run("kubectl", "wait", "--for=condition=established", "crd", "--all")
    for values in sorted(VALUES.iterdir()):
        objects = yaml.safe_load_all(run("helm", "template", "mq", CHART, "--is-upgrade", "--values", values))
        known = [
            item for item in objects if item and (crds or not re.search("coreos|cert-manager", item["apiVersion"]))
        ]
        apply = [
            "kubectl",
            "apply",
            "--server-side",
            "--dry-run=server",
            "--validate=strict",
            "--warnings-as-errors",
            "-f-",
        ]
        run(*apply, input=yaml.safe_dump_all(known))
    passed("the API server accepts the objects of every set of values, under the restricted Pod Security Standard")


def operate():
    run("helm", "install", "restante", CHART, "--set=podAntiAffinity=required", "--wait", "--timeout=3m")
    await_healthy(3)
    assert len({pod.spec["spec"]["nodeName"] for pod in cluster.running().values()}) == 3
    passed("it bootstraps on three nodes, although their names resolve late")

    execute("user create my-app --role app")
    traffic = Traffic(execute("token create my-app").strip())
    (WORK / "ca.crt").write_text(secret("restante-tls", "ca.crt"))
    as_app = ["restante", "--servers", f"{SERVICE}:8080", "--ca", WORK / "ca.crt"]
    environment = os.environ | {"RESTANTE_TOKEN": traffic.token}
    run(*as_app, "queue", "create", "jobs", env=environment)
    traffic.start()
    traffic.await_progress()
    scraper = {"Authorization": f"Bearer {secret('restante-auth', 'metrics-token')}"}
    assert 'queue="jobs"' in request(SERVICE, 8080, traffic.tls, "GET", "/metrics", headers=scraper)[1]
    passed("the CLI, HTTP clients and scrapes work through the Service")

    pods = cluster.running()
    stored = lambda: [
        secret("restante-auth", "admin-token"),
        secret("restante-tls", "ca.crt"),
        secret("restante-tls", "tls.key"),
    ]
    before = stored()
    upgrade()
    assert stored() == before
    upgrade("hosts={mq.example.com}")
    assert stored()[:2] == before[:2] and stored() != before
    wait_until(
        "the certificates are reloaded", lambda: all("reloaded the TLS" in pod.log.read_text() for pod in pods.values())
    )
    assert cluster.running() == pods and not traffic.await_progress()
    passed("an upgrade keeps the tokens and the CA, and a new certificate needs no restart")

    fewest_ready = 3

    def is_rolled():
        nonlocal fewest_ready
        fewest_ready = min(fewest_ready, sum(pod.is_ready for pod in cluster.running().values()))
        return all(pod.is_gone for pod in pods.values())

    upgrade("settings.log-format=json")
    wait_until("all pods are replaced", is_rolled)
    await_healthy(3)
    assert fewest_ready == 2 and all(pod.exit_codes == [0] for pod in pods.values())
    passed(f"a rolling update moves each server to a new address; failed requests: {traffic.await_progress()}")

    def evict(name):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return api(f"/api/v1/namespaces/default/pods/{name}/eviction", "POST", eviction)

    def evict_two():
        wait_until("a pod may be evicted", lambda: evict("restante-1"))
        assert not evict("restante-2")

    replace("restante-1", evict_two)
    await_healthy(3)
    passed("the disruption budget refuses a second eviction")

    def lose_volume():
        run("kubectl", "delete", "pvc", "data-restante-2", "--wait=false")
        run("kubectl", "delete", "pod", "restante-2")

    replace("restante-2", lose_volume)
    await_healthy(3)
    passed("a server with a new volume rejoins")

    pods = cluster.running()
    for command in re.findall(r"-- restante (server add .*)", upgrade("replicas=5")):
        execute(command)
    await_healthy(5)
    shrink = ["helm", "upgrade", "restante", CHART, "--reset-then-reuse-values", "--set=replicas=3"]
    assert "restante-3 is still a member" in run(*shrink, check=False).stderr
    for name in ["restante-4", "restante-3"]:
        execute(f"server remove {name} --yes")
    run("kubectl", "wait", "pod/restante-3", "pod/restante-4", "--for=condition=Ready=false", "--timeout=3m")
    for claim in re.findall(r"delete pvc (.*)", upgrade("replicas=3")):
        run("kubectl", "delete", "pvc", claim)
    await_healthy(3)
    assert cluster.running() == pods and not any(pod.exit_codes for pod in pods.values())
    passed("it grows to five servers and shrinks to three, and restarts none of those")

    run("helm", "uninstall", "restante")
    wait_until("all pods are gone", lambda: not cluster.running())
    run("helm", "install", "restante", CHART)
    await_healthy(3)
    traffic.await_progress()
    passed("installed again, with all addresses changed at once, it has its data, tokens and CA")

    traffic.is_stopping = True
    traffic.join()
    peeked = run(*as_app, "queue", "peek", "jobs", "--json", "--count", traffic.acked + 1, env=environment)
    assert [json.loads(line)["payload"] for line in peeked.splitlines()] == list(map(str, range(traffic.acked)))
    passed(f"all {traffic.acked} acked messages are stored once, in order")
    run("helm", "uninstall", "restante")


def create_own_secrets(name):
    tokens = {key: f"rst_{secrets.token_hex(32)}" for key in ["admin-token", "metrics-token"]}
    tokens |= {f"{key}-hash": hashlib.sha256(token.encode()).hexdigest() for key, token in tokens.items()}
    run("kubectl", "create", "secret", "generic", "own-tokens", *(f"--from-literal={k}={v}" for k, v in tokens.items()))
    names = f"subjectAltName=DNS:*.{name}-headless.default.svc.cluster.local,DNS:{name}.default.svc"
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    for own in ["own-peers", "own-clients", "own-client-ca"]:
        run(*new, "-subj", f"/CN={own}", "-keyout", "ca.key", "-out", "ca.crt", cwd=WORK)
        extensions = [names, "extendedKeyUsage=serverAuth", "basicConstraints=CA:FALSE"]
        signed = ["-CA", "ca.crt", "-CAkey", "ca.key", *itertools.chain(*(["-addext", one] for one in extensions))]
        run(*new, "-subj", f"/CN={name}", "-keyout", "tls.key", "-out", "tls.crt", *signed, cwd=WORK)
        files = [f"--from-file={WORK / file}" for file in ["ca.crt", "tls.crt", "tls.key"]]
        run("kubectl", "create", "secret", "generic", own, *files)


def install_variants():
    create_own_secrets("existing-secrets-restante")
    for name, count in [("insecure", 1), ("by-proxy", 3), ("existing-secrets", 3)]:
        run("helm", "install", name, CHART, "--values", VALUES / f"{name}.yaml")
        await_healthy(count, f"{name}-restante")
        path = {"insecure": "/v1/status", "by-proxy": "/mq/"}.get(name)
        get = lambda: request(f"{name}-restante.default.svc", 8080, None, "GET", path)
        wait_until(lambda: f"the Service answers: {get()}", lambda: not path or get()[0] == 200)
        run("helm", "uninstall", name)
        passed(f"it runs with {name}.yaml")


policy = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ["enforce", "warn"]]
run("kubectl", "label", "namespace", "default", *policy)
validate()
operate()
install_variants()
