"""An import refuses what it does not understand, and corrects existing users on request."""

import csv
from pathlib import Path

from tests.operations.admin.test_fleet import IMPORT, contents, device
from tests.operations.admin.test_fleet import ctl as ctl
from tests.operations.admin.test_fleet import site as site

ERRORS = [
    "Err:502",
    "Fehler:502",
    "#NV",
    "#NUM!",
    "#¡VALOR!",
    "#NOM ?",
    "#ЗНАЧ!",
    "#DIV/0!",
    "###",
    "0",
    "FALSCH",
]
FOREIGN = [
    "a/*",
    "a.>",
    "a/${username}",
    "a/{username}",
    "a/<user>",
    "a|b",
    "a/[0-9]",
    "a/%U",
    "a/$user",
    "a/...",
]
CELLS = {  # the harmless ones, and the refused ones
    "Enabled": (["TRUE", "WAHR", "Sí", "1"], ["FALSCH", "FAUX", "いいえ", "", "#NV", "soon"]),
    "Disabled": (["", "FAUX", "no", "0"], ["VRAI", "1", "はい", "since May"]),
    "Device status": (["Active"], ["retired"]),
    "isActive": (["true"], ["off"]),
    "Not active": (["no"], ["yes"]),
    "Gesperrt": (["nein"], ["x"]),
    "Désactivé": ([""], ["oui"]),
    "Revoked on": ([""], ["1/2/2026"]),
    "password": (["#Secret!", "#A7K9Q2X", "08154711"], [*ERRORS, "********", "••••", "—", "?"]),
    "Deny": (["工場/温度", "a/°C"], ["a/x\uff0ca/y", "a/x、a/y", "a/x، b/y", "a/\uff03", "a\uff0fb"]),
    "deny": (["#", "a/%u/+", "a/b%2Fc", "$SYS/#", "$queue/@app/save/a/*"], [*ERRORS, *FOREIGN, "yes", "x"]),
}


def write_sheet(heading, cells):
    with open("in.csv", "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("user", heading), *((f"u|{n}", cell) for n, cell in enumerate(cells))])


def can_log_in(site, name, password):
    with device(site, "c", name, password) as client:
        return client.connack.reason_code == 0


def test_only_harmless_cells_pass(ctl):
    before = contents()
    for heading, (harmless, refused) in CELLS.items():
        write_sheet(heading, harmless)
        assert "warning" not in ctl(*IMPORT, "--check")
        write_sheet(heading, refused)
        output = ctl(*IMPORT, status=2)
        assert output.count("\n  line ") == len(refused), output
    assert contents() == before


def test_short_and_repeated_passwords_are_imported_with_a_warning(ctl, site):
    passwords = ["nan", "nan", "<NA>", "\\N", "undefined", "undefined", "TBD", "long and unique", "", ""]
    write_sheet("password", passwords)
    for flags in (["--check"], ["--iterations", "1"]):
        output = ctl(*IMPORT, *flags)
        assert "warning: in.csv, lines 2, 3, 4, 5, 8: the password has fewer than 8" in output
        assert "warning: in.csv, lines 2, 3, 6, 7: the password also occurs" in output
        assert not any(each in output for each in passwords if each)
    assert can_log_in(site, "u|0", "nan")


def test_doubtful_column_needs_a_statement(ctl):
    doubtful = {
        "Käytössä": "EPÄTOSI",
        "Tabu": "a/#",
        "Kennwort": "s3",
        "password_hash": "ab12",
        "Pub topics": "a",
    }
    for heading, cell in (doubtful | {"State": "Texas"}).items():
        write_sheet(heading, [cell])
        assert "--ignore-column" in ctl(*IMPORT, status=2)
        assert "would add 1 user" in ctl(*IMPORT, "--check", "--ignore-column", heading)
    for cells in (["1", "0"], ["WAHR", "FALSCH", "#NV"]):
        write_sheet("In Betrieb", cells)
        assert "may disable users" in ctl(*IMPORT, status=2)
    write_sheet("Käytössä", ["TOSI", "EPÄTOSI"])
    assert "line 3" in ctl(*IMPORT, "--column=Käytössä=enabled", status=2)
    assert "has no column 'Tabu'" in ctl(*IMPORT, "--column=Tabu=deny", status=2)


def test_unknown_column_with_granted_topics_needs_a_statement(ctl):
    write_sheet("Запрещено", ["plant/locks"])
    assert "may have rules" in ctl(*IMPORT, "--write=plant/#", status=2)
    write_sheet("Zone", ["Europe/Berlin"])
    assert "added 1 user" in ctl(*IMPORT, "--write=plant/#")


def test_headings_of_other_products(site, ctl):
    Path("in.csv").write_text(
        "user_id,MQTT Password,Publish,Subscribe,Tabu,is_superuser\ncy,s3,a/#,b,a/1,false"
    )
    ctl(*IMPORT, "--column=tabu=deny")
    assert site.get("users/cy")["rules"] == ["write a/#", "read b", "deny a/1"]
    assert can_log_in(site, "cy", "s3")
    Path("in.csv").write_bytes(b"PK\x03\x04\x14\0\xff")
    assert "is a workbook" in ctl(*IMPORT, status=2)


def test_foreign_syntax_is_named_wherever_a_rule_is_written(ctl):
    write_sheet("read", ["a"])
    assert "'*' in 'a/*' is taken literally" in ctl(*IMPORT, "--deny=a/*", status=2)
    assert "'*' in 'a/*' is taken literally" in ctl("rules", "ann", "--read=a/*")
    assert "would deny nothing" in ctl("rules", "ann", "--deny=a/*", status=1)
    Path("rules").write_text("pattern read a/${username}\n")
    assert "'${username}' in" in ctl("reload")


def test_corrected_sheet_takes_rights_away(site, ctl):
    ctl("rules", "bob", "--read=plant/#", "--read=office/#", "--deny=plant/locks")
    Path("in.csv").write_text("user,read\nbob,plant/#\n")
    before = contents()
    assert "'bob:read office/#' grant more than the import" in ctl(*IMPORT, "--update")
    assert "would remove 1 rule:\n  bob:read office/#" in ctl(*IMPORT, "--replace-rules", "--check")
    assert contents() == before
    assert "'bob:deny plant/locks' stay" in ctl(*IMPORT, "--replace-rules")
    assert site.column("users", "rules") == [["readwrite own/#"], ["read plant/#", "deny plant/locks"]]
    Path("in.csv").write_text("user\nbob\n")
    assert "would remove every grant" in ctl(*IMPORT, "--replace-rules", status=2)


def test_passwords_are_replaced_on_request(site, ctl):
    Path("in.csv").write_text("user,password\nann,new\nbob,\n")
    flags = ("--replace-passwords", "--iterations=1")
    assert "replaced the passwords of 1 existing user" in ctl("import-users", "in.csv", *flags)
    assert can_log_in(site, "ann", "new") and can_log_in(site, "bob", "bob-secret")
    ctl(*IMPORT, *flags)
    assert can_log_in(site, *Path("out.csv").read_text().split()[1].split(","))
    assert not can_log_in(site, "ann", "ann-secret") and not can_log_in(site, "bob", "bob-secret")
