"""A node that has died or stalled stays listed until it returns, is replaced or is dismissed."""

import json

import pytest

from broker.cluster.runs import MAX_FORMER_NAMES, Run, revise
from tests.cluster.admin import Admin
from tests.cluster.support import lose, problems
from tests.support.waiting import wait_until


def states(admin):
    return [(node["name"], node["state"]) for node in admin.get("nodes")["items"]]


def test_dead_node_stays_listed_until_it_is_dismissed(cluster, capsys):
    admin = Admin(cluster)
    lose(cluster.daemon(name="b"), admin.node)
    assert states(admin) == [("a", "live"), ("b", "dead")]
    assert "problem: the node 'b' is dead" in admin.ctl(capsys, "status").out
    assert admin.metrics()['cluster_node_live{node="b"}'] == 0
    assert admin.get("/ready") == {"status": "ready", "nodes": 1}
    assert admin.request("POST", "reload")[0] == 200
    assert "is running" in admin.ctl(capsys, "nodes", "--dismiss", "a", status=1).err
    assert admin.ctl(capsys, "nodes", "--dismiss", "b").out == "dismissed the node b\n"
    assert states(admin) == [("a", "live")]
    assert problems(admin.node) == ""
    assert admin.request("DELETE", "nodes/b")[0] == 404


@pytest.mark.parametrize("name", ["b", "pod-7f9c"], ids=["returns", "is replaced"])
@pytest.mark.parametrize("is_early", [False, True], ids=["after the lease", "before its end"])
def test_next_node_takes_the_place_of_a_dead_one(cluster, name, is_early):
    admin = Admin(cluster)
    doomed = cluster.daemon(name="b")
    if is_early:
        lose(doomed, admin.node, meanwhile=lambda: cluster.node(name=name))
    else:
        lose(doomed, admin.node)
        cluster.node(name=name)
    wait_until(lambda: states(admin) == [("a", "live"), (name, "live")], lambda: states(admin))


def test_list_waits_for_no_killed_node_that_is_back_within_its_lease(cluster):
    admin = Admin(cluster)
    doomed = cluster.daemon(name="b", lease=120)
    wait_until(lambda: states(admin) == [("a", "live"), ("b", "live")])
    doomed.kill()
    cluster.node(name="b")
    wait_until(lambda: states(admin) == [("a", "live"), ("b", "live")], lambda: states(admin))
    assert admin.get("forwards")["unreachable"] == []


def test_dead_node_outlasts_the_restart_of_all_others(cluster):
    first = cluster.node(name="a")
    stopped = cluster.node(name="c")
    doomed = cluster.daemon(name="b")
    stopped.stop()
    lose(doomed, first)
    first.stop()
    admin = Admin(cluster)
    cluster.node(name="c")
    expected = [("a", "live"), ("b", "dead"), ("c", "live")]
    wait_until(lambda: states(admin) == expected, lambda: states(admin))


def test_node_that_has_stopped_cleanly_is_never_a_problem(cluster):
    admin = Admin(cluster)
    cluster.node(name="b").stop()
    assert problems(admin.node) == ""
    wait_until(lambda: states(admin) == [("a", "live")])


def test_stalled_node_is_reported_long_before_its_lease_ends(cluster):
    admin = Admin(cluster)
    stalled = cluster.daemon(name="b", lease=120)
    stalled.pause()
    wait_until(lambda: states(admin) == [("a", "live"), ("b", "silent")])
    assert "the node 'b' does not answer" in problems(admin.node)
    assert admin.metrics()['cluster_node_live{node="b"}'] == 0
    assert admin.get("/ready") == {"status": "ready", "nodes": 2}
    assert admin.request("DELETE", "nodes/b")[0] == 409
    assert admin.get("devices")["unreachable"] == ["b"]
    stalled.resume()
    wait_until(lambda: states(admin) == [("a", "live"), ("b", "live")])
    assert problems(admin.node) == ""


def play(events):
    """Return the lost names and the stored runs. `+b` joins, `-b` stops, `!b` dies and `~b` is forgotten.

    Only `~` stores the result, as in a cluster.
    """
    stored, members = [], []
    for time, event in enumerate(events, 1):
        sign, name = event[0], event[1:]
        if sign == "+":
            members.append(Run(f"id{time}", name, joined_at=time))
            continue
        member = next(
            each for each in members if each.name == name and (each.state == "live") != (sign == "~")
        )
        if sign == "~":
            stored = [Run(*row) for row in json.loads(json.dumps(revise(stored, members)))]
            members.remove(member)
        else:
            ended = member._replace(state="lost" if sign == "!" else "gone", heard_at=time)
            members[members.index(member)] = ended
    runs = revise(stored, members)
    return " ".join(run.name for run in runs if run.state == "lost"), runs


@pytest.mark.parametrize(
    ("events", "lost"),
    [
        ("+a +b !b", "b"),
        ("+a +b !b ~b", "b"),
        ("+a +b -b ~b", ""),
        ("+a +b !b ~b +b", ""),
        ("+a +b !b +b ~b !b ~b", "b"),
        ("+a +b +c !b ~b", "b"),
        ("+a +b +c !b ~b -c ~c +c", "b"),
        ("+a +b +c -c ~c !b ~b +c", "b"),
        ("+a +b +c !b !c ~b ~c +c", "b"),
        ("+a +b +c !b !c +d", "c"),
        ("+a +b +c !b !c +d ~b ~c -a ~a", "c"),
        ("+a +b +c !b !c ~b ~c +d +e", ""),
        ("+a +b !b +c !c +d !d ~b ~c ~d", "d"),
        ("+a +b !a !b +c +d ~a ~b", ""),
        ("+a +b +c !b ~b !c ~c +d -a ~a +b", "c"),
        ("+a +b +c !b !c +d +b", ""),
        ("+host +host !host ~host", "host"),
        ("+host +host +host !host !host ~host ~host +host", "host"),
    ],
)
def test_lost_names(events, lost):
    assert play(events.split())[0] == lost


@pytest.mark.parametrize("ending", "-!")
def test_years_of_new_names_leave_a_short_record(ending):
    events = ["+a", "+b", "!b", "~b", "+b", "+pod0"]
    for number in range(3 * MAX_FORMER_NAMES):
        events += [f"+pod{number + 1}", f"{ending}pod{number}", f"~pod{number}"]
    lost, runs = play(events)
    assert len(lost.split()) == (ending == "!")
    assert len(runs) <= MAX_FORMER_NAMES + 5


def test_lost_node_outlasts_any_number_of_restarts_of_another():
    assert play(["+a", "+b", "+c", "!b", "~b", *["-c", "~c", "+c"] * 3 * MAX_FORMER_NAMES])[0] == "b"
