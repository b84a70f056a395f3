"""Checks that the chart, the Compose file, the alerts and the runbook agree with each other and with the program."""

import json
import os
import pathlib
import re
import sys

import yaml
from common import CHART, run

WORK = pathlib.Path(sys.argv[1])
JOB = 'job=~"restante.*"'


def load(path):
    return yaml.safe_load(pathlib.Path(path).read_text())


def check_environment(environment, *flags):
    """Checks that a server knows these variables, and accepts their values together. Returns its settings by name."""
    shown = run("restante", "config", "show", "--json", *flags, env={"PATH": os.environ["PATH"], **environment})
    settings = json.loads(shown)["settings"]
    used = {setting["location"] for setting in settings}
    unknown = {name for name in environment if name.startswith("RESTANTE_")} - used
    assert not unknown, f"the server has no such settings: {unknown}"
    return {setting["name"]: setting["value"] for setting in settings}


def pod_environment(objects):
    """The first pod's variables, with paths to real files in place of those in Secret volumes."""
    folder = WORK / "cluster/servers/a"
    files = {"tls.crt": "server.pem", "tls.key": "server.key", "ca.crt": "server-ca.pem", "admin-token": "server.key"}
    (container,) = objects["StatefulSet", "mq-restante"]["spec"]["template"]["spec"]["containers"]
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    environment = {}
    for variable in container["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            value = "mq-restante-0"
        elif reference := source.get("configMapKeyRef"):
            value = objects["ConfigMap", reference["name"]]["data"][reference["key"]]
        elif "secretKeyRef" in source:
            value = "0" * 64
        else:
            value = re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], variable["value"])
        if value.startswith("/etc/"):
            directory, file = value.rsplit("/", 1)
            assert directory in mounts, f"{value} is not mounted"
            value = str(folder / ("client-ca.pem" if directory.endswith("client-ca") else files[file]))
        environment[variable["name"]] = value
    return environment


def check_chart():
    run("restante", "init", "--servers", "a=localhost", "--dir", WORK / "cluster")
    for values in sorted(pathlib.Path("tests/operations/deploy/values").iterdir()):
        run("helm", "lint", "--strict", CHART, "--values", values)
        template = ["helm", "template", "mq", CHART, "--is-upgrade", "--namespace", "shop", "--values", values]
        rendered = yaml.safe_load_all(run(*template))
        objects = {(item["kind"], item["metadata"]["name"]): item for item in rendered if item}
        # Without either of these, the cluster would never bootstrap.
        assert objects["StatefulSet", "mq-restante"]["spec"]["podManagementPolicy"] == "Parallel"
        assert objects["Service", "mq-restante-headless"]["spec"]["publishNotReadyAddresses"]
        check_environment(pod_environment(objects))
        if rule := objects.get(("PrometheusRule", "mq-restante")):
            text = json.dumps(rule["spec"])
            assert "restante.*" not in text and "RestanteDeadLetters" not in text and "https://git.example.com/" in text
            (WORK / "rules.json").write_text(text)
            run("promtool", "check", "rules", WORK / "rules.json")
    for mistake, error in [
        ("replica=3", "replica"),
        ("tls.source=secret", "tls.existingSecret"),
        ("insecure=true,tls.byProxy=true", "remove the tls and auth values"),
        ("settings.cluster=a", "sets settings.cluster itself"),
        ("serviceMonitor.enabled=true,prometheusRule.enabled=true,prometheusRule.disabled={Restante}", "no alert"),
    ]:
        done = run("helm", "template", CHART, "--is-upgrade", "--set", mistake, check=False)
        assert done.returncode != 0 and error in done.stderr, f"{mistake}: {done.stderr}"


def check_offline_rendering():
    """Argo CD applies the output of `helm template`, so that must never have new secrets."""
    for values, error in [("tls.source=cert-manager", "auth.existingSecret"), ("auth.existingSecret=a", "tls.source")]:
        done = run("helm", "template", CHART, "--set", values, check=False)
        assert done.returncode != 0 and error in done.stderr, f"{values}: {done.stderr}"
    for values in ["tls.source=cert-manager,auth.existingSecret=a", "insecure=true"]:
        assert run("helm", "template", CHART, "--set", values) == run("helm", "template", CHART, "--set", values)


def check_compose():
    services = json.loads(run("docker-compose", "-f", "deploy/compose/compose.yaml", "config", "--format", "json"))
    for name, service in services["services"].items():
        assert all(port["host_ip"] == "127.0.0.1" for port in service.get("ports", [])), f"{name} is exposed"
        assert all(os.path.isfile(volume["source"]) for volume in service["volumes"] if volume["type"] == "bind")
        # Compose takes a source of one letter for a Windows drive, and the whole entry for the target.
        assert all("source" in volume for volume in service["volumes"]), f"{name} has an anonymous volume"
    secrets = WORK / "secrets"
    secrets.mkdir()

    def command(name, mount):
        return [word.replace(f"{mount}/", f"{secrets}/") for word in services["services"][name]["command"]]

    run("restante", *command("init", "/data"))
    token = (secrets / "cluster/admin.toml").read_text()
    run("restante", *command("init", "/data"))
    assert (secrets / "cluster/admin.toml").read_text() == token, "a second start replaces the credentials"
    of_image = dict(re.findall(r"(RESTANTE_\w+)=(\S+)", pathlib.Path("deploy/Dockerfile").read_text()))
    for name in "abc":
        environment = of_image | services["services"][name]["environment"]
        # This variable is for client commands.
        del environment["RESTANTE_CONTEXTS"]
        settings = check_environment(environment, *command(name, "/secrets")[1:])
        assert settings["name"] == name and settings["tls-cert"] and settings["peer-ca"], settings
        assert settings["auth"] == "true" and settings["insecure"] == "false", settings
    (WORK / "alerts.yml").symlink_to(os.path.abspath("deploy/prometheus/alerts.yml"))
    config = pathlib.Path("deploy/compose/prometheus.yml").read_text()
    (WORK / "prometheus.yml").write_text(config.replace("/credentials/", f"{secrets}/cluster/"))
    run("promtool", "check", "config", WORK / "prometheus.yml")


def check_alerts():
    rules = [rule for group in load("deploy/prometheus/alerts.yml")["groups"] for rule in group["rules"]]
    runbook = pathlib.Path("docs/how-to/respond-to-alerts.md")
    assert re.findall(r"^### (Restante\w+)$", runbook.read_text(), re.M) == [rule["alert"] for rule in rules]
    cases = [case for test in load("deploy/prometheus/alerts.test.yml")["tests"] for case in test["promql_expr_test"]]
    for rule in rules:
        name = rule["alert"]
        assert rule["annotations"]["runbook_url"] == f"{runbook}#{name.lower()}"
        assert rule["expr"].count(JOB) == len(re.findall(r"\b(restante_\w+|up)\b", rule["expr"])), f"{name} lacks {JOB}"
        outcomes = {bool(case["exp_samples"]) for case in cases if f'"{name}"' in case["expr"]}
        assert outcomes == {True, False}, f"{name} needs a test in which it fires, and one in which it does not"


check_chart()
check_offline_rendering()
check_compose()
check_alerts()
