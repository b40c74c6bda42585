"""The words that mark a secret. The tables keep such values, but a report is made for passing on."""

from __future__ import annotations

import re

# Python and Spark both read this pattern.
SECRET_PATTERN = (
    r"(?i)pass(?:word|wd|wort|phrase|code)|(?<![a-z])(?:pwd|psk)(?![a-z])|secret(?!ar)|token(?!s)|credential"
    r"|(?:pin|action|access|user)[-_ ]?code|(?:api|network|private|app|wifi)[-_ ]?key|wifi[-_ ]?pass"
    r"|(?:alarm|lock|keypad|door).{0,100}(?<![a-z_-])(?:pin|code)(?![a-z_-])"
)


def mentions_secret(*texts: str) -> bool:
    return any(re.search(SECRET_PATTERN, text) for text in texts)
