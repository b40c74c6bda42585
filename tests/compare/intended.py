"""The differences that `intended.toml` excuses."""

import tomllib

from tests.compare.choices import check_choice
from tests.compare.ledger import FIGURES

OTHER_FIGURES = ("start", "gains", "losses", "null", "wrong")  # of installations, and of the pipeline
OTHER_CHOICES = ("file", "client", "topic")


def parse_line(line, reason):
    """Return the figures of a line, and the values that it allows for each choice. Raise ValueError."""
    first, *words = line.split() or [""]
    figures = first.split(",")
    conditions = {name: values.split(",") for name, _, values in (word.partition("=") for word in words)}
    if not isinstance(reason, str) or not reason.strip():
        raise ValueError("it needs a reason")
    for figure in set(figures) - {*FIGURES, *OTHER_FIGURES}:
        raise ValueError(
            f"unknown figure {figure!r}; the figures are {', '.join([*FIGURES, *OTHER_FIGURES])}"
        )
    if not conditions:
        raise ValueError("it needs at least one NAME=VALUE, or it would excuse every site")
    for name in conditions.keys() - OTHER_CHOICES:
        for value in conditions[name]:
            check_choice(name, value)
    return figures, conditions


class Intended:
    def __init__(self, file):
        """Raise ValueError if the file has a mistake."""
        self._rules = {}
        self.used = set()
        try:
            self.reasons = tomllib.loads(file.read_text(encoding="utf-8-sig"))
        except ValueError as error:
            raise ValueError(f"{file}: {error}") from None
        for line, reason in self.reasons.items():
            try:
                self._rules[line] = parse_line(line, reason)
            except ValueError as error:
                raise ValueError(f"{file}: {line!r}: {error}") from None

    def excuses(self, figure, subject):
        """Return True if a line allows *figure* to be worse for the choices in *subject*."""
        lines = {
            line
            for line, (figures, conditions) in self._rules.items()
            if figure in figures and all(subject.get(name) in values for name, values in conditions.items())
        }
        self.used |= lines
        return bool(lines)
