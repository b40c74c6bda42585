"""A reload reuses the unchanged parts of a file, and still gives the rules of a first reading."""

from random import Random

import pytest

from broker.auth.acl.hook import AclFile

LINES = ["user ann", "user bob", "user\tann", " user eve", "topic read a", "topic deny b/#", "topic c"]
LINES += ["pattern write %u/#", "# user zoe", ""]


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_reload_equals_a_first_reading(tmp_path, ending):
    random = Random(0)
    path = tmp_path / "rules"
    path.touch()
    reloaded = AclFile(path)
    lines = []
    for _ in range(200):
        position = random.randint(0, len(lines))
        lines[position : position + random.randint(0, 2)] = random.choices(LINES, k=random.randint(0, 3))
        path.write_bytes(ending.join(lines).encode())
        reloaded.prepare_reload()()
        rules = reloaded.rule_set.rules
        assert rules == AclFile(path).rule_set.rules
        assert all(lines[rule.line_number - 1].endswith(rule.topic_filter) for rule in rules)
