"""Advice for an attribute name that other MQTT libraries spell differently."""

from __future__ import annotations

from typing import Any


class _Username:
    """Unlike `__getattr__`, a descriptor does not slow the access to other attributes.

    An instance with a `__dict__`, such as one of a user's subclass, can still have a `username` of its own.
    """

    def __get__(self, instance: object, owner: type) -> Any:
        try:
            return vars(instance)["username"]
        except (TypeError, KeyError):
            raise _advice(owner) from None

    def __set__(self, instance: object, value: object) -> None:
        try:
            vars(instance)["username"] = value
        except TypeError:
            raise _advice(type(instance)) from None


def _advice(owner: type) -> AttributeError:
    return AttributeError(f"{owner.__name__} has no attribute 'username'; use user_name")


def _list_attributes(instance: object) -> list[str]:
    """Leave the advice out of `dir`, so that a program can read every attribute that it lists."""
    return [name for name in object.__dir__(instance) if name != "username" or hasattr(instance, name)]


def advise_user_name(owner: Any) -> None:
    """Make `username` fail on the class *owner* with advice. Type checkers still find no such attribute.

    Call this after the class statement: mypyc does not compile a class that has a decorator like this.
    """
    owner.username = _Username()
    owner.__dir__ = _list_attributes
