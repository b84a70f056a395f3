"""The types of tasks. In strict mode, mypy reports each `type: ignore` here that it does not need."""

import asyncio
import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, assert_type
from uuid import UUID, uuid4

import pydantic
import pytest

import restante
from restante.tasks import Task, TaskHandle


class Color(enum.Enum):
    RED = "red"


@dataclass
class Line:
    price: Decimal
    color: Color
    image: bytes


class Order(pydantic.BaseModel):
    order_id: UUID = pydantic.Field(alias="orderId")
    placed: datetime


def test_values_round_trip_by_their_annotations(client: restante.Client, name: str) -> None:
    tasks = restante.Tasks(client)
    received = []

    @tasks.task(queue=name)
    def ship(
        order: Order, lines: list[Line], *, wait: timedelta, tags: set[int], limit: float, note: str = "-", raw: bytes
    ) -> Line:
        received.extend([order, lines, wait, tags, limit, note, raw])
        return lines[0]

    @tasks.task(queue=name)
    async def double(number: Annotated[int, pydantic.AfterValidator(lambda it: it * 2)], **days: datetime) -> list[Any]:
        return [number, *(day.year for day in days.values())]

    order = Order(orderId=uuid4(), placed=datetime.now(UTC))
    line = Line(Decimal("0.10"), Color.RED, b"\xff\0")
    with tasks.background_worker():
        handle = assert_type(
            ship.enqueue(order, [line], wait=timedelta(days=1), tags={1}, limit=math.inf, raw=b"\xff"), TaskHandle[Line]
        )
        assert handle.result() == line
        assert assert_type(double.enqueue(2, first=datetime(2020, 1, 1)).result(), list[Any]) == [4, 2020]
    assert received == [order, [line], timedelta(days=1), {1}, math.inf, "-", b"\xff"]
    assert assert_type(asyncio.run(double(2)), list[Any]) == [2]


def test_wrong_arguments_fail_at_enqueue_and_are_named() -> None:
    tasks = restante.Tasks()

    @tasks.task(name="add")
    def add(a: int, b: int) -> int:
        return a + b

    @tasks.task
    async def store(line: Line, extra=None) -> None: ...  # type: ignore[no-untyped-def]

    line = Line(Decimal(1), Color.RED, b"")
    with pytest.raises(TypeError, match=r"task add: argument 'b': .* valid integer \(got str\)"):
        add.enqueue(1, "2")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="argument 'b' is missing"):
        add.options(delay=1).enqueue(1)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="unexpected argument 'c'"):
        add.prepare(1, 2, c=3)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="argument 'a' was given twice"):
        add.enqueue(1, a=2, b=3)  # type: ignore[misc]
    with pytest.raises(TypeError, match="takes 2 positional arguments, but 3"):
        add.enqueue(1, 2, 3)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="argument 'line'"):
        asyncio.run(store.aenqueue({"price": 1}))  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="argument 'line' cannot be written as JSON"):
        store.enqueue(Line(Decimal(1), Color.RED, 5))  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="argument 'extra': a datetime is not JSON; annotate"):
        store.enqueue(line, datetime.now())
    with pytest.raises(TypeError, match="argument 'key'"):
        add.options(key=5)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="'countdown'; expected .*queue, delay"):
        add.options(countdown=5)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="pass its arguments by name"):
        tasks.declare("other").enqueue(1)
    with pytest.raises(TypeError, match="argument 'b'"):
        tasks.declare("other", signature=add).enqueue(1, b=None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="'calls'"):
        tasks.enqueue_many([(1, 2)])  # type: ignore[arg-type]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class RevealedLogin(Login):
    @pydantic.field_serializer("password", when_used="json")
    def reveal(self, password: pydantic.SecretStr) -> str:
        return password.get_secret_value()


class Reading(pydantic.BaseModel):
    value: float | None


class Estimate(pydantic.BaseModel):
    value: float | None


@dataclass
class Discounted(Line):
    percent: int


def identity(annotation: object, client: restante.Client, queue: str) -> tuple[restante.Tasks, Task[[Any], Any]]:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {"value": annotation, "return": annotation}
    tasks = restante.Tasks(client)
    return tasks, tasks.task(queue=queue)(function)


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (pydantic.SecretStr, pydantic.SecretStr("hunter2"), "'value': a SecretStr would arrive as asterisks"),
        (pydantic.SecretBytes, pydantic.SecretBytes(b"hunter2"), "'value'"),
        (list[Login], [Login(password=pydantic.SecretStr("hunter2"))], "'value.0.password': a SecretStr"),
        (Any, {"a": Login(password=pydantic.SecretStr("hunter2"))}, "'value.a.password': a SecretStr"),
        (Line, Discounted(Decimal(1), Color.RED, b"", 10), "this Discounted would arrive as Line"),
        (Reading | Estimate, Estimate(value=1), "this Estimate would arrive as Reading"),
        (bytes | str, "text", "this str would arrive as bytes"),
        (Reading, Reading(value=math.nan), "'value.value': nan would arrive as None"),
        (pydantic.JsonValue, [math.inf], "'value.0': inf would arrive as 'Infinity'"),
        (dict[tuple[int, int], int], {(1, 2): 3}, "a worker could not read"),
    ],
)
def test_argument_that_would_not_arrive_fails_at_enqueue(
    client: restante.Client, name: str, annotation: object, value: object, text: str
) -> None:
    with pytest.raises(TypeError, match=text) as error:
        identity(annotation, client, name)[1].enqueue(value)
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (RevealedLogin, login := RevealedLogin(password=pydantic.SecretStr("hunter2")), login),
        (str, "*" * 10, "*" * 10),
        (float, math.nan, pytest.approx(math.nan, nan_ok=True)),
        (Sequence[int], (1, 2), [1, 2]),
        (Any, (Reading(value=1), Color.RED), [{"value": 1}, "red"]),
    ],
)
def test_harmless_conversion_is_accepted(
    client: restante.Client, name: str, annotation: object, value: object, expected: object
) -> None:
    tasks, task = identity(annotation, client, name)
    with tasks.background_worker():
        assert task.enqueue(value).result() == expected


def test_secret_is_no_result(client: restante.Client, name: str) -> None:
    tasks = restante.Tasks(client)

    @tasks.task(queue=name)
    def log_in() -> Login:
        return Login(password=pydantic.SecretStr("hunter2"))

    with tasks.background_worker(), pytest.raises(restante.JobFailedError, match="'password': a SecretStr"):
        log_in.enqueue().result()


def test_wrong_declarations_fail_at_once() -> None:
    tasks = restante.Tasks()

    class Session: ...

    def unsupported(id: int, session: Session) -> None: ...
    def returning() -> Session: ...  # type: ignore[empty-body]
    def variadic(*numbers: int) -> None: ...
    def undefined(id: "Missing") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    for function, text in [(unsupported, "parameter 'session'"), (returning, "its result"), (variadic, "'\\*numbers")]:
        with pytest.raises(TypeError, match=text):
            tasks.task(function)  # type: ignore[call-overload]
    task = tasks.task(undefined)
    uses: list[Callable[[], object]] = [lambda: task.enqueue(1), tasks.run_worker]
    for use in uses:
        with pytest.raises(TypeError, match="names 'Missing'"):
            use()
    with pytest.raises(ValueError, match="already a task named test_task_types.*undefined"):
        tasks.task(undefined)
    with pytest.raises(ValueError, match="'timeout'"):
        tasks.task(timeout=0)(lambda: None)
    with pytest.raises(ValueError, match="'queue'"):
        tasks.declare("other", queue="")
    with pytest.raises(TypeError, match="'max_attempt'"):
        tasks.queue("emails", max_attempt=3)  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="either cron or every"):
        tasks.schedule("never", tasks.declare("other").prepare())


class Labelled(pydantic.BaseModel):
    labels: frozenset[int]


def test_equal_sets_have_equal_payloads() -> None:
    @restante.Tasks().task
    def tag(ids: set[int], nested: dict[int, list[Labelled]], order: list[int]) -> None: ...

    # These members collide in a small set, which then keeps them in the order of their insertion.
    for ids in [[0, 8], [8, 0]]:
        call = tag.prepare(set(ids), {1: [Labelled(labels=frozenset(ids))]}, [2, 1])
        assert call.payload == b'{"ids":[0,8],"nested":{"1":[{"labels":[0,8]}]},"order":[2,1]}'
