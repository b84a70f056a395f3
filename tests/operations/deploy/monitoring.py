"""Scrapes a secured cluster with Prometheus, and runs the dashboard's queries and the alerts' selectors.

monitoring.py WORK PORT,PORT,PORT,PORT
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request

import yaml
from common import run, until

WORK = pathlib.Path(sys.argv[1])
*PORTS, PROMETHEUS_PORT = sys.argv[2].split(",")
CLUSTER = WORK / "cluster"
VARIABLES = {"$job": "restante", "$namespace": ".*", "$queue": ".*", "$__rate_interval": "15s"}


def start(stack, *command):
    log = stack.enter_context(open(WORK / "log", "a"))
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
    stack.callback(process.kill)


def succeeds(command):
    return run("restante", *command.split(), check=False).returncode == 0


def start_cluster(stack):
    servers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", PORTS))
    run("restante", "init", "--servers", servers, "--dir", CLUSTER)
    os.environ["RESTANTE_CONTEXTS"] = str(CLUSTER / "admin.toml")
    for name in "abc":
        config = CLUSTER / f"servers/{name}/restante.toml"
        start(stack, "restante", "serve", "--config", config, "--object-store", WORK / "store")
    for command in [
        "queue create jobs --max-messages 1",
        "queue create mail",
        "exchange declare events --type fanout",
        "topic retain orders --max-messages 1000",
        "cursor move orders billing earliest",
        "namespace set default --max-bytes 1GiB",
        "register ann --if-not-exists",
    ]:
        until(f"`restante {command}` succeeds", lambda: succeeds(command))


def start_prometheus(stack):
    config = yaml.safe_load(pathlib.Path("deploy/prometheus/prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "2s", "evaluation_interval": "2s"}
    config["scrape_configs"][0]["static_configs"] = [{"targets": [f"127.0.0.1:{port}" for port in PORTS]}]
    (CLUSTER / "prometheus.yml").write_text(yaml.safe_dump(config))
    shutil.copy("deploy/prometheus/alerts.yml", CLUSTER)
    storage, listen = f"--storage.tsdb.path={WORK}/prometheus", f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"
    start(stack, "prometheus", f"--config.file={CLUSTER}/prometheus.yml", storage, listen)


def ask(path, **parameters):
    """Returns the data of Prometheus's answer, or `None` while it is not available."""
    url = f"http://127.0.0.1:{PROMETHEUS_PORT}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
            return json.load(response)["data"]
    except urllib.error.HTTPError as error:
        assert error.code == 503, f"{parameters}: {error.read()}"
    except OSError:
        pass
    return None


def has_data(query):
    answer = ask("query", query=query)
    return answer and any(series["value"][1] != "NaN" for series in answer["result"])


def queries():
    dashboard = json.loads(pathlib.Path("deploy/grafana/restante.json").read_text())
    found = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    for variable in dashboard["templating"]["list"]:
        if listed := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            found.append(f"count by ({listed[2]}) ({listed[1]}) unless on ({listed[2]}) vector(0)")
    # The dashboard must also agree that this cluster is healthy.
    found.append(f"({found[0]}) == 2")
    for group in yaml.safe_load(pathlib.Path("deploy/prometheus/alerts.yml").read_text())["groups"]:
        for rule in group["rules"]:
            found += re.findall(r"\w+\{[^}]*\}", rule["expr"])
    for name, value in VARIABLES.items():
        found = [query.replace(name, value) for query in found]
    return set(found)


def main():
    waiting = queries()
    count = len(waiting)

    def all_have_data():
        # Latencies and rates need traffic between two scrapes. The second send to the queue hits its limit.
        for command in ["queue send jobs more", "send --topic orders new", "send --to ann hello"]:
            succeeds(command)
        for command in ["consume ann --count 1", "queue send mail hi --header task=greet", "work mail --count 1 -- true"]:
            with contextlib.suppress(subprocess.TimeoutExpired):
                subprocess.run(["restante", *command.split()], capture_output=True, timeout=10)
        if has_data("rate(restante_uptime_seconds[15s])"):
            waiting.difference_update([query for query in waiting if has_data(query)])
        return not waiting

    with contextlib.ExitStack() as stack:
        start_cluster(stack)
        start_prometheus(stack)
        until(lambda: "these return data:\n" + "\n".join([*waiting, (WORK / "log").read_text()[-3000:]]), all_have_data)
        rules = lambda: [rule for group in (ask("rules") or {}).get("groups", []) for rule in group["rules"]]
        until(lambda: f"all rules are evaluated: {rules()}", lambda: {rule["health"] for rule in rules()} == {"ok"})
    print(f"{count} queries return data")


main()
