"""The tutorial docs/tutorials/production.md, and the guides' later uses of `magpie init`, with the commands and the output that the pages show.

Each machine is a container with its own network namespace, systemd and SSH, in a network without a route to the outside. The suite needs Docker.
"""

import contextlib
import json
import os
import re
import tempfile
from pathlib import Path

import pytest

from deployment.machines import Machine, build_image, build_package
from kit import ROOT, manual
from kit.api import Api
from kit.programs import output
from report import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.interfaces, pytest.mark.long, pytest.mark.story, pytest.mark.timeout(1800)]

TUTORIAL = "tutorials/production.md"
PUBLIC_NAME = "mqtt.example.com"
FIRST_NODES = ["node1", "node2", "node3"]
ALL_NODES = [*FIRST_NODES, "node4"]
STANDBY = "standby1"
PASSWORD = "correct-horse"
# The packages are only downloaded, so the tutorial installs them. All machines share two cores, so the nodes allow for long stalls.
IMAGE = r"""
RUN rm -f /etc/apt/apt.conf.d/docker-clean && apt-get update \
    && apt-get install --yes --no-install-recommends openssh-server openssh-client mosquitto-clients openssl socat \
    && apt-get install --yes --download-only haproxy ca-certificates logrotate \
    && apt-get install --yes --download-only --no-install-recommends prometheus prometheus-alertmanager
RUN useradd --create-home anna && runuser -u anna -- ssh-keygen -q -t ed25519 -N '' -f ~anna/.ssh/id_ed25519 \
    && install -D -m 600 ~anna/.ssh/id_ed25519.pub ~root/.ssh/authorized_keys \
    && echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/etc/ssh/ssh_known_hosts \
    && mkdir /etc/systemd/system/magpie.service.d \
    && printf '[Service]\nEnvironment=MAGPIE_CLUSTER__PAUSE_MAX=3s\n' >/etc/systemd/system/magpie.service.d/calm.conf
"""


class Site:
    """The operator's computer and the machines of the nodes."""

    def __init__(self, machines, package):
        self.machines = machines
        self.package = package

    def type(self, commands, **options):
        """Runs commands as the operator, who is not root and has a strict umask. Returns all their output."""
        commands = re.sub(r"magpiemq_\S+\.deb", self.package, commands)
        return self.machines["desk"].run(f"exec 2>&1; set -e; cd ~; umask 077\n{commands}", "anna", 900, **options)

    def follow(self, page, heading=""):
        """Runs the shell blocks of a page or section, and compares their output with the text block after each."""
        steps = manual.steps(page, heading)
        assert steps, f"{page} has no commands under {heading!r}"
        for commands, shown in steps:
            printed = self.type(commands, stdin=f"{PASSWORD}\n" if "user add" in commands else "")
            print(f"\n{commands}{printed if shown else ''}")
            if shown:
                assert constant_part(printed) == constant_part(shown), f"{commands}printed:\n{printed}"

    def mosquitto(self, program, host, arguments, ca="cluster/ca.pem", **options):
        return self.type(f"mosquitto_{program} -h {host} -p 8883 --cafile {ca} -V 5 -q 1 {arguments}", **options)

    def scraped(self):
        targets = self.prometheus.get("/targets")["data"]["activeTargets"]
        return sorted(target["scrapeUrl"] for target in targets if target["health"] == "up")

    def await_scrapes(self, nodes):
        wait_until("Prometheus listens", 60, lambda: self.prometheus.request("GET", "/-/ready").status == 200)
        wait_until(f"Prometheus scrapes {nodes}", 120, lambda: self.scraped() == [f"https://{node}:9443/metrics" for node in nodes], every=1)

    @property
    def prometheus(self):
        return Api(self.machines["node1"].address, 9090)


def constant_part(text):
    """The lines without ids, dates and column widths, and without the prompts that only a terminal shows."""
    text = re.sub(r"\b[0-9a-f]{16,}\b|\d{4}-\d\d-\d\d", "*", text)
    return [line.split() for line in text.splitlines() if line not in ("Password:", "Again:")]


@pytest.fixture(scope="module")
def site(magpie):
    image = build_image("production", IMAGE)
    with contextlib.ExitStack() as stack:
        shared = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="magpie-outer-")))
        shared.chmod(0o755)
        package = build_package(magpie, shared)
        network = output(["docker", "network", "create", "--internal", f"magpie-outer-production-{os.getpid()}"]).strip()
        stack.callback(output, ["docker", "network", "rm", network])
        machines = {}
        for name in ["desk", *ALL_NODES, STANDBY]:
            aliases = [f"--network-alias={alias}" for alias in ([name, PUBLIC_NAME] if name in FIRST_NODES else [name])]
            machines[name] = stack.enter_context(Machine(image, name, shared, "--network", network, "--hostname", name, *aliases))
        machines["desk"].run(f"apt-get install --yes /shared/{package} && install -o anna /shared/{package} ~anna", seconds=300)
        yield Site(machines, package)


def test_the_tutorial_has_at_most_ten_different_commands():
    """A command is a program with its subcommand, here or on another machine."""
    commands = set()
    for block, _ in manual.steps(TUTORIAL):
        for line in re.split(r"\n|&&", re.sub(r"ssh \S+ \"?", "ssh\n", block.replace("\\\n", ""))):
            words = [word.rpartition("/")[2] for word in line.replace('"', "").split()]
            if words and words[0] not in ("for", "done"):
                commands.add(" ".join(words[:2]) if words[0] in ("magpie", "ctl") else words[0])
    assert "magpie init" in commands and len(commands) <= 10, commands


def test_the_tutorial_runs_as_written(site):
    site.follow(TUTORIAL)


def test_the_page_has_the_commands_that_magpie_init_prints(site):
    (init, _), *steps = manual.steps(TUTORIAL)
    said = site.type(f"mkdir again; cd again; {init}cd ..; rm -r again")
    printed = [line.strip().replace("NAME", "anna") for line in said.splitlines() if line.startswith("  ")]
    page = "".join(commands for commands, _ in steps)
    assert printed and [it for it in printed if it.replace("HOST", "$node") not in page and it.replace("HOST", "node1") not in page] == []


def test_the_page_shows_the_whole_configuration_file(site):
    assert manual.blocks("guides/cluster.md", "toml", "Form a cluster") == [site.type("cat cluster/node1/magpie.toml")]


def test_the_nodes_run_as_the_service_user_and_no_machine_has_the_key_of_the_ca(site):
    ca_key = site.type("sed -n 3p cluster/ca.key").strip()
    cluster_id = json.loads(site.type("cluster/ctl --json status"))["cluster_id"]
    for name in FIRST_NODES:
        node = site.machines[name]
        assert node.run(f"stat --format %U /proc/{node.service('MainPID')}").strip() == "magpie"
        assert set(node.run("cd /etc/magpie && stat --format %U:%G:%a *.key cluster-secret api-token magpie.toml").split()) == {"root:magpie:640"}
        assert node.run(f"grep -rlF -e '{ca_key}' /root /etc", code=1) == ""
        assert cluster_id in node.run("magpie check-config --print --config /etc/magpie/magpie.toml", "magpie")


def test_a_client_connects_by_tls_through_haproxy_and_only_with_a_password(site):
    login = f"-u anna -P {PASSWORD}"
    assert site.mosquitto("sub", PUBLIC_NAME, f"{login} -t hello -C 1 -W 60") == "good morning\n"
    site.mosquitto("pub", PUBLIC_NAME, "-t hello -m x", code=0x87)
    site.mosquitto("sub", PUBLIC_NAME, f"{login} -i watched -t other -W 60 >/dev/null 2>&1 &")
    address = site.machines["desk"].address
    wait_until("the node knows the client's own address", 60, lambda: f'"{address}:' in site.type("cluster/ctl --json clients --all-nodes"))
    assert site.type(f"cluster/ctl --http https://{PUBLIC_NAME}:9444 nodes").count(" up ") == 3


def test_the_guides_commands_work_on_a_node(site):
    node = site.machines["node1"]
    assert "bad user name or password" in node.run("magpie pub -u anna -P wrong -t hello -m hi 2>&1", code=None)
    assert node.run(f"magpie sub -u anna -P {PASSWORD} -t hello -C 1") == "good morning\n"
    (listeners,) = manual.blocks("guides/tls.md", "toml", "Give each listener its own policy")
    more = 'auth.certificate_name = "cn"\n' + listeners.replace("own-ca.pem", "ca.pem")
    node.run("cat /etc/magpie/magpie.toml - >/tmp/more.toml && magpie check-config --config /tmp/more.toml", "magpie", stdin=more)


def test_prometheus_scrapes_all_nodes_and_has_the_alerts(site):
    site.await_scrapes(FIRST_NODES)
    (alerts_page,) = re.findall(r"http://node1:9090(/[a-z/]+)", (manual.DOCS / TUTORIAL).read_text())
    assert "MagpieNodeDown" in site.prometheus.request("GET", alerts_page).text
    rules = {rule["name"] for group in site.prometheus.get("/rules")["data"]["groups"] for rule in group["rules"]}
    assert rules >= set(re.findall(r"alert: (\w+)", (ROOT / "deploy/monitoring/alerts.yml").read_text())) > {"MagpieNodeDown"}


def test_the_alertmanager_sends_a_notification(site):
    desk = site.machines["desk"]
    desk.run("systemd-run socat -u TCP-LISTEN:8080,fork OPEN:/tmp/posts,creat,append")
    (settings,) = manual.blocks("guides/monitoring.md", "yaml", "Send notifications")
    site.type("cat >alertmanager.yml", stdin=settings.replace("https://chat.example.com", "http://desk:8080"))
    site.follow("guides/monitoring.md", "Send notifications")
    wait_until("the chat has the test alert", 120, lambda: desk.succeeds("grep -q Hello /tmp/posts"), every=1)
    (active,) = site.prometheus.get("/alertmanagers")["data"]["activeAlertmanagers"]
    assert active["url"].startswith("http://localhost:9093/")


def test_backups_are_scheduled_and_have_the_message(site):
    node = site.machines["node3"]
    site.type("ssh root@node3 node3/finish --backups")
    assert node.run("grep -c ^MAGPIE_API_TOKEN= /etc/magpie/backup-hourly.env; grep -c ^cluster_id /etc/magpie/magpie.toml").split() == ["1", "1"]
    node.run("systemctl is-active magpie-backup-hourly.timer && systemctl is-enabled magpie-backup-hourly.timer")
    node.run("magpie inspect /var/backups/magpie | grep 'retained messages  1'", "magpie")


def test_the_scripts_refuse_an_operators_slips(site):
    def refused(node, directory, before=""):
        return site.type(f"scp -r {directory} root@{node}:slip; ssh root@{node} '{before}slip/install; code=$?; rm -r slip; exit $code'", code=1)

    files = "cat /etc/magpie/* | md5sum"
    before = site.machines["node1"].run(files)
    site.type("magpie init --nodes node1 --to other")
    assert "but this machine is node1" in refused("node1", "cluster/node2")
    assert "but this machine is node1" in refused("node1", "other/node1")
    # As if the operator's clock were years ahead.
    assert "Correct the clock" in refused("node1", "cluster/node1", before="sed -i s/^begin_s=.*/begin_s=4000000000/ slip/install; ")
    assert site.machines["node1"].run(files) == before
    assert "Install the package" in refused("node4", "cluster/node1")
    site.machines["node2"].run("echo '# Mine.' >>/etc/haproxy/haproxy.cfg")
    assert "has been edited" in refused("node2", "cluster/haproxy")
    site.machines["node2"].run("sed -i '/^# Mine.$/d' /etc/haproxy/haproxy.cfg")


def test_install_is_repeated_and_reports_an_edit_that_it_does_not_apply(site):
    assert "already installed" in site.type("ssh root@node1 node1/install")
    said = site.type("""scp -r cluster/node1 root@node1: && ssh root@node1 "echo 'partitions = 16' >>node1/magpie.toml && node1/install" """)
    assert "warning" in said and "\npartitions = 16\n" in said, said


@pytest.mark.parametrize(("tool", "port"), [("haproxy", 8883), ("prometheus", 9090)])
def test_a_script_reports_no_success_while_its_program_cannot_listen_or_lacks_a_node(site, tool, port):
    node = site.machines["node1"]
    # HAProxy keeps running without a listener, as it does after the package's installation.
    node.run("systemctl stop prometheus" if tool == "prometheus" else "cd /etc/haproxy && sed -i s/:8883/:8880/ haproxy.cfg* && systemctl restart haproxy")
    node.run(f"systemd-run --unit squatter --collect socat TCP-LISTEN:{port},fork,reuseaddr /dev/null")
    wait_until("the port is taken", 30, lambda: node.succeeds(f": </dev/tcp/127.0.0.1/{port}"))
    try:
        assert "nother program" in site.type(f"ssh root@node1 {tool}/install", code=1)
    finally:
        node.run("systemctl stop squatter; systemctl reset-failed")
    said = site.type(f"ssh root@node1 'cp -r {tool} closed; sed -i s/node3:/node4:/g closed/*.cfg closed/prometheus.yml; closed/install; rm -r closed'")
    assert re.search("warning: .* cannot (reach|scrape) node4:", said) and "node2" not in said, said
    assert "warning" not in site.type(f"ssh root@node1 {tool}/install")


def test_the_certificates_are_renewed_without_a_restart(site):
    def served(node):
        return site.type(f"openssl s_client -connect {node}:9443 2>/dev/null | openssl x509")

    def constant():
        return [(site.machines[node].service("MainPID"), site.machines[node].run("cat /etc/magpie/magpie.toml")) for node in FIRST_NODES]

    before = constant()
    site.follow("guides/tls.md", "Renew certificates")
    assert constant() == before
    for node in FIRST_NODES:
        assert served(node) == site.type(f"cat renewed/{node}/server.pem") != site.type(f"cat cluster/{node}/server.pem")
    site.mosquitto("pub", PUBLIC_NAME, f"-u anna -P {PASSWORD} -t hello -m again")


def test_a_standby_is_added_and_removed(site):
    for commands in manual.blocks("guides/standby.md", "sh", "Set it up"):
        site.type(commands)
    wait_until("the standby is complete", 120, lambda: "complete as of" in site.type("cluster/ctl status"), every=1)
    site.await_scrapes([*FIRST_NODES, STANDBY])
    site.machines[STANDBY].run("systemctl stop magpie")
    wait_until("the standby is down", 180, lambda: "1 down" in site.type("cluster/ctl status"), every=1)
    site.type(f"cluster/ctl remove {STANDBY}")
    wait_until("its replicas are rebuilt", 120, lambda: not re.search("^(replicas|alarm) ", site.type("cluster/ctl status"), re.MULTILINE), every=1)


def test_a_node_is_added(site):
    site.follow("guides/cluster.md", "Add a node")
    assert site.type("cluster-2/ctl nodes").count(" up ") == 4
    site.await_scrapes(ALL_NODES)

    def is_served_by_node4():
        """Only the certificate of node4 has that name."""
        return "Verification: OK" in site.type(f"openssl s_client -brief -connect {PUBLIC_NAME}:8883 -CAfile cluster/ca.pem -verify_hostname node4")

    wait_until("HAProxy sends a client to node4", 60, is_served_by_node4)


def test_the_operator_switches_to_a_certificate_of_another_ca(site):
    site.type(f"""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=root -keyout root.key -out root.pem
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=own -keyout own.key -out own.pem -CA root.pem -CAkey root.key \\
          -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{PUBLIC_NAME}""")
    said = site.type("magpie init --from cluster-2 --tls-cert own.pem --tls-key own.key --tls-ca root.pem --to cluster-3")
    site.type("\n".join(line.replace("HOST", "node1") for line in said.splitlines() if line.startswith("  ")))
    site.mosquitto("pub", PUBLIC_NAME, f"-u anna -P {PASSWORD} -t hello -m again", ca="root.pem")
    assert site.type("cluster-3/ctl nodes").count(" up ") == 4
    site.await_scrapes(ALL_NODES)


def test_clients_are_served_without_a_node_which_then_returns_with_its_pinned_id(site):
    site.machines["node1"].run("systemctl stop magpie")
    for _ in range(6):
        site.mosquitto("pub", PUBLIC_NAME, f"-u anna -P {PASSWORD} -t hello -m again", ca="root.pem")
    site.machines["node1"].run("systemctl start magpie")
    wait_until("all nodes are up", 120, lambda: site.type("cluster-3/ctl nodes").count(" up ") == 4, every=1)


def test_the_guides_steps_by_hand_give_files_that_the_service_user_can_use(site):
    desk = site.machines["desk"]
    for commands in manual.blocks("guides/tls.md", "sh", "Create a CA and certificates") + manual.blocks("guides/secrets.md", "sh", "Create the secrets"):
        desk.run(f"set -e; cd /root; umask 077\n{commands.removeprefix('sudo ')}")
    secrets = 'cluster_secret_file = "/etc/magpie/cluster-secret"\napi_token_file = "/etc/magpie/api-token"\ncluster_advertise = "node1:7883"\n'
    desk.run("cat >>/etc/magpie/magpie.toml", stdin=secrets + "".join(manual.blocks("guides/tls.md", "toml")))
    desk.run("magpie check-config --config /etc/magpie/magpie.toml", "magpie")
    (haproxy,) = manual.blocks("guides/load-balancer.md", "text", "HAProxy")
    assert site.machines["node1"].run("cat >/tmp/guide.cfg && haproxy -c -f /tmp/guide.cfg 2>&1", stdin=haproxy) == "Configuration file is valid\n"


def test_the_operator_starts_again_and_no_secret_is_left(site):
    secrets = site.type("cat cluster/api-token cluster/cluster-secret; sed -sn 3p */node?/*.key")
    site.machines["node4"].run("systemctl stop magpie")
    (erase,) = manual.blocks(TUTORIAL, "bash", "Start again")
    site.type(erase)
    for name in FIRST_NODES:
        assert site.machines[name].run("grep -rlFf - /etc /root /var/lib/magpie* /var/log 2>/dev/null", stdin=secrets, code=None) == ""

    # This time, the operator starts a node too early.
    site.type(f"ssh root@node1 'apt-get install --yes ./{site.package} && systemctl enable --now magpie'")
    assert "apt purge magpiemq" in site.type("scp -r cluster-3/node1 root@node1: && ssh root@node1 node1/install", code=1)
    assert "systemctl stop magpie" in site.type("ssh root@node1 node1/install --force", code=1)
    site.type("ssh root@node1 apt-get purge --yes magpiemq")
    site.follow(TUTORIAL)
