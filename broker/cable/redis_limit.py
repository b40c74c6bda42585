"""Limits the replies of Redis before the library buffers them, since it reads a string of any size."""

from __future__ import annotations

SKIPPED = b"\0skipped"  # stands for a string that was discarded; it is not JSON
SHORT_STRING_BYTES = 1024  # IDs and names, which are never skipped


class ReplyFilter:
    """Passes on RESP2 replies, without the strings that would take one beyond *maximum_bytes*."""

    def __init__(self, maximum_bytes: int) -> None:
        self._maximum_bytes = maximum_bytes
        self._room = 0  # for long strings in the current reply
        self._missing_values = 0  # of the current reply
        self._line = b""  # an incomplete one
        self._string_bytes = 0  # still to come, with the line break
        self._is_skipping = False

    def feed(self, data: bytes) -> bytes:
        data = self._line + data
        self._line = b""
        parts = []
        position = 0
        while position < len(data):
            if self._string_bytes:
                size = min(self._string_bytes, len(data) - position)
                if not self._is_skipping:
                    parts.append(data[position : position + size])
                self._string_bytes -= size
                position += size
            elif end := data.find(b"\n", position) + 1:
                parts.append(self._read_line(data[position:end]))
                position = end
            else:
                self._line = data[position:]
                break
        if len(self._line) > SHORT_STRING_BYTES * 64:
            raise ValueError("the server does not answer as Redis does")
        return b"".join(parts)

    def _read_line(self, line: bytes) -> bytes:
        if not self._missing_values:
            self._missing_values = 1
            self._room = self._maximum_bytes
        self._missing_values -= 1
        digits = line[1:-2]
        if line.startswith(b"*") and digits.isdigit():
            self._missing_values += int(digits)
        elif line.startswith(b"$") and digits.isdigit():
            size = int(digits)
            self._string_bytes = size + 2
            self._is_skipping = size > max(self._room, SHORT_STRING_BYTES)
            if self._is_skipping:
                return b"$%d\r\n%b\r\n" % (len(SKIPPED), SKIPPED)
            if size > SHORT_STRING_BYTES:
                self._room -= size
        return line
