"""Validation of the arguments that a program passes to `Broker`."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from ipaddress import IPv6Address

from broker.config import Config, load
from broker.config.loading import is_stream
from broker.errors import ConfigError, ProtocolError
from broker.hook.base import HookBase
from broker.transport.address import DEFAULT_PORTS, Address

DEFAULT_HOST = "127.0.0.1"
MAX_PORT = 65535
HOST_NAME = re.compile(r"(?![0-9]+$)[\w.-]*|\*")  # or an IPv4 address


def wrong_type(argument: str, expected: str, value: object) -> TypeError:
    """Return an error that names the argument, the type it needs and the type it has."""
    found = f"the class {value.__name__}" if isinstance(value, type) else type(value).__name__
    return TypeError(f"{argument} must be {expected}, got {found}")


def check_text(argument: str, value: object) -> None:
    """Raise TypeError unless *value* is a string."""
    if not isinstance(value, str):
        raise wrong_type(argument, "a string", value)


def check_callable(argument: str, value: object) -> None:
    """Raise TypeError unless *value* can be called."""
    if not callable(value):
        raise wrong_type(argument, "a function", value)


def to_seconds(argument: str, value: object) -> float:
    """Return a number or a timedelta as seconds. Raise TypeError or ValueError."""
    if hasattr(value, "total_seconds"):
        value = value.total_seconds()
    if not isinstance(value, int | float):
        raise wrong_type(argument, "a number of seconds", value)
    if not 0 <= value < math.inf:
        raise ValueError(f"{argument} must be finite and not negative, got {value!r}")
    return value


def check_qos(qos: object) -> None:
    """Raise ProtocolError unless *qos* is 0, 1 or 2."""
    if qos not in (0, 1, 2):
        raise ProtocolError(f"qos must be 0, 1 or 2, got {qos!r}")


def choose_listen(listen: object, host: object, port: object) -> object:
    """Return *listen*, or the URLs that *host* and *port* stand for. Raise TypeError or ConfigError."""
    if host is None and port is None:
        return listen
    if listen is not None:
        raise TypeError("pass either listen= or host= and port=, not both")
    if host is None:
        host = DEFAULT_HOST
    hosts = host if isinstance(host, list | tuple) else [host]
    if not hosts:
        raise ConfigError("host must name at least one address; for no listener, pass listen=[]")
    number = DEFAULT_PORTS["tcp"] if port is None else _parse_port(port)
    return [str(Address(scheme="tcp", host=_parse_host(each), port=number)) for each in hosts]


def _parse_port(port: object) -> int:
    """Accept digits too, as asyncio does, because a port often comes from an environment variable."""
    if isinstance(port, bool) or not isinstance(port, int | str):
        raise wrong_type("port", "an integer", port)
    if not re.fullmatch(r"[0-9]{1,5}", str(port)) or int(port) > MAX_PORT:
        raise ConfigError(f"port must be a number from 0 to {MAX_PORT}, got {port!r}")
    return int(port)


def _parse_host(host: object) -> str:
    if not isinstance(host, str):
        raise wrong_type("host", 'a string such as "127.0.0.1", or a list of strings', host)
    if HOST_NAME.fullmatch(host):
        return host
    try:
        return str(IPv6Address(host.removeprefix("[").removesuffix("]")))
    except ValueError:
        raise ConfigError(
            f"host must be a host name or an IP address, got {host!r}; "
            "pass a port as port=, or a whole URL as listen="
        ) from None


def make_config(config: object, listen: object, store: object) -> Config:
    """Combine the arguments of `Broker` into one Config. Raise TypeError or ConfigError."""
    result = _base_config(config)
    if store is not None:
        if not isinstance(store, str | os.PathLike):
            raise wrong_type("store", "the path of a file", store)
        result = replace(result, store=replace(result.store, path=os.fspath(store)))
    if listen is not None:
        if not isinstance(listen, Iterable):
            raise wrong_type("listen", 'a URL such as "tcp://127.0.0.1:1883", or a list of URLs', listen)
        result = replace(result, listen=(listen,) if isinstance(listen, str) else tuple(listen))
    return result


def settings_reader(config: object, listen: object, store: object) -> Callable[[], Config] | None:
    """Return a function that repeats `make_config`, or None unless *config* is a file that allows it."""
    if not isinstance(config, str | os.PathLike) or is_stream(path := os.path.expanduser(config)):
        return None
    return partial(make_config, os.path.abspath(path), listen, store)


def _base_config(config: object) -> Config:
    if not config:
        return Config()
    if isinstance(config, Config):
        return config
    if isinstance(config, str) and ("://" in config or config.startswith(("unix:", "memory:"))):
        raise ConfigError(f"config must be a Config or a TOML file; did you mean Broker(listen={config!r})?")
    if isinstance(config, str | os.PathLike):
        return load(config, environ={})
    expected = "a Config, such as Config(limits=Limits(...)), or the path of a TOML file"
    if isinstance(config, HookBase | list | tuple):
        expected = "a Config (pass hooks as hooks=[...] and addresses as listen=[...])"
    raise wrong_type("config", expected, config)


def make_hooks(hooks: Iterable[HookBase], config: Config) -> list[HookBase]:
    """Return *hooks*, followed by those that *config* names."""
    if not config.hooks:
        return list(hooks)
    from broker.hook.loading import load_hooks

    return [*hooks, *load_hooks(config.hooks)]
