"""Checks that flows in progress survive a deploy of new clients. `run` passes the folders of both releases.

The old release sends flows, nested flows and a unique job, and runs their first steps. It also leaves one flow sent in
part, and one task that has sent its flow but is not acked. Other workers then finish all of it, beside flows of the new
release. Each flow must have its result, and each job must run once.
"""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager

from harness import Cluster

OLD, NEW = sys.argv[1:]
LEVEL_3 = ["--max-feature-level", "3"]
RUNS = {"nested": [1, 2, 3, "add", "store"], "fan": ["store", 4, 2, "add"], "unique": [6]}


class Deploy:
    """One application, in queues of its own. A program is a release's folder and a language."""

    def __init__(self, cluster, language, finishers, number):
        self.cluster = cluster
        self.language = language
        self.finishers = finishers
        self.queue = f"app{number}"
        self.ids = {}

    def start(self, folder, language, *arguments, **options):
        program = [sys.executable, f"{folder}/app.py"] if language == "python" else ["node", f"{folder}/app.mjs"]
        environment = os.environ | self.cluster.client_variables
        return subprocess.Popen(
            [*program, self.queue, *arguments], cwd=self.cluster.directory, env=environment, **options
        )

    def call(self, folder, *arguments):
        with self.start(folder, self.language, *arguments, stdout=subprocess.PIPE) as program:
            output = program.stdout.read()
        assert program.returncode == 0, f"{folder}: {arguments} has failed in {self.language}"
        return json.loads(output)

    @contextmanager
    def worker(self, folder, language, *queues):
        log = self.cluster.directory / f"{self.queue}.log"
        with open(log, "a") as file, self.start(folder, language, "work", *queues, stderr=file) as worker:
            try:
                yield
            except BaseException as error:
                error.add_note(log.read_text()[-3000:])
                raise
            finally:
                worker.terminate()

    def jobs(self, task, state):
        return self.cluster.api("GET", f"queues/{self.queue}/jobs?task={task}&state={state}")["jobs"]

    def begin(self):
        api = self.cluster.api
        api("PUT", f"queues/{self.queue}-small", {"max_messages": 2})
        self.ids = self.call(OLD, "send", "old") | self.call(OLD, "repeat")
        assert "partial" not in self.ids
        # Only the language of the first attempt knows the keys of its flow.
        is_retried = all(language == self.language for _, language in self.finishers)
        if is_retried:
            sent = self.cluster.query("queue", "send", self.queue, "--header", "task=crawl", '{"tag": "retried"}')
            self.ids["retried"] = f"{self.queue}:{sent['message_id']}"
        with self.worker(OLD, self.language, self.queue):
            self.cluster.wait_until(
                "the first steps have run",
                lambda: (
                    self.jobs("crawl", "acked")
                    and self.jobs("store", "acked")
                    and len(self.jobs("crawl", "retrying")) == is_retried
                ),
            )

    def finish(self):
        self.cluster.api("PATCH", f"queues/{self.queue}-small", {"max_messages": None})
        repeated = self.call(NEW, "repeat")
        assert all(self.ids[name] == repeated[name] for name in ("unique", "whole")), (self.ids, repeated)
        self.ids |= repeated | self.call(NEW, "send", "new")
        if id := self.ids.get("retried"):
            self.cluster.api("POST", f"queues/{self.queue}/jobs/{id.partition(':')[2]}/run")
        with ExitStack() as workers:
            for program in self.finishers:
                workers.enter_context(self.worker(*program, self.queue, f"{self.queue}-pages", f"{self.queue}-small"))
            for folder in NEW, OLD:
                results = self.call(folder, "result", *self.ids.values())
                assert results == [6] * len(self.ids), dict(zip(self.ids, results, strict=True))
        runs = Counter((self.cluster.directory / f"{self.queue}.runs").read_text().splitlines())
        expected = Counter(f"{tag} {it}" for tag in self.ids for it in RUNS.get(tag.split("-")[-1], [1, 2, 3, "add"]))
        assert runs == expected, f"too often: {runs - expected}; missing: {expected - runs}"


def check(before, after):
    """Deploys at the feature level `before`, and finishes at the level `after`."""
    with Cluster("a", arguments=LEVEL_3 if before == 3 else []) as cluster:
        deploys = []
        for language, other in ("python", "typescript"), ("typescript", "python"):
            new, old = (NEW, language), (OLD, language)
            for finishers in [new], [(NEW, other)], [new, old], [old]:
                deploys.append(Deploy(cluster, language, finishers, len(deploys)))
                deploys[-1].begin()
        if after != before:
            cluster["a"].arguments = []
            cluster.stop("a")
            cluster.start("a")
            cluster.wait_until_ready()
        cluster.wait_until(f"the level is {after}", lambda: cluster.api("GET", "status")["feature_level"] == after)
        for deploy in deploys:
            finishers = " and ".join(f"{'new' if folder == NEW else 'old'} {it}" for folder, it in deploy.finishers)
            print(f"level {before} to {after}: begun by old {deploy.language}, finished by {finishers}", flush=True)
            deploy.finish()


for levels in (3, 3), (3, 4), (4, 4):
    check(*levels)
