import os
import secrets

SECRET_KEY = os.environ.get("SECRET_KEY") or secrets.token_hex()
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "fleet"]
ROOT_URLCONF = "fleet.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "fleet.db",
        "OPTIONS": {
            "timeout": 30,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode=WAL",
        },
        "TEST": {"NAME": "test-fleet.db"},  # the threads of handlers cannot share a database in memory
    }
}
if "PGDATABASE" in os.environ:  # needs psycopg[binary,pool], which also reads PGHOST, PGUSER and PGPASSWORD
    DATABASES["default"] = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "OPTIONS": {"pool": True},
    }
MQTT_LISTEN = os.environ.get("MQTT_LISTEN", "tcp://127.0.0.1:1883")
