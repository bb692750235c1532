"""The control plane of Kubernetes on loopback: etcd, the API server, some controllers and the scheduler.

There is no kubelet. Pods are created, admitted and assigned to hosts, but they never start.
"""

import contextlib
import json
import os
import secrets
import tempfile
from pathlib import Path

from doors import make_certificate
from kit.cluster import free_ports
from kit.programs import output, running
from report import Failure, check, wait_until

CONTROLLERS = "statefulset,job,serviceaccount,persistentvolume-binder,garbagecollector"


class ControlPlane:
    def __init__(self, servers):
        """`servers` is the directory of the programs."""
        self.servers = servers

    def __enter__(self):
        with contextlib.ExitStack() as self.stack:
            self.home = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="magpie-outer-")))
            self.programs = []
            self.start()
            self.stack = self.stack.pop_all()
        return self

    def __exit__(self, *_):
        self.stack.close()

    def start(self):
        port = free_ports(3)
        etcd, peer, token, ca = f"http://127.0.0.1:{port + 1}", f"http://127.0.0.1:{port + 2}", secrets.token_hex(16), make_certificate(self.home)
        (self.home / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        config = self.home / "kubeconfig"
        config.touch(0o600)
        config.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(ca)}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        }))
        # The clients must not see the developer's own clusters, caches or proxies.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), "KUBECONFIG": str(config)}
        self.spawn("etcd", "--data-dir=etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peer}",
                   f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}")
        self.spawn("kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}",
                   "--endpoint-reconciler-type=none", "--tls-cert-file=server.pem", "--tls-private-key-file=server.key",
                   "--token-auth-file=tokens.csv", "--authorization-mode=RBAC", "--service-cluster-ip-range=10.96.0.0/16",
                   "--service-account-issuer=test", "--service-account-key-file=server.pem", "--service-account-signing-key-file=server.key",
                   # The first would taint hosts until a kubelet reports, and the second needs a controller that does not run.
                   "--disable-admission-plugins=TaintNodesByCondition,StorageObjectInUseProtection")
        wait_until("the API server is ready", 120, self.is_ready, every=0.5)
        client = [f"--kubeconfig={config}", "--secure-port=0", "--leader-elect=false"]
        self.spawn("kube-controller-manager", *client, f"--controllers={CONTROLLERS}", "--pvclaimbinder-sync-period=1s")
        self.spawn("kube-scheduler", *client)

    def spawn(self, program, *arguments):
        started = running([self.servers / program, *arguments], self.home / f"{program}.log", cwd=self.home, env=self.environment)
        self.programs.append(self.stack.enter_context(started))

    def is_ready(self):
        for program in self.programs:
            check(program.process.poll() is None, f"{program.log.stem} ended:\n{program.log.read_text()[-2000:]}")
        try:
            return self.kubectl("get", "--raw", "/readyz") == "ok"
        except Failure:
            return False

    def kubectl(self, *arguments):
        return output(["kubectl", *arguments], 60, env=self.environment)

    def apply(self, objects, *arguments):
        file = self.home / "objects.json"
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)}))
        return self.kubectl("apply", "--filename", str(file), *arguments)
