"""Event replay: retains a topic, rebuilds a state from its history, and processes it exactly once through a cursor.

Start `restante cluster` and install the package (`pip install ./clients/python`), then run:

    python examples/python/replay_events.py

`RESTANTE_SERVERS` names other servers.
"""

from collections import Counter
from datetime import timedelta

import restante

with restante.connect() as client:
    orders = client.topic("python-orders")
    invoices = client.queue("python-invoices")
    orders.retain(max_age=timedelta(days=7))
    invoices.create()
    for product, count in [("chair", 3), ("table", 1), ("chair", 2)]:
        orders.publish({"product": product, "count": count})

    # Any number of readers can replay the history without affecting each other.
    sold = Counter[str]()
    with orders.read("earliest") as reader:
        for order in reader.history():
            sold[order.json()["product"]] += order.json()["count"]
        bookmark = reader.bookmark
    print(f"sold: {dict(sold)}")

    # A bookmark continues where a read ended.
    orders.publish({"product": "lamp", "count": 4})
    with orders.read(bookmark) as reader:
        for order in reader.history():
            print(f"new at offset {order.offset}: {order.json()['product']}")

    # A cursor keeps its position in the cluster. Each order gets one invoice, even if this program is killed.
    with orders.cursor("billing") as billing:
        for order in billing.history():
            order.ack_and_send((invoices, {"order": order.offset}))
    print(f"invoices: {invoices.info().stats.ready}, lag: {orders.cursor_info('billing').stats.ready}")

    orders.move_cursor("billing", "earliest")
    print(f"lag after rewinding: {orders.cursor_info('billing').stats.ready}")

    orders.delete()
    invoices.delete()
