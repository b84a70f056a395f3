"""Queue settings and schedules through deploys and rollbacks."""

import functools
from typing import Any

import pytest
from support import Cluster, eventually

import restante
from restante.tasks import _declarations

DAILY = "0 3 * * *"
MONTHLY = "0 3 1 * *"


class Shop:
    """The releases of an application, in a queue of its own."""

    def __init__(self, client: restante.Client, name: str) -> None:
        self.client = client
        self.name = name

    def release(self, schedules: dict[str, str], limit: int | None = None, **options: Any) -> restante.Tasks:
        tasks = restante.Tasks(self.client, **{"application": self.name, **options})
        bill = tasks.task(name="bill", queue=self.name)(lambda: None)
        if limit:
            tasks.queue(self.name, concurrency_limit=limit)
        for schedule, cron in schedules.items():
            tasks.schedule(f"{self.name}.{schedule}", bill, cron=cron)
        return tasks

    def start(self, schedules: dict[str, str], limit: int | None = None, **options: Any) -> None:
        with self.release(schedules, limit, **options).background_worker():
            pass

    def schedule(self, name: str) -> restante.Schedule:
        return self.client.schedule(f"{self.name}.{name}")

    def state(self) -> tuple[dict[str, str | None], int | None]:
        """The running schedules, and the queue's limit."""
        running = [it for it in self.client.schedules() if it.name.startswith(self.name) and not it.paused]
        limit = self.client.queue(self.name).info().settings.concurrency_limit
        return {it.name.partition(".")[2]: it.cron for it in running}, limit


@pytest.fixture
def shop(client: restante.Client, name: str) -> Shop:
    return Shop(client, name)


def test_old_worker_and_producer_undo_nothing(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    old = {"billing": DAILY, "retired": DAILY}
    shop.start(old, 50, application=None)
    shop.start({"billing": MONTHLY}, 5, application=None)
    assert not shop.schedule("retired").info().paused, "the application has no name"
    [warning] = [it.message for it in caplog.records if "keeps running" in it.message]
    assert f"schedule {shop.name}.retired of" in warning
    shop.schedule("retired").delete()
    shop.start(old, 50, application=None)
    shop.release(old, 70, application=None).declare("other", queue=shop.name).enqueue()
    assert shop.state() == ({"billing": MONTHLY}, 5)
    assert "restante release activate" in caplog.text


def test_rollback_restores_what_a_release_omitted_and_undoes_what_it_added(
    shop: Shop, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_declarations, "CHECK_SECONDS", 0.05)
    old = {"billing": DAILY, "retired": DAILY}
    new = {"billing": MONTHLY, "added": DAILY}
    with shop.release(old, release="1").background_worker(), shop.release(new, 5, release="2").background_worker():
        assert shop.state() == (new, 5)
        info = shop.schedule("retired").info()
        assert (info.application, info.release, info.omitted_by) == (shop.name, "1", "2")
        cluster.run("release", "activate", "1", "--application", shop.name)
        eventually(lambda: shop.state() == (old, None))
        shop.start(new, 5, release="2")
        assert shop.state() == (old, None)
    monkeypatch.setenv("RESTANTE_ACTIVATE_RELEASE", "1")
    shop.start(new, 5, release="2")
    assert shop.state() == (new, 5)


def test_what_others_made_stays(shop: Shop) -> None:
    queue = shop.client.queue(shop.name)
    blog = f"{shop.name}-blog"
    shop.start({"edited": DAILY, "held": DAILY, "resumed": DAILY}, 5)
    shop.start({"digest": DAILY}, application=blog)
    with pytest.raises(restante.RejectedError, match=f"of {shop.name} declares another schedule"):
        shop.start({"held": MONTHLY}, application=blog)
    shop.schedule("manual").put(queue, cron=DAILY)
    shop.schedule("edited").put(queue, cron=MONTHLY)
    shop.schedule("held").pause()
    queue.update(concurrency_limit=9)
    shop.start({}, release="partial", complete=False)
    assert not shop.schedule("resumed").info().paused
    shop.start({})
    shop.schedule("resumed").resume()
    shop.start({"held": DAILY, "edited": DAILY})
    assert shop.state() == ({"digest": DAILY, "edited": MONTHLY, "manual": DAILY, "resumed": DAILY}, 9)


@pytest.mark.parametrize("limit", [5, 7])
def test_omission_leaves_what_another_application_still_declares(shop: Shop, limit: int) -> None:
    shop.start({"shared": DAILY}, 5)
    shop.start({"shared": DAILY}, limit, application=f"{shop.name}-blog")
    shop.start({}, application=f"{shop.name}-blog")
    assert shop.state() == ({"shared": DAILY}, 5)


def test_ambiguous_cron_line_is_logged_with_its_next_times(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    shop.start({"copied": "0 9 1-7 * MON", "meant": "0 9 1-7 * +MON"})
    [warning] = [it.message for it in caplog.records if it.levelname == "WARNING"]
    assert "write +MON" in warning
    assert warning.count("09:00:00") == 5
    assert all(at.weekday() == 0 and at.day <= 7 for at in shop.schedule("meant").info().next)


def test_next_times_are_logged_in_the_zone_of_the_schedule(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "restante")
    tasks = shop.release({})
    tasks.schedule(shop.name, tasks.declare("bill", queue=shop.name).prepare(), cron=DAILY, zone="Asia/Tokyo")
    with tasks.background_worker():
        assert caplog.text.count("03:00:00 JST") == 5


def test_backoff_above_the_default_maximum_is_reported(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    queue = shop.client.queue(shop.name)
    ways: list[Any] = [queue.create, queue.update, functools.partial(restante.Tasks(shop.client).queue, shop.name)]
    for configure in ways:
        caplog.clear()
        queue.create()
        queue.update(max_backoff=300)
        configure(backoff=300)
        configure(backoff=600)
        configure(backoff=600, max_backoff=600)
        assert caplog.text.count("set max_backoff too") == 1
    queue.update(max_backoff=3600)
    queue.update(backoff=900)
    assert caplog.text.count("set max_backoff too") == 1


@pytest.mark.parametrize(("option", "value"), [("application", ""), ("release", 7), ("complete", "no")])
def test_wrong_option_is_named(client: restante.Client, option: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=option):
        restante.Tasks(client, **{option: value})
