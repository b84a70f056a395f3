"""A shop whose orders are priced by a Python worker, and labelled by a Node worker."""

from fastapi import FastAPI
from pydantic import BaseModel

import restante

# The client connects when it is first used, so each of gunicorn's processes gets its own connection.
client = restante.connect()
tasks = restante.Tasks(client)
app = FastAPI()


class Order(BaseModel):
    item: str
    quantity: int
    customer: str


@tasks.task(queue="prices")
def price(order: Order) -> int:
    return {"chair": 49, "table": 120}[order.item] * order.quantity


print_label = tasks.declare("print-label", queue="labels")


@app.post("/orders", status_code=202)
async def place_order(order: Order) -> dict[str, int]:
    priced = await price.aenqueue(order)
    labelled = await print_label.aenqueue(customer=order.customer, parcels=order.quantity)
    return {"price_job": priced.id, "label_job": labelled.id}


@app.get("/prices/{job}")
async def get_price(job: int) -> int:
    return await price.handle(job).aresult(timeout=60)


@app.get("/labels/{job}")
def get_label(job: int) -> dict[str, str]:
    label: dict[str, str] = print_label.handle(job).result(timeout=60)
    return label
