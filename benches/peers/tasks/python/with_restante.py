"""Restante's tasks, with results turned off. All else is the default."""

from contract import ADDRESS, JOBS, ROLE, SINGLE, all_ran, await_start, record, say, timed_numbers

import restante

# The worker starts on one call's jobs while the next call is prepared.
JOBS_PER_CALL = 10_000

tasks = restante.Tasks(restante.connect(ADDRESS, timeout=60))
queue = tasks.queue("bench", result_ttl=None)


@tasks.task(name="noop", queue="bench")
def noop(number: int) -> None:
    record(number)


if ROLE == "worker":
    # This returns once the acks are durable.
    tasks.run_worker(max_jobs=JOBS, on_ready=lambda: say("ready"))
    assert all_ran.is_set(), "a job ran twice"
    say("done")
else:
    queue.create()
    await_start()
    if SINGLE:
        for number in timed_numbers():
            noop.enqueue(number)
    else:
        for first in range(0, JOBS, JOBS_PER_CALL):
            tasks.enqueue_many(map(noop.prepare, range(first, min(first + JOBS_PER_CALL, JOBS))))
