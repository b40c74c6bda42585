"""The commands of one message, and the response to them. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broker.dynamic_security.commands import COMMANDS, Refused
from broker.dynamic_security.draft import Draft
from broker.dynamic_security.members import Json, decode, encode, text_of, to_bytes
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps

MAX_COMMAND_BYTES = 1 << 20
MAX_RESPONSE_CHARACTERS = 64 << 20
UNKNOWN = "Unknown command"
NAMES_BY_LOWER_CASE = {name.lower(): name for name in COMMANDS}
LOGGED_MEMBERS = ("username", "groupname", "rolename", "acltype", "topic")


class Batch:
    """A parsed message. `run` or `refuse` returns the payload of its response."""

    def __init__(self, payload: bytes) -> None:
        self._commands: list[Json] = []
        self._ending: Json | None = None  # the response to whatever ends the message early
        self.changes: list[str] = []  # for the log, without passwords
        try:
            self._parse(payload)
        except Refused as refusal:
            self._ending = {"command": UNKNOWN, "error": str(refusal)}

    def _parse(self, payload: bytes) -> None:
        if len(payload) > MAX_COMMAND_BYTES:
            raise Refused(f"Payload larger than {MAX_COMMAND_BYTES} bytes; send fewer commands at once")
        try:
            document = decode(payload.decode(errors="surrogateescape"))
        except ValueError:
            raise Refused("Payload not valid JSON") from None
        commands = document.get("commands") if type(document) is dict else None
        if type(commands) is not list:
            raise Refused("Invalid/missing commands")
        for command in commands:
            if type(command) is not dict:
                raise Refused("Command not an object")
            if text_of(command, "command") is None:
                raise Refused("Missing command")
            if type(command.get("correlationdata", "")) is not str:
                self._ending = {"command": command["command"], "error": "Invalid correlationData data type."}
                return
            self._commands.append(command)

    @property
    def shows_connections(self) -> bool:
        return any(each["command"].lower() in ("getclient", "listclients") for each in self._commands)

    def run(self, draft: Draft) -> bytes:
        responses = []
        size = 0
        for command in in_steps(self._commands):
            try:
                if size > MAX_RESPONSE_CHARACTERS:
                    raise Refused("Response too large; send fewer commands at once")
                response = self._run_one(draft, command)
            except Refused as refusal:
                response = {"error": str(refusal)}
            responses.append(_encode_response(command, response))
            size += len(responses[-1])
        return self._join(responses)

    def refuse(self, error: str) -> bytes:
        """Answer every command with *error*."""
        self.changes.clear()
        return self._join([_encode_response(command, {"error": error}) for command in self._commands])

    def _run_one(self, draft: Draft, command: Json) -> Json:
        name = NAMES_BY_LOWER_CASE.get(command["command"].lower())
        if name is None:
            raise Refused(UNKNOWN)
        data = COMMANDS[name](draft, command)
        if data is not None:
            return {"command": name, "data": data}
        draft.model.change_index = (draft.model.change_index or 0) + 1
        arguments = (f"{key}={quote(text)}" for key in LOGGED_MEMBERS if (text := text_of(command, key)))
        self.changes.append(" ".join((name, *arguments)))
        return {}

    def _join(self, responses: list[str]) -> bytes:
        if self._ending is not None:
            responses.append(encode(self._ending))
        return to_bytes(f'{{"responses":[{",".join(responses)}]}}')


def _encode_response(command: Json, members: Json) -> str:
    response = {"command": command["command"], **members}
    if "correlationdata" in command:
        response["correlationData"] = command["correlationdata"]
    return _encode_in_steps(response) if "data" in response else encode(response)


def _encode_in_steps(value: Any) -> str:
    """Encode the items of a list one by one. The event loop's thread cannot interrupt a single call."""
    if type(value) is dict:
        return (
            "{" + ",".join(f"{encode(name)}:{_encode_in_steps(each)}" for name, each in value.items()) + "}"
        )
    if isinstance(value, list | Iterator):
        return f"[{','.join(map(encode, in_steps(value)))}]"
    return encode(value)
