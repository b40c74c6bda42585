"""Turn a page of a release's manual, or one of its examples, into installations.

An installation is a folder and the command that starts a broker there. The release itself writes the
folder's files, such as passwords and stores, so this runs with the release's packages.
"""

import base64
import io
import re
import shlex
import shutil
import tarfile
import tomllib
from contextlib import suppress
from pathlib import Path

import trustme

from tests.compare.programs import Program
from tests.project.manual import save_block

STEP = re.compile(r"^```(\w*)\n((?s:.*?))^```|^    (pybroker .*)", re.MULTILINE)
NAMED_BLOCK = re.compile(r"# (add to |extend in )?[\w/.]+\n")
ACL = re.compile(r"^(topic|pattern) (read|write|readwrite|deny) ", re.MULTILINE)
DEFINES_BROKER = re.compile(r"\b(Background)?Broker\(|^class \w+\((HookBase|LoginHook)\)", re.MULTILINE)
ENDS_BY_ITSELF = re.compile(r'port=0|:0"|"memory:"|pytest|unittest')  # `make release-previous` runs those
SERVES = re.compile(r"pybroker (serve\b|-(?!-help|-version))")
WRITES_FILES = re.compile(
    r"pybroker (init|passwd) |pybroker init$|sqlite3 |chmod |mosquitto_ctrl dynsec init "
)
CHANGES_ACCESS = re.compile(r"pybroker ctl (user|rules|ban|unban) ")
OUTSIDE_FOLDER = re.compile(r"[ =]/|[~$]\w*/(?<!\$SYS/)(?<!\$queue/)")
USER = re.compile(r"^user (\S+)$|(?:user add|passwd \w+|init \S+\.json|-u) ([\w-]+)", re.MULTILINE)

TOKEN_SECRET = "a key that only these probes sign with"
LOGIN_PORT = 8999  # of the service that the probes run in place of the manual's callback
WRITER = "writer"  # may publish everywhere, so that the rights to read show
SAMPLE_ACL = "user ann\ntopic readwrite house/#\ntopic deny house/lock\n\npattern write devices/%u/#\n"
ACL_SETTINGS = {
    "broker.toml": 'listen = ["tcp://0.0.0.0:1883"]\nacl.file = "acl"\n'
    'auth = { password_file = "passwords", anonymous = "everywhere" }\n',
    "mosquitto.conf": "listener 1883\nallow_anonymous true\npassword_file passwords\nacl_file acl\n",
}
ARGUMENTS = {"tls_and_websocket.py": ["server.pem", "server.pem"]}


def find_users(text):
    return list(dict.fromkeys(first or second for first, second in USER.findall(text)))


def list_settings(table, parents=()):
    """Yield the dotted key and the value of each setting."""
    for key, values in table.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, dict):
                yield from list_settings(value, (*parents, key))
            else:
                yield ".".join((*parents, key)), value


class Reader:
    """Follows one page in one folder, and keeps a copy of each state that is worth starting."""

    def __init__(self, folder, source, text):
        self.folder = folder / "home"
        self.folder.mkdir()
        self.source = source
        self.text = text
        self.installations = []
        self._printed = ""  # such as the password from `init`
        self._command = None  # of the broker that the page has started
        self._server = None
        self._authority = trustme.CA()
        self._certificate = self._authority.issue_cert("localhost", "127.0.0.1", common_name="ann")

    # ---- a page

    def follow(self):
        for step in STEP.finditer(self.text):
            language, block, command = step.groups()
            place = f"{self.source}:{self.text.count(chr(10), 0, step.start()) + 1}"
            if command or language == "sh":
                for line in (command or block).replace("\\\n", "").splitlines():
                    self._run_line(line.strip().removeprefix(".venv/bin/"), place)
            else:
                self._take_block(language, block, place)
        self._keep_served()

    def _run_line(self, line, place):
        if OUTSIDE_FOLDER.search(line) or re.search(r"[|&<>]", line):
            return
        if SERVES.match(line):
            self._keep_served()
            command = shlex.split(line, comments=True)
            files = [each for each in command if each.endswith((".toml", ".conf")) and "=" not in each]
            is_complete = all((self.folder / each).exists() for each in files)  # or the file is the reader's
            self._command = (place, command) if is_complete else None
        elif WRITES_FILES.match(line):
            self._run(*shlex.split(line, comments=True))
        elif CHANGES_ACCESS.match(line):
            self._change_access(shlex.split(line, comments=True), place)

    def _change_access(self, command, place):
        if self._command is None:
            self._run("pybroker", "init")
            self._command = (place, ["pybroker", "-c", "broker.toml"])
        if "delete" in command:
            self._keep_served()
            self._command = (place, self._command[1])
        if self._server is None:
            self._server = Program(self.folder, self._command[1])
            self._server.wait_until_idle()
        self._run(*command)

    def _keep_served(self):
        if self._server is not None:
            self._server.stop()
            self._server = None
        if self._command is not None:
            place, command = self._command
            self.keep(place, command, self.text)

    def _take_block(self, language, block, place):
        if is_named := NAMED_BLOCK.match(block):
            with suppress(OSError):  # in a folder that a framework's command would have made
                save_block(self.folder, block)
        if language == "python":
            if DEFINES_BROKER.search(block) and not ENDS_BY_ITSELF.search(block):
                self.keep(place, ["python", "program.py"], block, {"program.py": block})
        elif language == "toml" and not is_named and "[[rule]]" not in block:
            self._keep_settings(block, place)
        elif ACL.search(block):
            rules = f"{block}\nuser {WRITER}\ntopic write #\n"
            for name, settings in ACL_SETTINGS.items():
                files = {"acl": rules, name: settings}
                self.keep(f"{place} with a {name}", ["pybroker", "-c", name], rules, files)

    def _keep_settings(self, block, place):
        block = re.sub(r'(file = ")/.*/', r"\1", block)
        block = re.sub("jwks_url = .*", f'secret = "{TOKEN_SECRET}"', block)
        block = re.sub(r'(\[auth.http]\nurl = ")https://[^/]*', rf"\1http://127.0.0.1:{LOGIN_PORT}", block)
        command = ["pybroker", "-c", "settings.toml"]
        if not re.search(r"^listen = \[|\[\[listeners", block, re.MULTILINE):
            command += ["--listen", "tls://0.0.0.0:8883" if "client_ca" in block else "tcp://0.0.0.0:1883"]
        if "client_ca" in block:
            block = re.sub("crl = .*", 'certificate = "server.pem"', block)
        self.keep(place, command, block, {"settings.toml": block})

    def _run(self, *command, folder=None):
        program = Program(folder or self.folder, command)
        program.wait()
        self._printed += program.output

    # ---- one installation

    def keep(self, name, command, text, files=None):
        """*text* has the users and topics to try. *files* are added to a copy of the folder."""
        copy = self.folder.with_name("copy")
        shutil.copytree(self.folder, copy, ignore=list_sockets)
        for file_name, content in (files or {}).items():
            (copy / file_name).write_text(content)
        for file_name, kind in self._find_needed_files(copy, command, text).items():
            if file_name and not (copy / file_name).exists():
                self._supply(copy / file_name, kind, text)
        for file in [*copy.glob("*acl*"), *copy.glob("*.toml")]:
            text += file.read_text()
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1) as tar:
            tar.add(copy, self.folder.name)
        shutil.rmtree(copy)
        logins = re.findall(r"-u (\S+) -P (\S+)", self._printed)
        files = base64.b64encode(archive.getvalue()).decode()
        self.installations.append(
            {"name": name, "command": command, "text": text, "logins": logins, "files": files}
        )

    def _find_needed_files(self, folder, command, text):
        """Return the kind of each file that the settings or the program name."""
        settings = [tuple(each.split("=", 1)) for each in command if "=" in each]
        for file in (folder / each for each in command if each.endswith(".toml")):
            with suppress(OSError, tomllib.TOMLDecodeError):
                settings += list_settings(tomllib.loads(file.read_text()))
        kinds = {
            "password_file": "passwords",
            "acl.file": "acl",
            "tls.certificate": "certificate",
            "tls.key": "certificate",
            "ca": "authority",
            "secret_file": "secret",
            "hooks": "hook",
        }
        needed = {"client.pem": "certificate"} if "client_ca" in text else {}
        needed |= {name: "certificate" for name in command if name.endswith(".pem")}
        if command[0] == "python":
            needed |= dict.fromkeys(re.findall(r'"(passwords)"', text), "passwords")
            needed |= dict.fromkeys(re.findall(r'"(\w+\.acl)"', text), "acl")
        if "mosquitto.conf" in command and "topic" in text:
            needed["passwords"] = "passwords"
        for key, value in settings:
            needed |= {value.split(":")[0]: kind for ending, kind in kinds.items() if key.endswith(ending)}
        return dict(sorted(needed.items(), key=lambda item: item[1]))  # the rules name the users

    def _supply(self, file, kind, text):
        match kind:
            case "passwords":
                rules = "".join(each.read_text() for each in file.parent.glob("*acl*"))
                for user in {"ann", *find_users(text + rules)}:
                    self._run("pybroker", "passwd", "--iterations=1000", file.name, user, folder=file.parent)
            case "acl":
                file.write_text(f"{SAMPLE_ACL}\nuser {WRITER}\ntopic write #\n")
            case "certificate":
                self._certificate.private_key_and_cert_chain_pem.write_to_path(file)
            case "authority":
                self._authority.cert_pem.write_to_path(file)
            case "secret":
                file.write_text("secret")
            case "hook":
                hooks = [step[1] for step in STEP.findall(self.text) if step[0] == "python"]
                file.write_text("\n".join(hooks))


def list_sockets(folder, names):
    return [name for name in names if Path(folder, name).is_socket()]


def prepare(folder, release, source):
    """Return the installations of *source*, which is a page or an example in the folder *release*."""
    path = Path(release, source)
    reader = Reader(folder, source, path.read_text())
    if path.suffix == ".md":
        reader.follow()
    elif DEFINES_BROKER.search(reader.text) and not ENDS_BY_ITSELF.search(reader.text):
        files = {each.name: each.read_text() for each in path.parent.glob("*.py")}
        reader.keep(source, ["python", path.name, *ARGUMENTS.get(path.name, ())], reader.text, files)
    return {"installations": reader.installations}
