"""The asyncio API. Its values and exceptions are those of `restante`.

    async with restante.aio.connect("127.0.0.1:8080") as client:
        await client.queue("jobs").send({"resize": "cat.png"})

A client belongs to no event loop, so it can be created at module level and be shared by several loops. A call that
opens a handle can be awaited, or used in `async with`. Cancelling a task that waits to receive takes no message, and
cancelling one that waits for a pending result does not affect the operation.
"""

from ._async.access import Access
from ._async.admin import Admin, Backup
from ._async.bulk import BulkAction
from ._async.client import Client, Presence, connect
from ._async.inbox import Consumer, Inbox, InboxMessage
from ._async.job import Job, JobHandle
from ._async.producer import Producer, Requester, TrackedSend
from ._async.queue import Queue, QueueConsumer
from ._async.schedule import Schedule
from ._async.topic import Topic, TopicMessage, TopicReader
from ._async.waiting import Opening, Pending
from ._async.worker import Worker

__all__ = [
    "Access",
    "Admin",
    "Backup",
    "BulkAction",
    "Client",
    "Consumer",
    "Inbox",
    "InboxMessage",
    "Job",
    "JobHandle",
    "Opening",
    "Pending",
    "Presence",
    "Producer",
    "Queue",
    "QueueConsumer",
    "Requester",
    "Schedule",
    "Topic",
    "TopicMessage",
    "TopicReader",
    "TrackedSend",
    "Worker",
    "connect",
]
