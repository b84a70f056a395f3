"""Each scenario makes messages wait on purpose, for as long as a report may take. None may raise a problem."""

import sys
import time
from pathlib import Path

import restante
from restante.tasks import current_job

LOOK_ALIKES = []
# As long as a standstill may take to be reported.
WAIT_SECONDS = 120


def look_alike(scenario):
    LOOK_ALIKES.append(scenario)
    return scenario


def wait(scene):
    time.sleep(WAIT_SECONDS)
    assert scene.missing(), "the scenario has kept no message waiting"


@look_alike
def delay_queue(scene):
    """Messages expire from a queue without a consumer into the queue that has one."""
    channel = scene.amqp()
    channel.queue_declare(scene.name, durable=True)
    for seconds in (5, WAIT_SECONDS):
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": scene.name}
        arguments["x-message-ttl"] = seconds * 1000
        channel.queue_declare(f"{scene.name}-{seconds}", durable=True, arguments=arguments)
    channel.basic_publish("", f"{scene.name}-{WAIT_SECONDS}", scene.payload())
    scene.consume_amqp(lambda: "ack")
    stop_sending = scene.repeat(lambda: channel.basic_publish("", f"{scene.name}-5", scene.payload()), 3)
    time.sleep(WAIT_SECONDS)
    stop_sending()
    scene.all_processed()


def run_framework(scene, *worker):
    """Both frameworks hold a delayed message unacked until it is due."""
    variables = {"AMQP_URL": scene.amqp_url, "PYTHONPATH": str(Path(__file__).parent), "PYTHONDONTWRITEBYTECODE": "1"}
    scene.start(*worker, **variables)
    payloads = [scene.payload() for _ in range(3)]
    producer = scene.start(sys.executable, "-m", f"{scene.name}_app", str(WAIT_SECONDS), *payloads, **variables)
    assert producer.wait() == 0
    scene.all_processed(timeout=2 * WAIT_SECONDS)


@look_alike
def celery(scene):
    run_framework(scene, "celery", "--app", "celery_app", "worker", "--concurrency", "1")


@look_alike
def dramatiq(scene):
    run_framework(scene, "dramatiq", "dramatiq_app", "--processes", "1")


@look_alike
def paused_queue(scene):
    scene.run("queue create {name}")
    scene.run("queue pause {name}")
    scene.send()
    wait(scene)
    scene.work()
    scene.run("queue resume {name}")
    scene.all_processed()


@look_alike
def paused_task(scene):
    scene.run("queue create {name}")
    scene.run("queue pause {name} --task export")
    scene.send(headers={"task": "export"})
    scene.work()
    wait(scene)
    scene.run("queue resume {name} --task export")
    scene.all_processed()


@look_alike
def rate_limited(scene):
    scene.run("queue create {name} --rate-limit 1/10min")
    for _ in range(3):
        scene.send()
    scene.work()
    wait(scene)
    scene.run("queue set {name} --rate-limit none")
    scene.all_processed()


@look_alike
def delayed_job(scene):
    scene.run("queue create {name}")
    scene.send(delay_ms=WAIT_SECONDS * 1000)
    scene.work()
    scene.all_processed(timeout=2 * WAIT_SECONDS)


@look_alike
def offline_device(scene):
    disconnect = scene.consume_mqtt(scene.name, scene.name)
    disconnect()
    for _ in range(3):
        scene.publish(scene.name)
    wait(scene)
    scene.consume_mqtt(scene.name, scene.name)
    scene.all_processed()


@look_alike
def long_job(scene):
    """It reports progress, and a second job waits for the worker's only slot."""
    tasks = restante.Tasks(scene.client())

    @tasks.task(queue=scene.name, name="transcode")
    def transcode(payload: str, seconds: int) -> None:
        for second in range(0, seconds, 10):
            current_job().progress(f"{second} of {seconds}")
            time.sleep(10)
        scene.processed(payload)

    scene.enter_context(tasks.background_worker(concurrency=1))
    transcode.enqueue(scene.payload(), WAIT_SECONDS)
    transcode.enqueue(scene.payload(), 0)
    scene.all_processed(timeout=2 * WAIT_SECONDS)
    assert "transcode" not in scene.worker_log.read_text()


@look_alike
def idle_poller(scene):
    scene.run("queue create {name}")

    def poll():
        for message in scene.cluster.api("POST", f"queues/{scene.name}/receive?wait=5", {})["messages"]:
            scene.processed(message["payload"])
            scene.cluster.api("POST", f"leases/{message['lease']}/ack", {})

    scene.repeat(poll, 0)
    time.sleep(WAIT_SECONDS)
    scene.send()
    scene.all_processed()
