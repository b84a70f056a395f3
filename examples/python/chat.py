"""A chat that survives the death of a server: no line is lost, repeated or reordered.

Start `restante cluster` and install the package (`pip install ./clients/python`). Then, in two terminals:

    python examples/python/chat.py alice
    python examples/python/chat.py bob

Type lines, and meanwhile `kill -9` one of the servers. Ctrl-D leaves, and what is said afterwards waits in your inbox.
`cargo run --example chat NAME` joins the same chat. `RESTANTE_SERVERS` names other servers.
"""

import asyncio
import logging
import sys
import threading
import uuid
from collections.abc import AsyncIterator

import restante.aio


async def typed_lines() -> AsyncIterator[str]:
    loop = asyncio.get_running_loop()
    lines = asyncio.Queue[str]()

    def read() -> None:
        # Not `sys.stdin`, whose lock would be held when the program exits.
        with open(sys.stdin.fileno(), closefd=False) as keyboard:
            for line in keyboard:
                loop.call_soon_threadsafe(lines.put_nowait, line)
        loop.call_soon_threadsafe(lines.put_nowait, "")

    # A daemon thread does not keep the program waiting for a line after Ctrl-C.
    threading.Thread(target=read, daemon=True).start()
    while line := await lines.get():
        yield line.rstrip("\n")


async def chat(name: str) -> None:
    # Marks this run's last message. Once that comes back, everything before it has been shown.
    goodbye = uuid.uuid4().hex

    async with restante.aio.connect() as client:
        room = client.topic("chat")
        inbox = await client.ensure_registered(name)
        await inbox.subscribe(room.name)

        async def speak() -> None:
            async with client.producer(name) as producer:
                await producer.send(room, "(joined)")
                async for line in typed_lines():
                    await producer.send(room, line)
                await producer.send(room, "(left)", headers={"goodbye": goodbye})

        async with inbox.consume() as messages, asyncio.TaskGroup() as tasks:
            tasks.create_task(speak())
            async for message in messages:
                print(f"{message.sender}: {message.text}", flush=True)
                message.ack()
                if message.headers.get("goodbye") == goodbye:
                    break


if len(sys.argv) != 2:
    sys.exit("usage: chat.py NAME")
logging.basicConfig(format="(%(message)s)")  # shows each failover
try:
    asyncio.run(chat(sys.argv[1]))
except KeyboardInterrupt:
    pass
