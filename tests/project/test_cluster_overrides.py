"""A cluster overrides only methods that their class declares for it, so other edits cannot break it."""

import importlib
import inspect
import pkgutil

import broker.cluster
from broker.core.service import Service
from broker.core.sink import TopicSink
from broker.errors import MqttError
from broker.session.directory import SessionDirectory

# Every public method of these classes exists to be overridden.
INTERFACES = (Service, SessionDirectory, TopicSink, MqttError)

SET_BY_PYTHON = {"_abc_impl", "_is_protocol"}


def classes_in(package):
    for info in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        members = vars(importlib.import_module(info.name)).values()
        yield from (each for each in members if inspect.isclass(each) and each.__module__ == info.name)


def overrides(cls):
    """Yield the nearest class outside the cluster, and the name, for each member that *cls* redefines."""
    ours = [base for base in cls.__mro__[1:] if base.__module__.startswith("broker.")]
    bases = [base for base in ours if not base.__module__.startswith("broker.cluster.")]
    for name in vars(cls).keys() - SET_BY_PYTHON:
        owner = next((base for base in bases if name in vars(base)), None)
        if owner is not None and not name.startswith("__"):  # Python defines what those must do
            yield owner, name


def function_of(member):
    return member.fget if isinstance(member, property) else member


def is_declared(owner, name):
    if name.startswith("_"):
        return False
    function = function_of(vars(owner)[name])
    if not callable(function):  # a constant, such as `Hub.is_clustered`
        return True
    if any(issubclass(owner, interface) and name in vars(interface) for interface in INTERFACES):
        return True
    if getattr(function, "__isabstractmethod__", False):
        return True
    return hasattr(function, "is_replaceable") and bool(function.__doc__)


def cluster_overrides():
    return {each for cls in classes_in(broker.cluster) for each in overrides(cls)}


def test_cluster_overrides_only_declared_methods():
    """Declare a method with `abstractmethod`, or with `replaceable` and a docstring. It must be public."""
    found = cluster_overrides()
    assert {f"{owner.__name__}.{name}" for owner, name in found if not is_declared(owner, name)} == set()


def test_every_replaceable_method_is_replaced():
    marked = {
        (cls, name)
        for package in ("cable", "queues", "store")
        for cls in classes_in(importlib.import_module(f"broker.{package}"))
        for name, member in vars(cls).items()
        if hasattr(function_of(member), "is_replaceable")
    }
    assert marked
    assert marked <= cluster_overrides()
