"""The Debian package on a machine with systemd: installed, used, upgraded, removed, purged."""

import tempfile
from pathlib import Path

import pytest

from clients import Paho
from deployment.machines import Machine, build_image, build_package
from doors import make_certificate

pytestmark = [pytest.mark.docker, pytest.mark.interfaces]


def test_the_package_is_installed_used_upgraded_removed_and_purged(magpie):
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        shared = Path(directory)
        shared.chmod(0o755)
        first = build_package(magpie, shared)
        # The next release.
        second = build_package(magpie, shared, VERSION="999")
        make_certificate(shared)
        with Machine(build_image("machine"), "package", shared) as machine:
            said = machine.run(f"apt-get install --yes /shared/{first}")
            assert "systemctl enable --now magpie" in said, f"the user is not told how to start it:\n{said}"
            assert "For a cluster, do not start" in said and machine.succeeds("test -s /usr/share/doc/magpiemq/tutorials/production.md"), said
            assert machine.service("ActiveState") == "inactive", "the node was started before it was set up"
            settings(machine)
            manuals(machine)

            # As the comments of the configuration file say.
            machine.run("sed -i 's/^#mqtt_listen/mqtt_listen/; s/^#allow_anonymous/allow_anonymous/' /etc/magpie/magpie.toml")
            machine.run("systemctl enable --now magpie || { journalctl --unit magpie; false; }")
            client = Paho(1883, 5, host=machine.address)
            client.publish("kept", b"from before", 1, retain=True)
            client.close()
            process = service(machine)
            backup(machine)

            machine.run(f"apt-get install --yes /shared/{second}")
            assert machine.service("MainPID") not in ("0", process), "the upgrade has not restarted the node"
            client = Paho(1883, 5, host=machine.address)
            client.subscribe(("kept", 1))
            assert [m.payload for m in client.take(1)] == [b"from before"], "the message is gone"
            client.close()
            keeps_daily_backups(machine)
            hourly_backups(machine)

            machine.run("apt-get remove --yes magpiemq")
            assert not machine.succeeds("systemctl is-active --quiet magpie-backup-hourly.timer"), "the timer outlives the program"
            assert not machine.succeeds("command -v magpie || pgrep --exact magpie"), "the program is still there"
            assert machine.succeeds("test -s /etc/magpie/magpie.toml -a -s /var/lib/magpie/FORMAT"), "settings or data went with the program"
            machine.run("cp /shared/server.key /etc/magpie/ && echo secret >/etc/magpie/api-token.old")
            assert "Kept /var/backups/magpie" in machine.run("apt-get purge --yes magpiemq")
            assert machine.succeeds("rm /var/backups/magpie/* && rmdir /var/backups/magpie"), "the backups went with the package"
            left = machine.run("find /etc /var /usr -name '*magpie*' -not -path '/var/lib/dpkg/*'")
            assert not left, f"left after the purge:\n{left}"


def settings(machine):
    """The file is good as it comes, and with everything in it that is a comment."""
    check_config = "magpie check-config --config"
    machine.run(f"{check_config} /etc/magpie/magpie.toml", "magpie")
    machine.run("""
        cd /etc/magpie
        install -m 640 -g magpie /shared/server.pem node.pem
        install -m 640 -g magpie /shared/server.key node.key
        echo 'a secret of 32 characters or more' | tee cluster-secret >api-token
        sed -E 's/^#([a-z_]+ = )/\\1/' magpie.toml >all.toml""")
    machine.run(f"grep '^seeds = ' /etc/magpie/all.toml && {check_config} /etc/magpie/all.toml", "magpie")
    machine.run("cd /etc/magpie && rm node.pem node.key cluster-secret api-token all.toml")


def manuals(machine):
    """A page for each command, and a shell that completes them."""
    commands = machine.run("magpie help | sed -n 's/^  \\([a-z][a-z-]*\\) .*/\\1/p'").split()
    assert "ctl" in commands, f"these are no commands: {commands}"
    for command in set(commands) - {"help"}:
        machine.run(f"zcat /usr/share/man/man1/magpie-{command}.1.gz | grep -q SYNOPSIS")
    completed = machine.run("""
        source /usr/share/bash-completion/completions/magpie
        COMP_WORDS=(magpie ctl dr) COMP_CWORD=2
        _magpie magpie dr ctl
        echo "${COMPREPLY[@]}" """).split()
    assert completed == ["drain"], f"`magpie ctl dr` is completed to {completed}"


def service(machine):
    """What systemd knows and grants; answers the process."""
    process = machine.service("MainPID")
    assert machine.service("StatusText") == "ready", f"its status is {machine.service('StatusText')}"
    assert machine.service("LimitNOFILE") == "1048576", f"the limit of open files is {machine.service('LimitNOFILE')}"
    assert machine.run(f"stat --format %U /proc/{process}").strip() == "magpie", "the node does not run as magpie"
    machine.run("systemctl reload magpie")
    # 0 is a service that may do nothing, 100 one that may do everything.
    machine.run("systemd-analyze security --no-pager --threshold=25 magpie")
    assert machine.service("MainPID") == process, "the reload has ended the node"
    return process


def backup(machine):
    """The timer can be enabled, and its service writes a backup and removes the oldest."""
    start = "systemctl reset-failed && systemctl start magpie-backup || { journalctl --unit magpie-backup; exit 1; }"
    machine.run(f"systemctl enable --now magpie-backup.timer && {start}")
    oldest = backups(machine)[0]
    # Files are named after the second.
    machine.run(f"for _ in 1 2 3 4 5 6 7; do sleep 1; {start}; done")
    files = backups(machine)
    assert len(files) == 7 and oldest not in files, f"the directory holds {files}"
    machine.run(f"magpie inspect /var/backups/magpie/{files[-1]} | grep 'retained messages  1'", "magpie")


def backups(machine):
    return machine.run("cd /var/backups/magpie && ls *.backup").split()


def keeps_daily_backups(machine):
    """After an upgrade, the daily timer still runs and keeps seven backups. The hourly one does not start beside it."""
    assert machine.succeeds("systemctl is-active --quiet magpie-backup.timer"), "the upgrade has stopped the daily timer"
    assert not machine.succeeds("systemctl is-enabled --quiet magpie-backup-hourly.timer"), "the upgrade has enabled the hourly timer"
    assert not machine.succeeds("systemctl start magpie-backup-hourly.timer"), "both timers can run at once"
    machine.run("systemctl start magpie-backup")
    assert len(files := backups(machine)) == 7, f"the directory holds {files}"


def hourly_backups(machine):
    """The switch that the changelog of 0.4.0 describes, with a key of the scope backup."""
    assert machine.run("stat --format %U:%a /etc/magpie/backup-hourly.env").strip() == "root:600", "other users can read the credentials"
    machine.run("""
        set -e
        key=$(magpie ctl api-key add backup --scope backup)
        echo "MAGPIE_API_TOKEN=$key" >>/etc/magpie/backup-hourly.env
        systemctl disable --now magpie-backup.timer
        systemctl enable --now magpie-backup-hourly.timer
        rm /var/backups/magpie/*""")
    # More than BACKUPS_KEPT, which counts only full backups. Files are named after the second.
    machine.run("for _ in 1 2 3; do sleep 1; systemctl start magpie-backup-hourly || { journalctl --unit magpie-backup-hourly; exit 1; }; done")
    files = machine.run("ls /var/backups/magpie").split()
    assert sum(file.endswith(".json") for file in files) >= 3, f"the directory holds {files}"
    machine.run("magpie inspect /var/backups/magpie | grep 'retained messages  1'", "magpie")
