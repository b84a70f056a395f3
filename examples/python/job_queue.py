"""A job queue: sends three jobs, works on them with retries, and shows the one that was dead-lettered.

Start `restante cluster` and install the package (`pip install ./clients/python`), then run:

    python examples/python/job_queue.py

`RESTANTE_SERVERS` names other servers.
"""

import restante


def send_email(job: restante.Job) -> None:
    """Stands in for a mail server. Returning acks the job, and an exception retries it."""
    address = job.json()["to"]
    print(f"{address}: attempt {job.attempt}")
    if "@" not in address:
        job.dead_letter("the address has no @")
    elif address == "bob@example.com" and job.attempt < 3:
        raise ConnectionError("the mail server is unavailable")


with restante.connect() as client:
    emails, failed = client.queue("python-emails"), client.queue("python-emails.dlq")
    emails.create(max_attempts=4, backoff=0.1)
    for address in ["alice@example.com", "bob@example.com", "carol.example.com"]:
        emails.send({"to": address})

    # A real worker calls `emails.work(send_email, concurrency=4)`, until Ctrl-C. This one stops when it is done.
    with emails.consume() as jobs:
        while emails.info().stats.held > 0:
            try:
                with jobs.receive(timeout=0.2) as job:
                    send_email(job)
            except ConnectionError as error:
                print(f"will retry: {error}")
            except TimeoutError:
                pass

    for message in failed.peek():
        if dead := message.dead_letter_info:
            print(f"failed in {dead.origin}: {dead.error}")
    print(f"{emails.info().stats.counters.acked} sent")

    emails.delete()
    failed.delete()
