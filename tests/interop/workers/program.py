"""The program that `restante work` runs for each job of the scenarios. `driver.py` describes the contract."""

import json
import os
import signal
import socket
import sys

if json.loads(os.environ["RESTANTE_HEADERS"])["task"] != "run" and os.environ.get("BUILD") != "new":
    sys.exit(79)

with socket.socket(socket.AF_UNIX) as driver:
    driver.connect(os.environ["DRIVER"])
    signal.signal(signal.SIGTERM, lambda *_: driver.sendall(b"interrupted\n"))
    driver.sendall(f"{json.load(sys.stdin)['name']}\n".encode())
    sys.stdout.write(driver.makefile().readline().strip())
