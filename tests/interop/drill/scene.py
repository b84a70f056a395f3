"""What a scenario of the drill works with."""

import os
import re
import shlex
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from itertools import count

import paho.mqtt.client as mqtt
import pika
from harness import Failure, wait_until

import restante

# The product's promise: a standstill is reported within this time.
REPORT_SECONDS = 120
# Some problems are listed for a minute after their last occurrence.
RECOVERY_SECONDS = 100
# The commands of the advice that change nothing. Each that is printed must succeed.
INSPECTION = re.compile(r"restante (why|clients|peek|\w+ (show|list|peek|consumers|subscriptions|objects))\b")


class Monitor:
    """Runs `restante status --json` every second.

    Attributes:
        seen: Each problem of work that was ever listed, by its code and its message without numbers.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        self.status = {}
        self.seen = {}
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self._thread.join()

    def _run(self):
        while not self._stopping.wait(1):
            self.status = self.cluster.status()
            for problem in self.status.get("problems", []):
                if problem["namespace"] and problem["code"] != "more_problems":
                    self.seen = self.seen | {(problem["code"], re.sub(r"\d+", "", problem["message"])): problem}

    def wait_until(self, what, condition, **options):
        """Waits until a status meets the condition, and returns the condition's result."""
        options.setdefault("interval", 0.5)
        return self.cluster.wait_until(what, lambda: (status := self.status) and condition(status), **options)


class Scene(ExitStack):
    """One scenario's part of the cluster. The names of its queues, topics and clients begin with its `name`.

    Attributes:
        ledger: The file to which the consumers append the payload of each message that they have processed.
        is_repaired: Set when the scenario has repaired what is broken outside the cluster.
    """

    def __init__(self, name, cluster, monitor, work):
        super().__init__()
        self.name = name
        self.cluster = cluster
        self.monitor = monitor
        self.folder = work / name
        self.folder.mkdir()
        self.worker_log = work / "workers.log"
        self.ledger = self.folder / "ledger"
        self.ledger.touch()
        self.is_repaired = threading.Event()
        self.sent = set()
        self.summary = ""
        self.problem = None
        self._codes = set()
        self._numbers = count()
        self._errors = []
        self._transcript = []
        self._host, _, port = cluster.addresses[cluster.names[len(name) % len(cluster.names)]].partition(":")
        self._port = int(port)
        self.amqp_url = f"amqp://admin:{cluster.token}@{self._host}:{port}/"

    def __exit__(self, *details):
        self.is_repaired.set()
        return super().__exit__(*details)

    def report(self):
        """What helps to understand a failure."""
        problems = [f"{it['code']}: {it['message']} | {it['action']}" for it in self.monitor.seen.values()]
        logs = [f"{path.name}: {path.read_text()[-1500:]}" for path in self.folder.glob("*.log")]
        why = self.cluster.run("why", self.name, check=False).stdout
        return "\n".join([*(it for it in problems if self._is_named(it)), *self._transcript, *logs, why])

    # Messages

    def payload(self):
        """Returns a new payload, which must be processed by the end of the scenario."""
        payload = f"m{next(self._numbers)}"
        self.sent.add(payload)
        return payload

    def processed(self, payload):
        with self.ledger.open("a") as ledger:
            ledger.write(f"{payload.decode() if isinstance(payload, bytes) else payload}\n")

    def missing(self):
        return self.sent - set(self.ledger.read_text().split())

    def run(self, command):
        """Runs a command of the CLI. `{name}` stands for the scene's name."""
        return self.cluster.run(*shlex.split(command.replace("{name}", self.name))).stdout

    def send(self, queue=None, **options):
        """Sends a new payload over HTTP, and returns its job's id."""
        message = {"to": {"queue": queue or self.name}, "payload": self.payload(), **options}
        return self.cluster.api("POST", "messages", message)["message_id"]

    def publish(self, topic):
        self.cluster.api("POST", "messages", {"to": {"topic": topic}, "payload": self.payload()})

    def stats(self, queue=None):
        return self.cluster.api("GET", f"queues/{queue or self.name}")["stats"]

    # Consumers and producers

    def start(self, *command, **variables):
        """Runs a program until the end of the scenario."""
        environment = os.environ | self.cluster.client_variables | {"LEDGER": str(self.ledger), **variables}
        with open(self.folder / f"{os.path.basename(command[0])}.log", "a") as log:
            process = subprocess.Popen(
                command, env=environment, cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )

        def stop():
            with suppress(ProcessLookupError):
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(10)
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

        self.callback(stop)
        return process

    def work(self, queue=None, before="true"):
        """Starts `restante work`. A job is processed if the shell command `before` succeeds."""
        script = f'payload=$(cat) && {{ {before}; }} && echo "$payload" | tee -a "$LEDGER"'
        return self.start(self.cluster.binary, "work", queue or self.name, "--grace=1s", "--", "sh", "-c", script)

    def repeat(self, step, seconds):
        """Calls `step` on a thread with this pause, until the scenario ends or the returned function is called."""
        stopping = threading.Event()

        def run():
            try:
                step()
                while not stopping.wait(seconds):
                    step()
            except Exception as error:
                self._errors.append(error)

        def stop():
            stopping.set()
            thread.join()

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        self.callback(stop)
        return stop

    def client(self):
        return self.enter_context(restante.connect(self.cluster.servers, token=self.cluster.token, timeout=60))

    def amqp(self):
        """Returns a channel with confirms. It has no heartbeats, because a scenario may leave it alone for minutes."""
        connection = pika.BlockingConnection(pika.URLParameters(f"{self.amqp_url}?heartbeat=0"))
        self.callback(lambda: connection.is_open and connection.close())
        channel = connection.channel()
        channel.confirm_delivery()
        return channel

    def consume_amqp(self, decide, queue=None, prefetch=0):
        """Consumes with pika. `decide` returns `"ack"`, `"requeue"`, `"reject"`, or `None` to do nothing."""
        channel = self.amqp()
        channel.basic_qos(prefetch_count=prefetch)

        def on_message(channel, method, _, body):
            if (decision := decide()) == "ack":
                self.processed(body)
                channel.basic_ack(method.delivery_tag)
            elif decision:
                # The pause keeps a loop from taking a whole core.
                time.sleep(0.3)
                channel.basic_nack(method.delivery_tag, requeue=decision == "requeue")

        def step():
            # An operator may disconnect the consumer.
            with suppress(pika.exceptions.AMQPError):
                channel.connection.process_data_events(0.2)

        channel.basic_consume(queue or self.name, on_message)
        stop = self.repeat(step, 0.05)

        def close():
            stop()
            with suppress(pika.exceptions.AMQPError):
                channel.connection.close()

        return close

    def consume_mqtt(self, client_id, topic, acks=True):
        """Subscribes with a persistent session, and returns a function that disconnects."""
        version = mqtt.CallbackAPIVersion.VERSION2
        client = mqtt.Client(version, client_id, clean_session=False, manual_ack=not acks)
        client.username_pw_set("admin", self.cluster.token)
        subscribed = threading.Event()
        client.on_connect = lambda *_: client.subscribe(topic, qos=1)
        client.on_subscribe = lambda *_: subscribed.set()
        client.on_message = lambda _client, _data, message: acks and self.processed(message.payload)
        client.connect(self._host, self._port)
        client.loop_start()

        def close():
            client.disconnect()
            client.loop_stop()

        self.callback(close)
        self.wait_until("the client has subscribed", subscribed.is_set)
        return close

    # The operator

    def wait_until(self, what, condition, **options):
        def check():
            self.cluster.check_running()
            if self._errors:
                raise Failure("a thread of the scenario has failed") from self._errors[0]

        return wait_until(what, condition, check=check, **{"interval": 0.5, **options})

    def _is_named(self, text):
        return bool(re.search(rf"(?<!\w){self.name}(?![a-z_])", text))

    def _problems(self, status):
        return [it for it in status.get("problems", []) if self._is_named(it["message"])]

    def expects(self, problem):
        return problem["code"] in self._codes and self._is_named(problem["message"])

    def reported(self, code, *facts, also=()):
        """Waits until the problem is listed with the facts in its message. The codes in `also` may accompany it."""
        self._codes |= {code, *also}
        started = time.monotonic()

        def find():
            found = (it for it in self._problems(self.monitor.status) if it["code"] == code)
            return next((it for it in found if all(str(fact) in it["message"] for fact in facts)), None)

        self.problem = self.wait_until(f"{code} is reported with {facts}", find, timeout=REPORT_SECONDS)
        self.summary += f": {code} after {time.monotonic() - started:.0f} s"
        listed = [it["message"] for it in self._problems(self.monitor.status)]
        assert len(listed) == len(set(listed)), f"a problem is listed twice: {listed}"
        self._commands = re.findall(r"`(restante [^`]+)`", self.problem["action"])
        self._advice = self.problem["action"]
        for command in list(self._commands):
            if INSPECTION.match(command):
                output = self._execute(command)
                self._advice += f"\n{output}"
                if command.startswith("restante why"):
                    self._commands += re.findall(r"(?m)^\W*(restante .+?)`?$", output)

    def _execute(self, command):
        self._transcript.append(f"$ {command}")
        arguments = shlex.split(command)[1:]
        done = self.cluster.run(*arguments, check=False)
        if done.returncode != 0:
            # A person at a terminal would be asked, and would agree.
            assert "--yes" in done.stderr, f"`{command}` has failed: {done.stderr}"
            done = self.cluster.run(*arguments, "--yes")
        self._transcript.append(done.stdout + done.stderr)
        return done.stdout

    def advised(self, pattern):
        """Checks that the advice, or the output of a command in it, asks for what the scenario then does itself."""
        assert re.search(pattern, self._advice, re.IGNORECASE), f"the advice lacks {pattern!r}: {self._advice}"

    def follow(self, pattern, **placeholders):
        """Runs the printed command that matches the pattern, with its words in capitals replaced."""
        command = next((it for it in self._commands if re.search(pattern, it)), None)
        assert command, f"no command of the advice matches {pattern!r}: {self._advice}"
        for word, value in placeholders.items():
            command = re.sub(rf"\b{word}\b", str(value), command)
        self._execute(command)

    def all_processed(self, timeout=RECOVERY_SECONDS):
        assert self.sent
        self.wait_until(lambda: f"these are processed: {self.missing()}", lambda: not self.missing(), timeout=timeout)

    def resolved(self):
        """Waits until every message is processed, and the status has no problem of this scenario."""
        self.all_processed()

        def is_gone():
            status = self.monitor.status
            is_complete = status and all(it["code"] != "more_problems" for it in status["problems"])
            return is_complete and not self._problems(status)

        self.wait_until("the problem has disappeared", is_gone, timeout=RECOVERY_SECONDS)
