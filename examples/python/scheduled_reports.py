"""A recurring job: the cluster sends it every second, and an asyncio worker runs two occurrences.

Start `restante cluster` and install the package (`pip install ./clients/python`), then run:

    python examples/python/scheduled_reports.py

`RESTANTE_SERVERS` names other servers.
"""

import asyncio

import restante.aio


async def write_report(job: restante.aio.Job) -> None:
    await job.progress("collecting the figures")
    print(f"{job.json()['report']} report for {job.headers['schedule-time']}")


async def main() -> None:
    async with restante.aio.connect() as client:
        reports = client.queue("python-reports")
        schedule = client.schedule("python-sales-report")
        # Both calls are safe at the start of every process. A daily report would have `cron="0 9 * * *"`.
        await reports.create()
        await schedule.put(reports, {"report": "sales"}, cron="* * * * * *", zone="Europe/Paris", overlap="skip")
        print("next at", (await schedule.info()).next[0])
        try:
            await reports.work(write_report, job_timeout=60, max_jobs=2)
        finally:
            await schedule.delete()
            await reports.delete()


asyncio.run(main())
