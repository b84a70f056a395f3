"""A job queue: sends three jobs, works on them with retries, and waits for the result of each.

Start `restante cluster` and install the package (`pip install ./clients/python`), then run:

    python examples/python/job_queue.py

`RESTANTE_SERVERS` names other servers.
"""

import threading

import restante


def send_email(job: restante.Job) -> str | None:
    """Stands in for a mail server. The return value is the job's result, and an exception retries the job."""
    address = job.json()["to"]
    print(f"{address}: attempt {job.attempt}")
    if "@" not in address:
        job.dead_letter("the address has no @")
        return None
    if address == "bob@example.com" and job.attempt < 3:
        raise ConnectionError("the mail server is unavailable")
    return f"sent to {address}"


with restante.connect() as client:
    emails = client.queue("python-emails")
    emails.create(max_attempts=4, backoff=0.1, rate_limit=20, result_ttl=3600)
    ids = [emails.send({"to": to}).id for to in ["alice@example.com", "bob@example.com", "carol.example.com"]]

    # A real worker is a process of its own that calls `emails.work(send_email, concurrency=4)`.
    worker = client.worker({emails.name: send_email}, name="mailer")
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        jobs = [emails.job(job_id).wait() for job_id in ids]
    finally:
        worker.stop()
        thread.join()

    for job in jobs:
        print(job.result.text if job.result else f"failed: {job.error}")

    client.queue(emails.info().dead_letter_queue).delete()
    emails.delete()
