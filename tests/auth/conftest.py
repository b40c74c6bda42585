import pytest

from tests.auth.support import write_users


@pytest.fixture(autouse=True)
def enter_folder(request):
    """The tests in subfolders bring their own files."""
    if request.path.parent.name in ("auth", "operations"):
        request.getfixturevalue("folder")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Run in a scratch folder that has the file `passwords`."""
    monkeypatch.chdir(tmp_path)
    write_users("ann", "bob")
    return tmp_path
