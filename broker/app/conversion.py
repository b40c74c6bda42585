"""Convert topic levels and payloads to the types with which a handler's parameters are annotated.

The functions that build a converter raise TypeError for an unsupported annotation. The converters raise
InvalidValue. pydantic is never imported here: its models bring their own validation.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import sys
import types
import typing
from collections import abc
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from broker.embedding.scalars import SCALAR_ERRORS, SCALARS, JsonFloat

Converter = Callable[[Any], Any]

MAX_SHOWN_CHARACTERS = 60
PADDING = b" \t\r\n\0"
JSON_LITERAL = re.compile(r"true|false|-?[0-9][0-9.eE+-]*")
QUALIFIERS = ("Required", "NotRequired", "ReadOnly")  # of typing or typing_extensions
PYDANTIC_TEXT_MODULES = ("pydantic.types", "pydantic.networks")
SUPPORTED = "bytes, str, a number, bool, dict, list, a dataclass or a pydantic model"


class InvalidValue(ValueError):
    """A value does not fit its annotation. *path* leads to the field within a JSON payload."""

    def __init__(self, problem: str, *path: object) -> None:
        super().__init__(problem)
        self.problem = problem
        self.path = path

    def within(self, step: object) -> InvalidValue:
        return InvalidValue(self.problem, step, *self.path)

    def __str__(self) -> str:
        field = ".".join(map(str, self.path))
        return f"{field!r:.100}: {self.problem}" if field else self.problem


def _unexpected(expected: str, value: object) -> InvalidValue:
    if isinstance(value, JsonFloat):
        return InvalidValue(f"expected {expected}, got {value.text:.80}")
    shown = value[:MAX_SHOWN_CHARACTERS] if isinstance(value, str | bytes) else value
    if isinstance(value, dict | list):
        return InvalidValue(
            f"expected {expected}, got {'an object' if isinstance(value, dict) else 'a list'}"
        )
    return InvalidValue(f"expected {expected}, got {shown!r:.80}")


# ---- whole payloads and topic levels


def payload_converter(annotation: Any) -> Callable[[bytes], Any]:
    """Return the function that turns a payload into *annotation*."""
    annotation = _resolve_alias(annotation)
    if annotation is bytes:
        return bytes
    if (required := _without_none(annotation)) is not annotation:
        convert = payload_converter(required)
        is_json = required not in (bytes, str)
        return lambda data: (
            None if not data or (is_json and data.strip(PADDING) == b"null") else convert(data)
        )
    if annotation is str:
        return _decode
    if _is_pydantic(annotation):
        validate = _pydantic_validator(annotation)
        return lambda data: _call_pydantic(validate, _decode(data))
    builder = _Builder()
    convert_value = builder.build(annotation)
    if is_scalar(annotation):
        return partial(_convert_text, _for_text(annotation, convert_value))
    return partial(_convert_json, convert_value, parse_float=JsonFloat if builder.needs_digits else None)


def level_converter(annotation: Any) -> Callable[[str], Any]:
    """Return the function that turns a topic level into *annotation*."""
    if annotation is not Any and not is_scalar(annotation):
        raise TypeError(f"a topic level cannot be converted to {annotation!r}; use str, a number or an Enum")
    return _for_text(annotation, _Builder().build(annotation))


def _for_text(annotation: Any, convert: Converter) -> Converter:
    """Text has no types, so `21` must reach a strict constraint of pydantic as a number."""
    annotation = _resolve_alias(annotation)
    members = get_args(annotation) if _is_union(annotation) else [annotation]
    if not any(get_origin(each) is Annotated for each in members):
        return convert

    def convert_text(text: str) -> Any:
        try:
            return convert(text)
        except InvalidValue:
            if not JSON_LITERAL.fullmatch(text):
                raise
            return _convert_json(convert, text.encode())

    return convert_text


def item_type(annotation: Any, default: Any) -> Any:
    """Return the type of a list's items, or None if *annotation* is not a list."""
    annotation = _resolve_alias(annotation)
    if (get_origin(annotation) or annotation) not in (list, abc.Sequence):
        return None
    return next(iter(get_args(annotation)), default)


def _resolve_alias(annotation: Any) -> Any:
    while _is_alias(annotation) and not get_args(annotation):
        annotation = annotation.__value__
    return annotation


def _is_alias(annotation: Any) -> bool:
    """Return True for the result of a `type` statement."""
    return type(get_origin(annotation) or annotation).__name__ == "TypeAliasType"


def _substitute(hint: Any, generic: Any) -> Any:
    """Replace the type variables in *hint* with the arguments of *generic*, such as `Page[int]`."""
    values = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(hint, typing.TypeVar):
        return values.get(hint, Any)
    variables = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    return hint[tuple(values.get(each, Any) for each in variables)] if variables else hint


def _decode(data: bytes) -> str:
    try:
        return data.rstrip(b"\0").decode("utf-8-sig")  # a C string has a terminator
    except UnicodeDecodeError:
        raise _unexpected("UTF-8 text", data) from None


def _convert_text(convert: Converter, data: bytes) -> Any:
    text = _decode(data).strip().strip('"')
    return _require_finite(convert(text), text)


def _require_finite(value: Any, given: object) -> Any:
    """Refuse `nan` and `inf`. Sensors send them when they have no reading, and databases reject them."""
    if isinstance(value, float) and not math.isfinite(value):
        raise _unexpected("a finite number", given)
    if isinstance(value, Decimal) and not value.is_finite():
        raise _unexpected("a finite number", given)
    return value


def _with_plain_floats(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_plain_floats(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_plain_floats(item) for item in value]
    return float(value) if isinstance(value, JsonFloat) else value


def _convert_json(convert: Converter, data: bytes, parse_float: Converter | None = None) -> Any:
    stripped = data.rstrip(b"\0")  # a C string has a terminator
    text = data if b"\0" in stripped else stripped  # but in UTF-16, the last zero is part of a character
    try:
        try:
            value = json.loads(text, parse_float=parse_float)
        except ValueError:
            raise _unexpected("JSON", data) from None
        return convert(value)
    except RecursionError:
        raise InvalidValue("the JSON is nested too deeply") from None


def _is_union(annotation: Any) -> bool:
    return get_origin(annotation) in (Union, types.UnionType)


def _without_none(annotation: Any) -> Any:
    if not _is_union(annotation) or type(None) not in get_args(annotation):
        return annotation
    return Union[tuple(each for each in get_args(annotation) if each is not type(None))]  # noqa: UP007


def is_scalar(annotation: Any) -> bool:
    """Return True if the type is written as plain text instead of JSON."""
    annotation = _resolve_alias(annotation)
    if get_origin(annotation) is Annotated:
        return is_scalar(get_args(annotation)[0])
    if _is_union(annotation):
        return all(map(is_scalar, get_args(_without_none(annotation)) or [_without_none(annotation)]))
    if hasattr(annotation, "__supertype__"):  # a NewType
        return is_scalar(annotation.__supertype__)
    is_enum = isinstance(annotation, type) and issubclass(annotation, Enum)
    is_pydantic_text = isinstance(annotation, type) and annotation.__module__ in PYDANTIC_TEXT_MODULES
    return is_enum or is_pydantic_text or get_origin(annotation) is Literal or annotation in SCALARS


# ---- single values, from JSON or from text


def _convert_scalar(convert: Converter, expected: str, value: Any) -> Any:
    try:
        result = convert(value)
    except SCALAR_ERRORS:
        raise _unexpected(expected, value) from None
    return _require_finite(result, value)


def _convert_choice(choices: Mapping[str, Any], value: Any) -> Any:
    if isinstance(value, dict | list) or _as_text(value) not in choices:
        raise _unexpected("one of " + ", ".join(choices), value)
    return choices[_as_text(value)]


def _as_text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


# ---- pydantic's types


def _is_pydantic(annotation: Any) -> bool:
    """Return True for a model or a dataclass of pydantic 2."""
    kind = get_origin(annotation) or annotation
    return hasattr(kind, "model_validate_json") or hasattr(kind, "__pydantic_validator__")


def _is_table(annotation: Any) -> bool:
    """A table of SQLModel skips validation, except in `model_validate`."""
    return bool(getattr(annotation, "model_config", {}).get("table"))


def _pydantic_validator(annotation: Any) -> Converter:
    """Return a function that takes JSON text, because strict types accept a time or a UUID only from that."""
    if _is_table(annotation):
        return lambda text: _convert_json(annotation.model_validate, text.encode())
    own = getattr(annotation, "model_validate_json", None) if isinstance(annotation, type) else None
    validate: Converter = own or sys.modules["pydantic"].TypeAdapter(annotation).validate_json
    return validate


def _build_pydantic(annotation: Any) -> Converter:
    validate = _pydantic_validator(annotation)
    return lambda value: _call_pydantic(validate, json.dumps(value))


def _call_pydantic(validate: Converter, value: Any) -> Any:
    try:
        return validate(value)
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        first = error.errors()[0]
        raise InvalidValue(f"{first['msg']!r:.200}", *first["loc"]) from None


# ---- JSON values


class _Builder:
    """Builds the converter of one annotation, which may refer to itself."""

    def __init__(self) -> None:
        self._named: list[tuple[Any, Converter]] = []  # records and aliases, which need not be hashable
        self.needs_digits = False  # a float could round one of the numbers

    def build(self, annotation: Any) -> Converter:
        if annotation is Any or annotation is object:
            return self._pass_on
        if annotation is int or annotation is Decimal:
            self.needs_digits = True
        for build in (self._build_wrapper, _build_single, self._build_structure, self._build_collection):
            if (convert := build(annotation)) is not None:
                return convert
        raise TypeError(f"cannot convert a payload to {annotation!r}; use {SUPPORTED}")

    def _pass_on(self, value: Any) -> Any:
        return _with_plain_floats(value) if self.needs_digits else value

    def _build_wrapper(self, annotation: Any) -> Converter | None:
        if get_origin(annotation) is Annotated:
            return self._build_annotated(annotation)
        if _is_alias(annotation):
            return self._build_once(annotation, lambda alias: self.build(_substitute(alias.__value__, alias)))
        if hasattr(annotation, "__supertype__"):
            return self.build(annotation.__supertype__)
        if not _is_union(annotation):
            return None
        if all(_is_pydantic(each) and not _is_table(each) for each in get_args(annotation)):
            return _build_pydantic(annotation)  # it picks the model that fits best
        return partial(_convert_union, {each: self.build(each) for each in get_args(annotation)})

    def _build_annotated(self, annotation: Any) -> Converter:
        """Leave constraints such as `Field(gt=0)` to pydantic, if the application uses it."""
        inner = get_args(annotation)[0]
        if hasattr(sys.modules.get("pydantic"), "TypeAdapter") and not _is_table(inner):
            return _build_pydantic(annotation)
        return self.build(inner)

    def _build_structure(self, annotation: Any) -> Converter | None:
        kind = get_origin(annotation) or annotation
        if _is_pydantic(annotation):
            return _build_pydantic(annotation)
        if validate := getattr(kind, "model_validate", None) or getattr(kind, "parse_obj", None):
            return lambda value: _call_pydantic(validate, self._pass_on(value))
        if dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__"):
            return self._build_once(annotation, self._build_record)
        if (
            hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules
        ):  # as AwareDatetime has
            return _build_pydantic(annotation)
        return None

    def _build_collection(self, annotation: Any) -> Converter | None:
        origin = get_origin(annotation) or annotation
        arguments = get_args(annotation)
        if origin in (dict, abc.Mapping):
            return partial(_convert_mapping, *map(self.build, arguments or (Any, Any)))
        if origin is tuple and arguments and ... not in arguments:
            return partial(_convert_tuple, [self.build(each) for each in arguments])
        if origin in (list, tuple, abc.Sequence):
            item = self.build(arguments[0] if arguments else Any)
            return partial(_convert_list, tuple if origin is tuple else list, item)
        return None

    def _build_once(self, annotation: Any, build: Callable[[Any], Converter]) -> Converter:
        for known, convert in self._named:
            if known == annotation:
                return convert
        self._named.append((annotation, lambda value: built(value)))
        built: Converter = build(annotation)
        return built

    def _build_record(self, annotation: Any) -> Converter:
        kind: Any = get_origin(annotation) or annotation
        fields: dict[str, Converter] = {}
        required: set[str] = set()
        try:
            hints = typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=True)
        except NameError as error:
            raise TypeError(f"cannot read the annotations of {kind.__name__}: {error}") from None
        if dataclasses.is_dataclass(kind):
            declared = [field for field in dataclasses.fields(kind) if field.init]
            hints = {field.name: hints[field.name] for field in declared}
            missing = dataclasses.MISSING
            required.update(
                each.name for each in declared if each.default is missing and each.default_factory is missing
            )
        else:
            required.update(kind.__required_keys__)
        for name, hint in hints.items():
            inner = _substitute(hint, annotation)
            while (qualifier := str(get_origin(inner)).rpartition(".")[2]) in QUALIFIERS:
                if qualifier == "NotRequired":
                    required.discard(name)
                inner = get_args(inner)[0]
            fields[name] = self.build(inner)
        return partial(_convert_record, kind, fields, required)


def _build_single(annotation: Any) -> Converter | None:
    if annotation is type(None):
        return partial(_convert_choice, {"None": None})
    if annotation in SCALARS:
        return partial(_convert_scalar, *SCALARS[annotation])
    if get_origin(annotation) is Literal:
        return partial(_convert_choice, {_as_text(each): each for each in get_args(annotation)})
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return partial(_convert_choice, {_as_text(each.value): each for each in annotation})
    return None


def _convert_at(step: object, convert: Converter, value: Any) -> Any:
    try:
        return convert(value)
    except InvalidValue as error:
        raise error.within(step) from None


def _convert_record(kind: Converter, fields: Mapping[str, Converter], required: set[str], value: Any) -> Any:
    """Ignore unknown members, so that devices can add some."""
    if not isinstance(value, dict):
        raise _unexpected("a JSON object", value)
    arguments = {}
    for name, convert in fields.items():
        if name in value:
            arguments[name] = _convert_at(name, convert, value[name])
        elif name in required:
            raise InvalidValue("this field is missing", name)
    try:
        return kind(**arguments)  # type: ignore[call-arg]
    except ValueError as error:  # from `__post_init__`
        raise InvalidValue(f"{str(error)!r:.200}") from None


def _convert_union(members: Mapping[Any, Converter], value: Any) -> Any:
    if isinstance(value, float) and float in members:
        return members[float](value)
    if type(value) in members and not isinstance(value, dict | list):
        return value
    if isinstance(value, str) and int in members and value.removeprefix("-").isdecimal():
        with suppress(InvalidValue):
            return members[int](value)  # a float that comes first would round it
    errors = []
    for member, convert in members.items():
        if member is not type(None):
            try:
                return convert(value)
            except InvalidValue as error:
                errors.append(error)
    raise errors[0]


def _convert_mapping(convert_key: Converter, convert_item: Converter, value: Any) -> dict[Any, Any]:
    if not isinstance(value, dict):
        raise _unexpected("a JSON object", value)
    return {_convert_at(key, convert_key, key): _convert_at(key, convert_item, value[key]) for key in value}


def _convert_list(kind: Converter, convert: Converter, value: Any) -> Any:
    if not isinstance(value, list):
        raise _unexpected("a list", value)
    return kind(_convert_at(index, convert, item) for index, item in enumerate(value))


def _convert_tuple(converters: list[Converter], value: Any) -> tuple[Any, ...]:
    if not isinstance(value, list):
        raise _unexpected(f"a list of {len(converters)} items", value)
    if len(value) != len(converters):
        raise InvalidValue(f"expected a list of {len(converters)} items, got {len(value)}")
    return tuple(_convert_at(index, convert, value[index]) for index, convert in enumerate(converters))
