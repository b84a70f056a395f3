"""The transactional outbox that `restante.django` and `restante.sqlalchemy` share.

A job is first a row in the application's database, written in the application's transaction. A relay sends the
committed rows with idempotency keys, and deletes each after its publish ack.
"""

from .location import Execute, Location, outside_request
from .records import RecordTopic
from .relay import Relay
from .table import Entry, OutboxStatus, Table, digest, insert, new_row

__all__ = [
    "Entry",
    "Execute",
    "Location",
    "OutboxStatus",
    "RecordTopic",
    "Relay",
    "Table",
    "digest",
    "insert",
    "new_row",
    "outside_request",
]
