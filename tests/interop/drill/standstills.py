"""Each scenario makes work stand still, and then does what `restante status` advises."""

import time
import urllib.error

import restante

STANDSTILLS = []


def standstill(scenario):
    STANDSTILLS.append(scenario)
    return scenario


# The native protocol


@standstill
def forgotten_worker(scene):
    scene.run("queue create {name}")
    scene.send()
    scene.reported("no_consumer")
    scene.advised("start a (worker|consumer)")
    scene.work()
    scene.resolved()


@standstill
def misspelt(scene):
    """The producer and the worker each declare their queue, so neither gets an error."""
    scene.run("queue create {name}-invoices")
    scene.run("queue create {name}-invoiecs")
    scene.work("misspelt-invoiecs")
    scene.send("misspelt-invoices")
    scene.reported("no_consumer", "misspelt-invoices")
    scene.advised("misspelt-invoiecs")
    scene.work("misspelt-invoices")
    scene.resolved()


@standstill
def hung_program(scene):
    scene.run("queue create {name}")
    hung = scene.send()
    scene.send()
    scene.work(before="! mkdir hung 2>/dev/null || sleep 3600")
    scene.reported("job_stuck", hung)
    scene.follow(f"job requeue {scene.name} {hung}")
    scene.resolved()


@standstill
def hung_customer(scene):
    """One customer's task hangs at its group's limit, while the jobs of the others flow through the same worker."""
    scene.run("queue create {name} --group-concurrency-limit 1")
    tasks = restante.Tasks(scene.client())

    def call_the_supplier():
        while not scene.is_repaired.is_set():
            time.sleep(0.1)

    @tasks.task(queue=scene.name, name="render")
    def render(payload: str, customer: str) -> None:
        if customer == "acme":
            call_the_supplier()
        scene.processed(payload)

    def enqueue(customer):
        return render.options(group=customer).enqueue(scene.payload(), customer)

    scene.enter_context(tasks.background_worker(concurrency=4))
    hung = [enqueue("acme") for _ in range(3)]
    stop_others = scene.repeat(lambda: [enqueue(customer) for customer in ("globex", "initech")], 2)
    scene.reported("job_stuck", hung[0].id, "render")
    scene.wait_until("the worker has logged the stack", lambda: "call_the_supplier" in scene.worker_log.read_text())
    scene.follow("queue pause .* --group acme")
    scene.follow(f"job requeue {scene.name} {hung[0].id}")
    scene.wait_until("the jobs wait for the pause", lambda: tasks.queue(scene.name).info().paused_jobs >= 1)
    scene.is_repaired.set()
    scene.run("queue resume {name} --group acme")
    stop_others()
    scene.resolved()


@standstill
def blocked_key(scene):
    scene.run("queue create {name} --backoff 1h --max-backoff 1h")
    failing = scene.send(key="account-7")
    scene.send(key="account-7")
    scene.work(before='[ "$RESTANTE_KEY" != account-7 ] || [ -e repaired ] || { echo no such account >&2; false; }')
    stop_others = scene.repeat(scene.send, 3)
    scene.reported("key_blocked", failing)
    scene.advised("no such account")
    (scene.folder / "repaired").touch()
    scene.follow(f"job run-now {scene.name} {failing}")
    stop_others()
    scene.resolved()


@standstill
def failed_step(scene):
    """A flow waits for a dead letter to be retried."""
    scene.run("queue create {name} --max-attempts 1 --keep-results 1h")
    first = scene.send()
    scene.run(f"queue send {{name}} {scene.payload()} --depends-on {first}")
    scene.work(before="[ -e repaired ]")
    scene.reported("dead_letters")
    (scene.folder / "repaired").touch()
    scene.follow("job retry|redrive")
    scene.resolved()


@standstill
def unknown_task(scene):
    """The producer is deployed before the workers."""
    client = scene.client()
    old = restante.Tasks(client)
    new = restante.Tasks(client)
    old.task(queue=scene.name, name="print")(lambda payload: scene.processed(payload))
    sign = new.task(queue=scene.name, name="sign")(lambda payload: scene.processed(payload))
    scene.enter_context(old.background_worker())
    sign.enqueue(scene.payload())
    scene.reported("jobs_declined")
    scene.advised("(start|deploy) (a )?workers?")
    scene.enter_context(new.background_worker())
    scene.resolved()


@standstill
def full_results(scene):
    scene.run("queue create {name} --keep-results 1h --max-result-bytes 1KiB")
    for _ in range(20):
        scene.send()
    scene.work()
    scene.reported("results_full")
    scene.follow("--max-result-bytes", SIZE="1MiB")
    scene.resolved()


@standstill
def full_queue(scene):
    """The producer repeats a send that is rejected."""
    scene.run("queue create {name} --max-messages 2")
    unsent = [scene.payload() for _ in range(5)]

    def send():
        if unsent and scene.cluster.succeeds("queue", "send", scene.name, unsent[-1]):
            unsent.pop()

    scene.repeat(send, 2)
    scene.reported("queue_full", also=["no_consumer"])
    scene.follow("--max-messages", N=100, SIZE="1MiB")
    scene.wait_until("the queue has accepted all", lambda: not unsent)
    scene.advised("start a (worker|consumer)")
    scene.work()
    scene.resolved()


@standstill
def leaving_colleague(scene):
    """The owner of a queue's subscription is disabled."""
    scene.run("queue create {name}")
    scene.run("user create {name} --role admin")
    token = scene.cluster.api("POST", "tokens", {"user": scene.name})["token"]
    scene.cluster.run("queue", "subscribe", scene.name, scene.name, env={"RESTANTE_TOKEN": token})
    scene.work()
    scene.publish(scene.name)
    scene.run("user disable {name}")
    # This one is held, and must arrive after the hand-over.
    scene.publish(scene.name)
    scene.reported("suspended")
    scene.follow("user hand-over", USER="admin")
    scene.publish(scene.name)
    scene.resolved()


@standstill
def filling_subscriber(scene):
    """A paused queue would soon hold up the publishers of its topic."""
    scene.run("queue create {name} --max-messages 10")
    scene.run("queue pause {name}")
    scene.run("queue subscribe {name} {name}")
    for _ in range(6):
        scene.publish(scene.name)
    scene.reported("subscriber_filling")
    scene.follow("queue set", N=100_000, SIZE="64MiB")
    scene.run("queue resume {name}")
    scene.work()
    scene.resolved()


@standstill
def expiring(scene):
    """The queue never has an old message. What has expired is lost by the queue's own setting, and must be counted."""
    scene.run("queue create {name} --ttl 10s")
    stop_sending = scene.repeat(scene.send, 3)
    scene.reported("messages_expired", also=["no_consumer"])
    scene.advised("start a (worker|consumer)")
    scene.work()
    stop_sending()
    last = {scene.payload()}
    scene.run(f"queue send {{name}} {min(last)}")
    scene.wait_until("the queue is empty", lambda: not (it := scene.stats())["ready"] + it["in_flight"])
    assert len(scene.missing()) == scene.stats()["counters"]["expired"] > 0
    scene.sent = last
    scene.resolved()


@standstill
def uncommitted(scene):
    """A reader takes every message through its cursor, and acks none."""
    scene.run("topic retain {name} --max-messages 1000")
    topic = scene.client().topic(scene.name)

    def read(acks):
        reader = scene.enter_context(topic.cursor("billing"))

        def step():
            try:
                message = reader.receive(0.5)
            except TimeoutError:
                return
            if acks:
                scene.processed(message.text)
                message.ack()

        return scene.repeat(step, 0)

    stop_reading = read(acks=False)
    stop_publishing = scene.repeat(lambda: scene.publish(scene.name), 5)
    scene.reported("cursor_stalled", "billing")
    scene.advised("(repair|restart).* reader")
    stop_reading()
    stop_publishing()
    read(acks=True)
    scene.resolved()


@standstill
def blocked_schedule(scene):
    """The schedule's queue was deleted."""
    scene.run("queue create {name}")
    scene.run(f"schedule create {{name}} {scene.payload()} --every 5s --queue {{name}}")
    scene.run("queue delete {name} --yes")
    scene.reported("schedule_blocked")
    scene.advised("create that")
    scene.run("queue create {name}")
    scene.work()
    scene.resolved()
    scene.run("schedule pause {name}")


# HTTP


@standstill
def extender(scene):
    """The worker's heartbeat extends the lease of a job that hangs."""
    scene.run("queue create {name}")
    hung = scene.send()
    api = scene.cluster.api

    def receive():
        return api("POST", f"queues/{scene.name}/receive", {"max_messages": 1})["messages"]

    held = receive()

    def step():
        if not held:
            for message in receive():
                scene.processed(message["payload"])
                api("POST", f"leases/{message['lease']}/ack", {})
            return
        try:
            api("POST", f"leases/{held[0]['lease']}/extend", {})
        except urllib.error.HTTPError as error:
            if error.code != 409:
                raise
            # The job is no longer this worker's. It does not confirm the stop, so the lease has to end.
            held.clear()

    scene.repeat(step, 2)
    scene.reported("job_stuck", hung)
    scene.follow(f"job requeue {scene.name} {hung}")
    scene.resolved()


# AMQP


def fill(scene, count, **arguments):
    channel = scene.amqp()
    channel.queue_declare(scene.name, durable=True, arguments=arguments)
    for _ in range(count):
        channel.basic_publish("", scene.name, scene.payload())
    return channel


def never_acks(scene, prefetch):
    fill(scene, 5)
    scene.consume_amqp(lambda: None, prefetch=prefetch)
    scene.reported("job_stuck")
    # The broken consumer stays, so its messages reach the new one only through the advice.
    scene.consume_amqp(lambda: "ack")
    scene.follow("worker disconnect")
    scene.resolved()


@standstill
def unacked_prefetch(scene):
    never_acks(scene, prefetch=2)


@standstill
def unacked_everything(scene):
    never_acks(scene, prefetch=0)


@standstill
def requeue_loop(scene):
    fill(scene, 1)
    scene.consume_amqp(lambda: "ack" if scene.is_repaired.is_set() else "requeue", prefetch=1)
    scene.reported("jobs_failing")
    scene.advised("repair the worker")
    scene.is_repaired.set()
    scene.resolved()


@standstill
def retry_cycle(scene):
    """A rejected message waits in a second queue, whose TTL returns it to the first."""

    def dead_letters_to(queue):
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    wait = f"{scene.name}-wait"
    channel = fill(scene, 1, **dead_letters_to(wait))
    channel.queue_declare(wait, durable=True, arguments={"x-message-ttl": 5000, **dead_letters_to(scene.name)})
    scene.consume_amqp(lambda: "ack" if scene.is_repaired.is_set() else "reject")
    scene.reported("jobs_failing")
    scene.advised("repair the worker")
    scene.is_repaired.set()
    scene.resolved()


@standstill
def full_target(scene):
    """Dead letters wait for a queue that refuses them."""
    target = f"{scene.name}-failed"
    limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
    scene.amqp().queue_declare(target, durable=True, arguments=limit)
    fill(scene, 3, **{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target})
    scene.consume_amqp(lambda: "reject")
    scene.reported("dead_letters_waiting", target, also=["queue_full", "no_consumer", "dead_letters"])
    scene.advised("consume from the target")
    scene.consume_amqp(lambda: "ack", target)
    scene.resolved()


# MQTT


@standstill
def silent_device(scene):
    """A connected client receives its messages, and acks none."""
    disconnect = scene.consume_mqtt(scene.name, scene.name, acks=False)
    for _ in range(3):
        scene.publish(scene.name)
    scene.reported("inbox_stalled")
    scene.advised("repair|restart")
    disconnect()
    scene.consume_mqtt(scene.name, scene.name)
    scene.resolved()


@standstill
def silent_member(scene):
    """One member of a shared subscription acks nothing, while the other works."""
    shared = f"$share/{scene.name}/readings"
    scene.consume_mqtt("silent-one", shared, acks=False)
    scene.consume_mqtt("working-one", shared)
    stop_publishing = scene.repeat(lambda: scene.publish("readings"), 2)
    scene.reported("job_stuck", "silent-one")
    stop_publishing()
    scene.follow("worker disconnect")
    scene.resolved()
