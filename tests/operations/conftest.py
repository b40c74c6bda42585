from tests.auth.conftest import enter_folder, folder  # noqa: F401
