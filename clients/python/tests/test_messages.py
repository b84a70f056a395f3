"""Sending, inboxes, request/reply, presence and delayed messages."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import restante
from restante import Client, Inbox, Message, Queue


def test_payloads_and_options_arrive(client: Client, inbox: Inbox) -> None:
    inbox.send(b"\x00\xff", headers=[("a", "1"), ("a", "2")], key="k", group="g", priority=2, ttl=timedelta(hours=1))
    inbox.send("josé")
    inbox.send(memoryview(b"view"))
    inbox.send({"é": [1, None]})
    assert client.send(inbox.name, Message.json("text", headers={"Content-Type": "text/json"})).offset == 5
    with inbox.consume() as messages:
        raw, text, view, document, scalar = (messages.receive() for _ in range(5))
        assert messages.registration
    assert (raw.payload, raw.key, raw.priority, raw.headers["a"]) == (b"\x00\xff", "k", 2, "1")
    assert (raw.group, text.group) == ("g", None)
    assert raw.header_list[:2] == [("a", "1"), ("a", "2")]
    assert raw.ttl and timedelta(0) < raw.ttl <= timedelta(hours=1)
    assert (text.text, text.sender, text.offset, text.ttl, text.timestamp.tzinfo) == ("josé", "anonymous", 2, None, UTC)
    assert (text.producer, text.sequence) == (raw.producer, raw.sequence + 1) and text.id != raw.id
    assert not (text.redelivered or text.malformed or text.topic or text.receipt or text.reply_to)
    assert view.payload == b"view"
    assert (document.json(), document.headers) == ({"é": [1, None]}, {"content-type": "application/json"})
    assert (scalar.json(), scalar.headers) == ("text", {"Content-Type": "text/json"})


@pytest.mark.parametrize(
    ("payload", "options", "error", "text"),
    [
        (5, {}, TypeError, "Message.json"),
        ("x", {"colour": 1}, TypeError, "colour"),
        ("x", {"group": 5}, TypeError, "group"),
        ("x", {"ttl": "soon"}, TypeError, "ttl"),
        (Message("x"), {"key": "k"}, TypeError, "its own options"),
        ("x", {"ttl": -1}, restante.InvalidArgumentError, "negative"),
        ("x", {"priority": 4}, restante.InvalidArgumentError, "priority"),
        ("x", {"deliver_at": datetime(2030, 1, 1)}, restante.InvalidArgumentError, "time zone"),
        pytest.param(bytes(5 << 20), {}, restante.LimitExceededError, "max-payload", id="large for the server"),
        pytest.param(bytes(17 << 20), {}, restante.InvalidArgumentError, "too large", id="large for any server"),
    ],
)
def test_bad_arguments_are_named(inbox: Inbox, payload: Any, options: Any, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        inbox.send(payload, **options)
    assert inbox.info().stats.held == 0


def test_rejections_have_a_class_and_a_code(client: Client, inbox: Inbox) -> None:
    with pytest.raises(restante.NotFoundError) as missing:
        client.send("nobody", "x")
    copy = pickle.loads(pickle.dumps(missing.value))
    assert (type(copy), copy.code, str(copy)) == (restante.NotFoundError, "no_such_client", str(missing.value))
    with pytest.raises(restante.AlreadyExistsError):
        client.register(inbox.name)
    with pytest.raises(ValueError, match="invalid name"):
        client.queue("").info()
    assert inbox.send("once", idempotency_key="k").offset == inbox.send("once", idempotency_key=b"k").offset
    with pytest.raises(restante.RejectedError) as reused:
        inbox.send("other", idempotency_key="k")
    assert reused.value.code == "key_reused"
    assert inbox.info().stats.held == 1


def test_producer_keeps_order_and_reaches_every_kind_of_destination(client: Client, inbox: Inbox, queue: Queue) -> None:
    other = client.ensure_registered(inbox.name + "-other")
    with client.producer(inbox.name) as producer:
        pending = [producer.send(inbox, str(number)) for number in range(5000)]
        assert [ack.result().offset for ack in pending] == list(range(1, 5001))
        assert pending[0].done()
        assert producer.send([inbox.name, other.name], "both").result().inboxes == 2
        assert producer.send(restante.BROADCAST, "all").result().inboxes >= 2
        assert len(producer.send_batch(queue, ["a", b"b", {"c": 1}, Message("d", key="k")]).result()) == 4
    producer.close()
    with pytest.raises(restante.ClosedError):
        producer.send(inbox, "late")
    received: list[str] = []
    with inbox.consume(2000) as messages:
        while len(received) < 5002:
            batch = messages.receive_batch(500)
            received += [message.text for message in batch]
            messages.ack_up_to(batch[-1].offset)
        messages.flush()
        assert inbox.info().stats.held == 0
    assert received == [*map(str, range(5000)), "both", "all"]


def test_flush_raises_the_failures_that_were_not_seen(client: Client, queue: Queue) -> None:
    queue.update(max_messages=2)
    with client.producer() as producer:
        with pytest.raises(restante.BatchError) as batch:
            producer.send_batch(queue, "a b c".split()).result()
        kinds = [type(outcome) for outcome in batch.value.outcomes]
        assert kinds == [restante.PublishAck, restante.PublishAck, restante.LimitExceededError]
    with pytest.raises(restante.NotFoundError), client.producer() as producer:
        producer.send("nobody", "x")
        for _ in range(1000):
            producer.send(client.topic("unheard"), "x")


def test_receipts_reach_the_producer_or_else_the_inbox(client: Client, inbox: Inbox, queue: Queue) -> None:
    with queue.consume() as jobs:
        with client.producer(inbox.name) as producer:
            sent = producer.send_with_receipt(queue, "first")
            with pytest.raises(TimeoutError):
                sent.receipt.result(timeout=0.01)
            jobs.receive().ack()
            assert sent.ack.result().offset == 1 and sent.receipt.result().delivered
            producer.send_with_receipt(queue, "second")
        jobs.receive().dead_letter("no")
    with inbox.consume() as messages:
        receipt = messages.receive().receipt
    assert receipt and (receipt.outcome.dead_lettered, receipt.outcome.delivered) == (1, False)


def test_inbox_messages_are_retried_and_dead_lettered(client: Client, inbox: Inbox, queue: Queue) -> None:
    inbox.set_retry(max_attempts=2, backoff=0.01, max_backoff=1, jitter_percent=0, dead_letter_queue=queue.name)
    assert inbox.info().retry == restante.RetryPolicy(
        2, timedelta(milliseconds=10), timedelta(seconds=1), 0, queue.name
    )
    inbox.send("poison")
    inbox.send("fine")
    with inbox.consume() as messages:
        poison = messages.receive()
        fine = messages.receive()
        fine.ack_and_send((queue, "result"))
        poison.release()
        messages.receive().postpone(0.001)
        messages.receive().retry(KeyError("x"))
        last = messages.receive()
        assert (last.attempt, last.last_error) == (2, "KeyError: 'x'")
        last.retry().result()
    assert [message.text for message in queue.peek()] == ["result", "poison"]


def test_second_consumer_fences_the_first(inbox: Inbox) -> None:
    with inbox.consume() as first, inbox.consume():
        with pytest.raises(restante.FencedError):
            first.receive()
        assert list(first) == []
        with pytest.raises(restante.ClosedError):
            first.receive()


def test_inbox_management(client: Client, name: str) -> None:
    registration = client.register(name)
    inbox = client.inbox(name)
    inbox.configure(overflow="drop_oldest", max_bytes=1 << 20, retain_messages=5, retain_for=60)
    with client.producer() as producer:
        producer.send_batch(inbox, map(str, range(1200)))
    with inbox.consume() as messages:
        messages.receive().ack()
    assert inbox.settings() == restante.InboxSettings("drop_oldest", 1 << 20, 5, timedelta(minutes=1), 1)
    assert [message.text for message in inbox.retained()] == ["0"]
    pending = list(inbox.peek())
    assert [message.offset for message in pending] == list(range(2, 1201))
    assert [message.text for message in inbox.peek(pending[-2].bookmark)] == ["1199"]
    assert [info.backlog for info in client.clients() if info.name == name] == [1199]
    assert inbox.purge() == 1199
    client.deregister(registration)
    client.register(name)
    client.deregister(registration)
    assert name in [info.name for info in client.clients()], "the newer registration stays"
    with pytest.raises(restante.NotFoundError):
        next(inbox.peek(pending[0].bookmark))
    client.deregister(name)


def test_concurrent_requests_get_their_own_replies(client: Client, inbox: Inbox) -> None:
    with client.requester() as requester, inbox.consume() as requests, ThreadPoolExecutor() as pool:
        replies = [pool.submit(requester.request, inbox, word, timeout=60) for word in "abc"]
        first, second, third = (requests.receive() for _ in replies)
        third.reply(third.text.upper())
        second.reply(second.text.upper())
        assert first.reply_to
        client.send(first.reply_to, first.as_reply(first.text.upper()))
        assert [reply.result().text for reply in replies] == ["A", "B", "C"]
        with pytest.raises(restante.OutcomeUnknownError) as unanswered:
            requester.request(inbox, "anybody?", timeout=0.2)
        assert isinstance(unanswered.value, TimeoutError)
    with pytest.raises(restante.ClosedError):
        requester.request(inbox, "late")


def test_reply_to_a_requester_that_is_gone_is_an_ack(inbox: Inbox) -> None:
    inbox.send("not a request")
    inbox.send("abandoned", headers={"reply-to": "anonymous.replies-0123456789abcdef"})
    with inbox.consume() as messages:
        messages.receive().reply("x")
        messages.receive().reply("x")
    assert inbox.info().stats.counters.acked == 2


def test_presence_reports_changes_in_order(client: Client, inbox: Inbox) -> None:
    with client.presence() as presence:
        kinds = (change.kind for change in presence if change.client.name == inbox.name)
        assert next(kinds) == "registered"
        inbox.consume().close()
        client.deregister(inbox.name)
        assert [next(kinds) for _ in range(3)] == ["online", "offline", "deregistered"]


def test_delayed_messages_are_listed_and_cancelled(client: Client, queue: Queue) -> None:
    due = datetime(2100, 1, 1, tzinfo=UTC)
    assert queue.send("first", deliver_at=due).due == due
    queue.send("second", delay=timedelta(days=1))
    first, _ = client.delayed(queue)
    assert (first.text, first.to, first.due) == ("first", queue.address, due)
    assert client.cancel_delayed(first) == 1
    assert [message.text for message in client.delayed() if message.to == queue.address] == ["second"]
    assert client.cancel_delayed(queue) == 1
