"""Runs a task with the client's wheel against the server's wheel."""

import restante

tasks = restante.Tasks()


@tasks.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


def test_task_runs(restante_worker):
    restante_worker(tasks)
    assert add.enqueue(1, 2).result(timeout=30) == 3
