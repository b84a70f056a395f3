"""Publishes pages through Wagtail's admin while the broker is down, and checks that each job runs exactly once.

The site is what `wagtail start` generates, with a database and `TASKS` in its settings. A trigger in PostgreSQL records
the jobs that were committed, and Wagtail's own search shows whether they have had their effect.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import requests
from harness import Cluster, wait_until

import restante

WORK = Path(sys.argv[1])
SITE = WORK / "site"
URL = "http://127.0.0.1:8000"
DATABASE = "postgresql://postgres@127.0.0.1/postgres"
HOME_PAGE = 3

SETTINGS = """
from django.core.exceptions import ObjectDoesNotExist

DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "NAME": "postgres", "USER": "postgres"}
}
TASKS = {
    "default": {
        "BACKEND": "restante.django.RestanteBackend",
        # Wagtail's tasks fail if their page has been deleted meanwhile.
        "OPTIONS": {"OUTBOX": True, "TASK_OPTIONS": {"*": {"discard_on": [ObjectDoesNotExist]}}},
    }
}
"""
AUDIT = """
CREATE TABLE committed AS SELECT uid FROM restante_outbox;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO committed VALUES (NEW.uid); RETURN NEW; END';
CREATE TRIGGER audit AFTER INSERT ON restante_outbox FOR EACH ROW EXECUTE FUNCTION audit();
"""


def expect(what: str, condition: Callable[[], object]) -> None:
    """Waits for a step of the test, and reports it."""
    not_up_yet = (requests.ConnectionError, psycopg.OperationalError)
    wait_until(what, condition, timeout=300, interval=0.3, ignoring=not_up_yet)
    print(f"ok: {what}", flush=True)


def start(name: str, *command: object) -> subprocess.Popen[bytes]:
    with open(WORK / f"{name}.log", "ab") as log:
        return subprocess.Popen(list(map(str, command)), cwd=SITE, stdout=log, stderr=log, process_group=0)


def run(*command: object) -> None:
    assert start("setup", *command).wait() == 0, command


def sql(statement: str) -> list[object]:
    with psycopg.connect(DATABASE) as connection:
        cursor = connection.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


def start_postgresql() -> None:
    (data := WORK / "database").mkdir()
    try:
        shutil.chown(data, "nobody")
        unprivileged = ["setpriv", "--reuid=nobody"]
    except OSError:
        # A user namespace has no second user.
        unprivileged = ["unshare", "--map-user=1"]
    run(*unprivileged, "initdb", "--no-sync", "--username=postgres", "--encoding=UTF8", "--locale=C", data)
    start("postgresql", *unprivileged, "postgres", "-D", data, "-k", "", "-c", "dynamic_shared_memory_type=mmap")
    expect("PostgreSQL answers", lambda: sql("SELECT 1"))


class Editor:
    def __init__(self) -> None:
        self.session = requests.Session()
        self.session.trust_env = False
        self.pages: dict[str, object] = {}

    def start_site(self) -> subprocess.Popen[bytes]:
        site = start("site", "gunicorn", "--timeout=300", "mysite.wsgi")
        expect("the site answers", lambda: self.session.get(f"{URL}/admin/login/").ok)
        return site

    def post(self, path: str, form: dict[str, str]) -> None:
        form = {**form, "csrfmiddlewaretoken": self.session.cookies["csrftoken"]}
        response = self.session.post(f"{URL}/admin/{path}/", form, allow_redirects=False, timeout=120)
        assert response.status_code == 302, f"{path}: {response.status_code} {response.text[:2000]}"
        print(f"{path}: {response.elapsed.total_seconds():.2f} s", flush=True)

    def publish(self, *titles: str) -> None:
        for title in titles:
            self.post(f"pages/add/home/homepage/{HOME_PAGE}", {"title": title, "slug": title, "action-publish": "1"})
            (self.pages[title],) = sql(f"SELECT id FROM wagtailcore_page WHERE live AND slug = '{title}'")

    def finds(self, title: str) -> bool:
        return f'href="/{title}/"' in self.session.get(f"{URL}/search/?query={title}").text


def check_outage(cluster: Cluster) -> None:
    os.environ.update(RESTANTE_SERVERS=cluster.servers, DJANGO_SUPERUSER_PASSWORD="secret")
    run("wagtail", "start", "mysite", ".")
    (SITE / "mysite/settings/local.py").write_text(SETTINGS)
    run("python3", "manage.py", "migrate")
    sql(AUDIT)
    run("python3", "manage.py", "createsuperuser", "--no-input", "--username=ada", "--email=ada@example.com")
    settings = "DJANGO_SETTINGS_MODULE=mysite.settings.dev"
    worker = start("worker", "env", settings, "restante-worker", "restante.django.worker", "--processes=2")
    editor = Editor()
    site = editor.start_site()
    editor.post("login", {"username": "ada", "password": "secret"})
    editor.publish("apple")
    expect("a page is indexed", lambda: editor.finds("apple"))

    editor.publish("banana")
    cluster.kill("a")
    editor.publish("cherry", "damson", "elderberry", "fig")
    editor.post(f"pages/{editor.pages.pop('fig')}/delete", {})
    assert not editor.finds("cherry"), "the search does not depend on the jobs"
    print(f"{len(sql('SELECT id FROM restante_outbox'))} jobs wait; killing the site")
    os.killpg(site.pid, signal.SIGKILL)
    site.wait()

    cluster.start("a")
    expect("the worker has emptied the outbox", lambda: not sql("SELECT id FROM restante_outbox"))
    with restante.connect(cluster.servers, timeout=60) as client:
        queue = client.queue("default")
        records = client.topic("django.task-records")
        committed = sql("SELECT uid FROM committed")
        jobs = {json.loads(records.last_with_key(f"enqueued:{uid}").payload)["job"] for uid in committed}
        for job in jobs:
            queue.job(job).result(timeout=120)
        assert len(committed) == len(jobs) == queue.info().stats.counters.received
    print(f"ok: each of the {len(jobs)} committed jobs was enqueued once, and has succeeded")
    editor.start_site()
    assert all(map(editor.finds, editor.pages)) and not editor.finds("fig")
    print("ok: the search finds every page", flush=True)
    worker.terminate()
    assert worker.wait() == 0


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    SITE.mkdir()
    try:
        start_postgresql()
        with Cluster("a") as cluster:
            check_outage(cluster)
    except BaseException:
        for log in WORK.glob("*.log"):
            print(f"== {log.name}\n{log.read_text()[-4000:]}")
        raise


if __name__ == "__main__":
    main()
