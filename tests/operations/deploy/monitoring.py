"""Scrapes a secured cluster with Prometheus, and runs the dashboard's queries and the alerts' selectors.

monitoring.py WORK
"""

import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request

import yaml
from common import wait_until
from harness import Cluster, free_port

WORK = pathlib.Path(sys.argv[1])
PROMETHEUS_PORT = free_port()
VARIABLES = {"$job": "restante", "$namespace": ".*", "$queue": ".*", "$__rate_interval": "15s"}


def create_objects(cluster):
    for command in [
        "queue create jobs --max-messages 1",
        "queue create mail",
        "queue create failing --max-attempts 1",
        "queue send failing bad",
        "exchange declare events --type fanout",
        "topic retain orders --max-messages 1000",
        "cursor move orders billing earliest",
        "namespace set default --max-bytes 1GiB",
        "register ann --if-not-exists",
    ]:
        wait_until(f"`restante {command}` succeeds", lambda: cluster.succeeds(*command.split()))
    # Its dead letter is a problem, so that `restante_problems` has a series with that code.
    cluster.run("work", "failing", "--count", 1, "--", "false", check=False)


def start_prometheus(stack, cluster):
    config = yaml.safe_load(pathlib.Path("deploy/prometheus/prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "2s", "evaluation_interval": "2s"}
    config["scrape_configs"][0]["static_configs"] = [{"targets": list(cluster.addresses.values())}]
    (cluster.init_directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    shutil.copy("deploy/prometheus/alerts.yml", cluster.init_directory)
    storage = f"--storage.tsdb.path={WORK}/prometheus"
    listen = f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"
    command = ["prometheus", f"--config.file={cluster.init_directory}/prometheus.yml", storage, listen]
    with open(WORK / "log", "a") as log:
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
    stack.callback(process.kill)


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
            cluster.succeeds(*command.split())
        for command in ["consume ann --count 1", "queue send mail hi --header task=greet", "work mail --count 1 -- true"]:
            with contextlib.suppress(subprocess.TimeoutExpired):
                cluster.run(*command.split(), check=False, timeout=10)
        if has_data("rate(restante_uptime_seconds[15s])"):
            waiting.difference_update([query for query in waiting if has_data(query)])
        return not waiting

    with Cluster(secure=True, arguments=[f"--object-store={WORK}/store"]) as cluster, contextlib.ExitStack() as stack:
        create_objects(cluster)
        start_prometheus(stack, cluster)
        wait_until(lambda: "these return data:\n" + "\n".join([*waiting, (WORK / "log").read_text()[-3000:]]), all_have_data)
        rules = lambda: [rule for group in (ask("rules") or {}).get("groups", []) for rule in group["rules"]]
        wait_until(lambda: f"all rules are evaluated: {rules()}", lambda: {rule["health"] for rule in rules()} == {"ok"})
    print(f"{count} queries return data")


main()
