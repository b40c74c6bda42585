"""Faults of the destination: how they are reported, and that a forward recovers unattended."""

import select
import socket
import threading
from contextlib import suppress
from socketserver import ThreadingTCPServer

import pytest

from tests.forwards.support import COLUMNS, Plant, catch_up, count_rows, forward
from tests.support.postgresql import run_postgresql


class Relay(ThreadingTCPServer):
    """An address that can move to another port, and can swallow the data of its present connections."""

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), None)
        self.port = port
        self.generation = 0
        self.url = f"postgresql://test@127.0.0.1:{self.server_address[1]}/postgres"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def finish_request(self, client, address):
        generation = self.generation
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as server:
            while data := (source := select.select([client, server], [], [])[0][0]).recv(65536):
                if generation == self.generation:
                    (server if source is client else client).sendall(data)

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


def test_one_outage_is_one_problem_that_says_when_the_backlog_is_full(webhook, caplog):
    webhook.answer = lambda request: 404
    with Plant(forward(webhook.url, exclude=["+/lamp/#"]), queues={"maximum_messages": 10}) as plant:
        for number in range(6):
            plant.send(number)
            plant.wait()
        [problem] = plant.problems().splitlines()
        assert "forward history is failing" in problem and "404" in problem and "will be full in" in problem
        assert "handler" not in problem and "worker" not in problem
        plant.send(*range(4))
        assert "the backlog is full" in plant.problems()
        plant.send(1, machine="lamp")  # an excluded topic is not refused
        plant.publish("plant/press/state", "1", qos=0)
        plant.wait_until(lambda: "'$forward/history': the forward's backlog is full" in caplog.text)


def test_reload_applies_exclude_and_names_the_choice_of_overflow(webhook):
    with Plant(forward(webhook.url)) as plant:
        plant.send(b"1")
        assert "overflow" in plant.reload(forward(webhook.url, exclude=["plant/press/#"])).notes[0]
        plant.send(b"2")
        assert plant.reload(forward(webhook.url, overflow="reject")).notes == []
        plant.send(b"3")
    assert webhook.payloads == [1, 3]


def test_dead_letters_of_each_forward_stay_listed(webhook):
    webhook.answer = lambda request: 400
    with Plant(forward(webhook.url), forward(webhook.url, name="chat")) as plant:
        plant.send(1, 2)
        plant.wait(3600)
        plant.wait_until(lambda: plant.problems().count("has 2 dead letters") == 2)
        assert "the forward chat has 2 dead letters" in plant.problems()


def test_constraint_that_refuses_every_topic_is_an_outage(database):
    database.query("CREATE TABLE machines (name text PRIMARY KEY)")
    database.query("CREATE TABLE states (machine text REFERENCES machines, celsius real)")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for machine in "abc":
            plant.send(1, machine=machine)
        plant.use_up_retries(2)
        database.query("DROP TABLE states")
        plant.use_up_retries()
    assert count_rows(database) == 3


@pytest.mark.parametrize("machines", ["a", "abcd"])
@pytest.mark.parametrize(
    ("definition", "repair"),
    [
        (
            "received_at timestamptz) PARTITION BY RANGE (received_at)",
            "CREATE TABLE rest PARTITION OF states DEFAULT",
        ),
        ("id serial); SELECT setval('states_id_seq', 2147483647)", "ALTER SEQUENCE states_id_seq RESTART"),
    ],
)
def test_fault_of_the_table_makes_no_dead_letter(postgresql, machines, definition, repair):
    postgresql.query(f"CREATE TABLE states (machine text, celsius real, {definition}")
    with Plant(forward(postgresql.url, columns=COLUMNS)) as plant:
        for machine in machines:
            plant.send(1, 2, 3, machine=machine)
        plant.use_up_retries(2)
        assert "is failing" in plant.problems()
        postgresql.query(repair)
        plant.use_up_retries()
        assert count_rows(postgresql) == 3 * len(machines) and not plant.problems()


@pytest.mark.full
def test_forwards_follow_the_promotion_of_a_standby():
    with run_postgresql() as old, run_postgresql() as new, Relay(old.port) as address:
        new.follow(old)
        both = old.url.replace(f"{old.port}/", f"{old.port},127.0.0.1:{new.port}/")
        with Plant(forward(address.url), forward(both, name="both")) as plant:
            plant.send(1)
            plant.wait()  # both may have tried to create the table
            old.stop()
            new.promote()
            old.follow(new)
            plant.send(2)
            plant.expect_problem("read-only")
            assert count_rows(new) == 3
            address.port = new.port
            plant.wait()
            assert count_rows(new) == 4 and not plant.problems()


@pytest.mark.full
def test_forward_recovers_after_maintenance(postgresql):
    with Plant(forward(postgresql.url)) as plant:
        plant.send(1)
        postgresql.query("ALTER DATABASE postgres SET default_transaction_read_only = on")
        postgresql.query(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
            "WHERE application_name = 'pybroker'"
        )
        plant.send(2)
        problems = plant.problems()
        postgresql.query("SET TRANSACTION READ WRITE; ALTER DATABASE postgres RESET ALL")
        plant.wait()
    assert "read-only" in problems and count_rows(postgresql) == 2


def test_timeout_ends_the_wait_for_a_silent_connection(postgresql):
    postgresql.query("CREATE TABLE states (message_id text UNIQUE, machine text, celsius real)")
    with Relay(postgresql.port) as relay, Plant(forward(relay.url, columns=COLUMNS, timeout=1)) as plant:
        plant.send(1)
        relay.generation += 1
        plant.send(2)
        catch_up(plant, postgresql, 2)


@pytest.mark.full
def test_backlog_drains_although_a_full_batch_is_too_slow(postgresql):
    postgresql.query(
        "CREATE TABLE states (message_id text UNIQUE, machine text);"
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN PERFORM pg_sleep(0.04); RETURN new; END$$;"
        "CREATE TRIGGER slow BEFORE INSERT ON states FOR EACH ROW EXECUTE FUNCTION slow()"
    )
    with Plant(forward(postgresql.url, columns=COLUMNS, timeout=1)) as plant:
        plant.send(*range(120))
        postgresql.query("ALTER TABLE states ADD celsius real")
        plant.use_up_retries(2)  # each probe alone would add only one row
        assert count_rows(postgresql) == 120
