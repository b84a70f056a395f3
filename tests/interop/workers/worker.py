"""The application that `restante-worker` runs in the scenarios. `driver.py` describes the contract."""

import json
import os
import select
import socket

import restante

tasks = restante.Tasks()


def run(name: str) -> str | None:
    with socket.socket(socket.AF_UNIX) as driver, driver.makefile() as lines:
        driver.connect(os.environ["DRIVER"])
        try:
            driver.sendall(f"{name}\n".encode())
            while not select.select([driver], [], [], 0.05)[0]:
                pass
        except restante.TaskInterrupted:
            driver.sendall(b"interrupted\n")
        answer = json.loads(lines.readline())
    if answer == "fail":
        raise RuntimeError("failed")
    if answer == "give up":
        raise restante.PermanentFailure("given up")
    if answer == "postpone":
        raise restante.Postpone(0.01)
    if answer == "exit":
        os._exit(3)
    return answer


queue = os.environ["QUEUES"].split(",")[0]
tasks.task(name="run", queue=queue)(run)
if os.environ.get("BUILD") == "new":
    tasks.task(name="added", queue=queue)(run)
