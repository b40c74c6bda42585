"""Exit codes of the jobs, and the error that carries one."""

DONE, LOSS, USAGE, UNREADABLE = range(4)


class Refused(Exception):
    """A job cannot continue. The message gives the cause and the remedy; *code* is the exit code."""

    def __init__(self, message: str, code: int = USAGE) -> None:
        super().__init__(message)
        self.code = code
