import os
import sys
import tempfile
from pathlib import Path

import pytest

from kit import CACHE, programs, webhook
from kit.runner.isolation import HOST_NAMESPACE
from messaging.messenger.phones import PushService
from messaging.messenger.service import EXAMPLE
from messaging.page.launch import Messenger


@pytest.fixture(scope="package")
def offline_packages(pytestconfig):
    """The example installs its packages itself, but this suite's network namespace has no route to the registries. Returns the variables for pip and npm."""
    wheels = CACHE / "wheels"
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--dest", wheels, "-r", EXAMPLE / "requirements.txt"]
    if host := pytestconfig.stash.get(HOST_NAMESPACE, None):
        command = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{host}", *command]
    programs.run(command, 300)
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels), "npm_config_offline": "true"}


@pytest.fixture(scope="package")
def push():
    return PushService()


@pytest.fixture(scope="package")
def messenger(magpie, push, offline_packages):
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as home, webhook.receiving(push.take) as url:
        messenger = Messenger(magpie, Path(home), offline_packages | {"PUSH_URL": url})
        try:
            messenger.start()
            yield messenger
        finally:
            messenger.stop()
