"""Subscriptions, retained topics and cursors."""

from datetime import UTC, datetime, timedelta

import pytest

import restante
from restante import Client, Inbox, Queue, Topic


@pytest.fixture
def topic(client: Client, name: str) -> Topic:
    topic = client.topic(name)
    topic.retain(max_age=timedelta(days=1), max_messages=3, last_per_key=True)
    for payload in "abc":
        topic.publish(payload)
    return topic


def history(topic: Topic, start: restante.Start) -> str:
    with topic.read(start) as reader:
        return "".join(message.text for message in reader.history())


def test_retain_keeps_the_limits_that_are_not_given(topic: Topic) -> None:
    def limits() -> restante.Retention | None:
        log = topic.info().log
        return log.retention if log else None

    topic.retain(max_messages=5)
    assert limits() == restante.Retention(timedelta(days=1), 5, None, True)
    topic.retain(max_age=None)
    assert limits() == restante.Retention(None, 5, None, True)


def test_full_queue_rejects_publishes_unless_it_has_chosen_a_gap(client: Client, queue: Queue, name: str) -> None:
    def policy() -> list[tuple[str, bool]]:
        return [(found.when_full, found.is_stated) for found in queue.subscriptions()]

    topic = client.topic(name)
    queue.update(max_messages=1)
    queue.subscribe(name)
    assert policy() == [("reject", False)]
    topic.publish("kept")
    with pytest.raises(restante.LimitExceededError):
        topic.publish("rejected")

    queue.subscribe(name, when_full="skip")
    queue.subscribe(name)
    assert policy() == [("skip", True)]
    assert [topic.publish("missed").skipped_full for _ in range(2)] == [1, 1]
    with queue.consume() as jobs:
        job = jobs.receive()
        assert (job.text, job.missed, job.redelivered, job.attempt, job.last_error) == ("kept", 2, False, 1, None)
        job.ack().result()
        topic.publish("next")
        with jobs.receive() as job:
            assert (job.text, job.missed) == ("next", 0)


def test_subscriptions(client: Client, inbox: Inbox, queue: Queue, name: str) -> None:
    topic = client.topic(f"{name}.eu")
    topic.create()
    inbox.subscribe(topic.name)
    queue.subscribe(f"{name}.>", when_full="reject")
    assert topic.publish("x").inboxes == 2
    assert next(queue.peek()).topic == topic.name
    assert {found.subscriber for found in topic.subscriptions()} == {inbox.address, queue.address}
    assert [found.when_full for found in inbox.subscriptions() + queue.subscriptions()] == ["skip", "reject"]
    assert restante.TopicInfo(topic.name, 1, None) in client.topics()
    inbox.unsubscribe(topic.name)
    queue.unsubscribe(f"{name}.>")
    with pytest.raises(restante.RejectedError, match="no subscription"):
        topic.publish("x", mandatory=True)
    topic.delete()


def test_reading_starts_anywhere(topic: Topic) -> None:
    with topic.read() as reader:
        reader.receive()
        assert (reader.end, reader.caught_up) == (3, False)
        assert history(topic, reader.bookmark) == "bc"
    starts: list[restante.Start] = ["earliest", "latest", 3, datetime(2000, 1, 1, tzinfo=UTC)]
    assert [history(topic, start) for start in starts] == ["abc", "", "c", "abc"]
    log = topic.info().log
    assert log and log.retention == restante.Retention(timedelta(days=1), 3, None, True)
    assert topic.purge() == 3
    topic.stop_retaining()
    assert topic.info().log is None


def test_gaps_are_reported(topic: Topic, caplog: pytest.LogCaptureFixture) -> None:
    topic.publish("d")
    with topic.read(1) as reader:
        assert reader.receive_event() == restante.Missed(1)
    with topic.read(1) as reader:
        assert (next(reader).text, reader.missed) == ("b", 1)
    assert "removed before they were read" in caplog.text


def test_cursor_continues_after_its_acks(topic: Topic, queue: Queue) -> None:
    with topic.cursor("c") as reader:
        reader.receive().ack()
    with topic.cursor("c") as reader:
        reader.receive().ack_and_send((queue, "of b"))
        assert reader.receive().text == "c"
        reader.commit()
        assert topic.cursor_info("c").stats.ready == 0
        position = topic.move_cursor("c", "earliest")
        assert reader.receive_event() == restante.Moved(position)
        with topic.cursor("c"), pytest.raises(restante.FencedError):
            list(reader)
    assert [cursor.name for cursor in topic.cursors()] == ["c"]
    topic.delete_cursor("c")
    assert queue.info().stats.ready == 1


def test_last_message_is_fetched_by_key(topic: Topic) -> None:
    topic.publish("old", key="k")
    ack = topic.publish("new", key="k")
    last = topic.last_with_key("k")
    assert last and (last.text, last.id, last.offset) == ("new", ack.id, ack.offset)
    assert topic.last_with_key("other") is None


def test_family_is_one_history(client: Client, name: str) -> None:
    family = client.topic(f"{name}.>")
    family.retain(max_messages=10)
    for topic in [f"{name}.new", f"{name}-other.new", f"{name}.paid.eu"]:
        client.topic(topic).publish("x", key="order-1")
    with family.cursor("c") as reader:
        assert [message.topic for message in reader.history()] == [f"{name}.new", f"{name}.paid.eu"]
    last = family.last_with_key("order-1")
    assert last and last.topic == f"{name}.paid.eu"
    with pytest.raises(restante.InvalidArgumentError):
        family.publish("x")
    family.delete()
