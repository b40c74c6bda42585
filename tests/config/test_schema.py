"""A new section gets loading, errors and documentation from its definition alone."""

import tomllib
from dataclasses import MISSING, dataclass, field

import pytest

from broker.config import (
    BadSetting,
    Config,
    Http,
    Section,
    from_table,
    settings_of,
)
from broker.config.reference import SettingEntry, describe
from broker.config.schema import FilePath, Timeout, to_toml
from broker.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class User(Section):
    name: str
    """Login name."""
    password: str = field(default="", repr=False)
    rules: FilePath = ""
    idle: Timeout = 60.0

    def validate(self):
        if self.name == self.password:
            raise BadSetting("user.name", self.name, "different from the password")


@dataclass(frozen=True, slots=True, kw_only=True)
class Auth(Section):
    users: tuple[User, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Root(Section):
    auth: Auth = field(default_factory=Auth)


def read(second_user):
    text = f"[[auth.users]]\nname = 'a'\n[[auth.users]]\n{second_user}"
    return from_table(Root, tomllib.loads(text), "a.toml", "/etc")


def test_list_of_tables():
    users = read("name = 'b'\npassword = 'secret'\nrules = 'b.acl'\nidle = '2m'").auth.users
    assert users == (User(name="a"), User(name="b", password="secret", rules="/etc/b.acl", idle=120))
    assert to_toml(users[1:]) == '[{name = "b", password = "<hidden>", rules = "/etc/b.acl", idle = 120}]'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "auth.users[1].name is required"),
        ("nmae = 'b'", "unknown setting auth.users[1].nmae; did you mean auth.users[1].name?"),
        ("name = 'b'\npassword = ['secret']", 'auth.users[1].password = "<hidden>": must be a string'),
        ("name = 'b'\npassword = 'b'", 'auth.users[1].name = "b": must be different from the password'),
    ],
)
def test_errors_name_the_entry(text, message):
    with pytest.raises(ConfigError) as caught:
        read(text)
    assert str(caught.value) == f"a.toml: {message}"


def test_reference():
    groups = list(describe(Root))
    assert [group.header for group in groups] == ["", "[auth]", "[[auth.users]]"]
    assert groups[2].entries[0] == SettingEntry("auth.users.name", "", "a string", "Login name.")


def sections_below(section):
    yield section
    for setting in settings_of(section).values():
        nested = setting.table or setting.type
        if issubclass(nested, Section):
            yield from sections_below(nested)


def test_defaults_are_valid_and_canonical():
    """Construction skips them."""
    for section in sections_below(Config):
        for setting in settings_of(section).values():
            if setting.default is not MISSING:
                assert setting.accept(setting.default) == setting.default, setting.key


def test_sections_compare_by_type_and_values_and_hide_secrets():
    first, equal, other = (Config(http=Http(token=letter * 16)) for letter in "aab")
    assert first == equal and hash(first) == hash(equal)
    assert first != other and first != first.http
    assert repr(first.http) == "Http(listen='', socket='', trust_loopback=True)"
