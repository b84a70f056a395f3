"""The application that `restante-worker` runs in the scenarios. `harness.py` describes the contract."""

import json
import os
import select
import socket

import restante
from restante.tasks import current_job

tasks = restante.Tasks()


@tasks.task(name="run")
def run(name: str) -> str | None:
    with socket.socket(socket.AF_UNIX) as driver, driver.makefile() as lines:
        driver.connect(os.environ["DRIVER"])
        driver.sendall(f"{name}\n".encode())
        while not select.select([driver], [], [], 0.05)[0]:
            if current_job().interruption:
                driver.sendall(b"interrupted\n")
                break
        return json.loads(lines.readline())
