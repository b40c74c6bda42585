"""Passwords, an ACL, the store, a queue and cable in one daemon. test_installed.py adds the Spark table."""

from tests.system.end_to_end.secured_daemon import check_secured_daemon


def test_a_message_survives_a_kill_and_reaches_only_permitted_users(tmp_path):
    check_secured_daemon(tmp_path)
