"""The application of deploy.py, which runs with either release. app.mjs is its twin.

app.py QUEUE work QUEUE... | send TAG | repeat | result ID...
"""

import json
import sys
from contextlib import suppress

import restante
from restante.tasks import Flow, current_job

queue, command, *arguments = sys.argv[1:]
tasks = restante.Tasks()


def note(tag: str, what: object) -> None:
    with open(f"{queue}.runs", "a") as file:
        file.write(f"{tag} {what}\n")


@tasks.task(name="page", queue=f"{queue}-pages")
def page(number: int, tag: str) -> int:
    note(tag, number)
    return number


@tasks.task(name="add", queue=queue)
def add(numbers: list[int], tag: str) -> int:
    note(tag, "add")
    return sum(numbers)


@tasks.task(name="store", queue=queue)
def store(value: int, tag: str) -> int:
    note(tag, "store")
    return value


def site(tag: str, pages: str = page.queue) -> Flow[int]:
    return tasks.chord([page.options(queue=pages).prepare(number, tag) for number in (1, 2, 3)], add.step(tag))


@tasks.task(name="crawl", queue=queue)
def crawl(tag: str) -> Flow[int]:
    if tag == "retried" and current_job().attempt == 1:
        # The worker fails between sending the flow and acking the job.
        site(tag)._enqueue_after(current_job()._inner)
        raise restante.Retry(3600)
    return site(tag)


def send(tag: str) -> dict[str, str]:
    nested, fan = f"{tag}-nested", f"{tag}-fan"
    pages = tasks.group([page.step(fan), page.prepare(2, fan)])
    flows = {
        f"{tag}-chord": site(f"{tag}-chord"),
        nested: crawl.prepare(nested).then(store.step(nested)),
        fan: store.prepare(4, fan).then(pages).then(add.step(fan)),
    }
    return {name: flow.enqueue().id for name, flow in flows.items()}


def repeat() -> dict[str, str]:
    """Makes the calls that both releases make, and that must take effect once."""
    ids = {"unique": tasks.flow(page.options(unique="until_ended").enqueue(6, "unique")).id}
    ids["whole"] = site("whole").enqueue(idempotency_key="whole").id
    with suppress(restante.LimitExceededError):
        ids["partial"] = site("partial", f"{queue}-small").enqueue(idempotency_key="partial").id
    return ids


if command == "work":
    tasks.run_worker(arguments)
elif command == "result":
    print(json.dumps([tasks.flow(id).result(timeout=60) for id in arguments]))
else:
    print(json.dumps(send(*arguments) if command == "send" else repeat()))
