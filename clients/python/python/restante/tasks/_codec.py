"""Converts a task's arguments and results to and from JSON, by the annotations of its function."""

from __future__ import annotations

import functools
import inspect
import json
import sys
import typing
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NotRequired, cast

import pydantic
import typing_extensions
from pydantic_core import PydanticSerializationError, SchemaSerializer, SchemaValidator, from_json

from .._errors import Decline
from .._flow_format import parse_step
from ._losses import MASK, losses
from ._results import Results
from ._sets import has_set, sort_sets

_CONFIG = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="strings")
_PROBLEMS_MAX = 5


if sys.version_info >= (3, 14):
    import annotationlib

    # By default this evaluates the annotations, which may name something that is not defined yet.
    signature = functools.partial(inspect.signature, annotation_format=annotationlib.Format.FORWARDREF)
else:
    signature = inspect.signature


def _anything(**arguments: Any) -> Any:
    """The signature of a task that was declared without one."""


def _problems(error: pydantic.ValidationError, subject: str) -> str:
    """Leaves out the values, which may be large or secret."""
    found = []
    for problem in error.errors(include_url=False)[:_PROBLEMS_MAX]:
        place = f"{subject} '{'.'.join(map(str, problem['loc']))}'"
        if not problem["loc"]:
            found.append(problem["msg"])
        elif problem["type"] == "missing":
            found.append(f"{place} is missing")
        elif problem["type"] == "extra_forbidden":
            found.append(f"unexpected {place}")
        elif problem["type"] == "invalid-json-value":
            found.append(
                f"{place}: a {type(problem['input']).__name__} is not JSON; annotate the parameter with its type"
            )
        else:
            found.append(f"{place}: {problem['msg']} (got {type(problem['input']).__name__})")
    return "; ".join(found)


def check_object(payload: bytes) -> None:
    """Raises `ValueError` if no task could take this payload."""
    try:
        value = from_json(payload or b"{}")
    except ValueError as error:
        raise ValueError(f"the payload is not a JSON object: {error}") from None
    if not isinstance(value, dict) and parse_step(payload) is None:
        kind = "null" if value is None else f"a {type(value).__name__}"
        raise ValueError(f"the payload is not a JSON object: it is {kind}")


class _Schema:
    """The parts of a `TypeAdapter` for a type or `None`. Calling them directly saves its overhead per job."""

    def __init__(self, annotation: Any) -> None:
        # A task that settles its job itself has no result. Also, a bare model or `TypedDict` takes no configuration.
        adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(typing.Optional[annotation], config=_CONFIG)  # noqa: UP045
        adapter.rebuild(raise_errors=True)
        self.definition = adapter.core_schema
        self.validator = cast(SchemaValidator, adapter.validator)
        self.serializer: SchemaSerializer = adapter.serializer


class Codec:
    """The format of one task.

    Args:
        is_step: Whether to leave out the first parameter, which a flow supplies.

    Raises:
        TypeError: The function has a parameter without a name, or an annotation that JSON cannot represent.
    """

    def __init__(self, task: str, function: Callable[..., Any] | None, *, is_step: bool = False) -> None:
        self._task = task
        self._is_step = is_step
        self._function = function or _anything
        self._parameters = list(signature(self._function).parameters.values())[1 if is_step else 0 :]
        for parameter in self._parameters:
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
                advice = "use a list" if parameter.kind == parameter.VAR_POSITIONAL else "remove the /"
                raise TypeError(f"task {task}: parameter '{parameter}' cannot be passed by name; {advice}")
        self._positional = [it.name for it in self._parameters if it.kind == it.POSITIONAL_OR_KEYWORD]
        # An annotation may name a class that its module defines further down.
        with suppress(_Undefined):
            self.check()

    def check(self) -> None:
        """Raises if an annotation cannot be used."""
        _ = self._arguments, self._result

    @property
    def schema(self) -> object:
        """Describes which arguments are accepted."""
        return self._arguments.definition

    @functools.cached_property
    def names(self) -> list[str] | None:
        """The names of the parameters, or `None` if the task takes any."""
        takes_any = any(it.kind == it.VAR_KEYWORD for it in self._parameters)
        return None if takes_any else [it.name for it in self._parameters]

    @functools.cached_property
    def step(self) -> tuple[str, Codec]:
        """The name of the first parameter, and the format of the others."""
        if not self._positional:
            advice = "declare it with a signature" if self._function is _anything else "use prepare instead of step"
            raise TypeError(f"task {self._task} has no first parameter for the previous result; {advice}")
        return self._positional[0], Codec(self._task, self._function, is_step=True)

    @functools.cached_property
    def paged(self) -> dict[str, _Schema]:
        """The parameters that are annotated with `Results`."""
        annotations = self._annotations().items()
        return {name: _Schema(it) for name, it in annotations if (typing.get_origin(it) or it) is Results}

    @functools.cached_property
    def continues(self) -> bool:
        """Whether the task is annotated to return a call or a flow."""
        result = self._annotations().get("return")
        return any(hasattr(kind, "_is_continuation") for kind in (result, *typing.get_args(result)))

    def decode_member(self, parameter: str, payload: bytes) -> Any:
        """Decodes one item of a parameter in `paged`."""
        try:
            (member,) = self.paged[parameter].validator.validate_json(b"[%b]" % payload, by_name=True)
        except pydantic.ValidationError as error:
            raise ValueError(f"a result does not fit parameter '{parameter}': {_problems(error, 'item')}") from None
        return member

    def _schema(self, subject: str, annotation: Callable[[dict[str, Any]], Any]) -> _Schema:
        try:
            return _Schema(annotation(self._annotations()))
        except NameError as error:
            advice = "define or import it at the top level of the module, and not only under TYPE_CHECKING"
            raise _Undefined(f"task {self._task}: an annotation names '{error.name}'; {advice}") from error
        except pydantic.PydanticUserError as error:
            advice = "use a type that pydantic supports, such as an id, a dataclass or a model"
            raise TypeError(f"task {self._task}: {subject} cannot be written as JSON; {advice}") from error

    def _annotations(self) -> dict[str, Any]:
        function = inspect.unwrap(self._function)
        while isinstance(function, functools.partial):
            function = inspect.unwrap(function.func)
        return typing.get_type_hints(
            function if inspect.isroutine(function) else type(function).__call__, include_extras=True
        )

    def _typed_dict(self, parameters: list[inspect.Parameter], annotations: dict[str, Any]) -> Any:
        fields: dict[str, Any] = {}
        others: dict[str, Any] = {"closed": True}
        for parameter in parameters:
            # Without an annotation, any other value would arrive as a different type.
            annotation = annotations.get(parameter.name, pydantic.JsonValue)
            if parameter.kind == parameter.VAR_KEYWORD:
                others = {"extra_items": annotation}
            else:
                fields[parameter.name] = annotation if parameter.default is parameter.empty else NotRequired[annotation]
        return cast(Any, typing_extensions.TypedDict)("Arguments", fields, **others)

    @functools.cached_property
    def _arguments(self) -> _Schema:
        try:
            return self._schema("its arguments", functools.partial(self._typed_dict, list(self._parameters)))
        except TypeError:
            for parameter in self._parameters:
                self._schema(f"parameter '{parameter.name}'", functools.partial(self._typed_dict, [parameter]))
            raise

    @functools.cached_property
    def _result(self) -> _Schema:
        return self._schema("its result", lambda annotations: annotations.get("return", Any))

    @functools.cached_property
    def _is_lossless(self) -> bool:
        """Whether valid arguments always arrive intact, so that `encode_arguments` need not decode them."""
        annotations = self._annotations()
        return all(annotations.get(it.name) in (int, str, bool) for it in self._parameters)

    @functools.cached_property
    def _has_set(self) -> bool:
        return has_set(self.schema)

    def encode_arguments(self, positional: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Raises `TypeError` unless the arguments have exactly the annotated types, and would arrive intact."""
        arguments = named
        if positional:
            # Passing `strict` would double the cost of `zip`.
            arguments = dict(zip(self._positional, positional), **named)  # noqa: B905
            if len(arguments) != len(positional) + len(named):
                raise TypeError(f"task {self._task}: {self._misplaced(positional, named)}")
        schema = self._arguments
        try:
            validated = schema.validator.validate_python(arguments, strict=True)
        except pydantic.ValidationError as error:
            raise TypeError(f"task {self._task}: {_problems(error, 'argument')}") from None
        try:
            # The worker validates again, so a validator that changes a value must not have changed it here.
            payload = schema.serializer.to_json(arguments, round_trip=True, warnings="error")
        except PydanticSerializationError as error:
            name = next((name for name, value in arguments.items() if not self._can_encode(name, value)), "")
            raise TypeError(f"task {self._task}: argument '{name}' cannot be written as JSON: {error}") from None
        if self._is_lossless:
            return payload
        try:
            received = self.decode_arguments(payload)
        except (Decline, ValueError) as error:
            raise TypeError(f"task {self._task}: a worker could not read these arguments: {error}") from None
        for place, loss in losses(validated, received):
            raise TypeError(f"task {self._task}: argument '{place}': {loss}")
        if self._has_set:
            # A custom serializer may have written a set as an array whose order has a meaning.
            with suppress(Decline, TypeError, ValueError):
                if self.decode_arguments(ordered := sort_sets(arguments, payload)) == received:
                    return ordered
        return payload

    @functools.cached_property
    def defaults(self) -> dict[str, Any]:
        """The parameters' default values as plain JSON, without those that JSON cannot represent."""
        defaults: dict[str, Any] = {}
        for parameter in self._parameters:
            if parameter.default is not parameter.empty:
                argument = {parameter.name: parameter.default}
                with suppress(PydanticSerializationError):
                    payload = self._arguments.serializer.to_json(argument, round_trip=True, warnings="error")
                    defaults |= json.loads(sort_sets(argument, payload) if self._has_set else payload)
        return defaults

    def _can_encode(self, name: str, value: object) -> bool:
        with suppress(PydanticSerializationError):
            return bool(self._arguments.serializer.to_json({name: value}, round_trip=True, warnings="error"))
        return False

    def _misplaced(self, positional: tuple[Any, ...], named: dict[str, Any]) -> str:
        if self._function is _anything:
            return "it was declared without a signature, so pass its arguments by name"
        if len(positional) > len(self._positional):
            besides = " besides the previous result" if self._is_step else ""
            return f"it takes {len(self._positional)} positional arguments{besides}, but {len(positional)} were given"
        return f"argument '{next(name for name in self._positional if name in named)}' was given twice"

    def decode_arguments(self, payload: bytes) -> dict[str, Any]:
        """Raises `Decline` if the arguments do not fit, and `ValueError` if the payload is malformed."""
        try:
            arguments: dict[str, Any] | None = self._arguments.validator.validate_json(payload or b"{}", by_name=True)
        except pydantic.ValidationError as error:
            if error.errors()[0]["loc"]:
                raise Decline(f"the payload does not fit the parameters: {_problems(error, 'argument')}") from None
            raise ValueError(f"the payload is not a JSON object: {_problems(error, '')}") from None
        except (LookupError, TypeError) as error:
            # Pydantic passes these on from a validator, such as a `KeyError` for a value that is new.
            raise Decline(f"the payload does not fit the parameters: {type(error).__name__}: {error}") from error
        if arguments is None:
            raise ValueError("the payload is not a JSON object: it is null")
        return arguments

    def decode_message(self, payload: bytes, topic: str | None) -> dict[str, Any]:
        """The arguments of a default task: the payload in the form that its first parameter asks for, then the topic.

        Raises `ValueError` if the payload does not fit. Unlike the arguments of a call, it is not from a newer release.
        """
        if not self._positional:
            raise Decline(f"task {self._task} is a default task, so it must take (payload) or (payload, topic)")
        name, *others = self._positional
        arguments: dict[str, Any] = dict.fromkeys(others[:1], topic)
        annotation = self._message_type
        if annotation in (bytes, str):
            return {name: payload if annotation is bytes else payload.decode(), **arguments}
        try:
            return {name: self._message.validator.validate_json(payload, by_name=True), **arguments}
        except pydantic.ValidationError as error:
            raise ValueError(f"the payload does not fit parameter '{name}': {_problems(error, 'field')}") from None

    @functools.cached_property
    def _message_type(self) -> Any:
        return self._annotations().get(self._positional[0], bytes)

    @functools.cached_property
    def _message(self) -> _Schema:
        return _Schema(self._message_type)

    def encode_result(self, value: object) -> bytes:
        """Raises `ValueError` unless the value has the annotated type, or if a secret in it would be lost."""
        payload = self._result.serializer.to_json(value, round_trip=True, warnings="error")
        if MASK in payload:
            for place, loss in losses(value, self.decode_result(payload), only_secrets=True):
                raise ValueError(f"field '{place}': {loss}" if place else loss)
        return payload

    def decode_result(self, payload: bytes) -> Any:
        try:
            return self._result.validator.validate_json(payload or b"null", by_name=True)
        except pydantic.ValidationError as error:
            problems = _problems(error, "field")
            raise ValueError(
                f"task {self._task} has succeeded, but its result does not fit its type: {problems}"
            ) from None


class _Undefined(TypeError):
    """An annotation names something that does not exist, or not yet."""
