"""Client certificates that OpenSSL makes, and ports on which a client presents one."""

import hashlib
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path

from doors import Door

from . import programs


@dataclass(frozen=True)
class Certificate:
    file: Path
    key: Path

    def field(self, option: str) -> str:
        """Returns what `openssl x509` prints for an option such as `-serial`."""
        return programs.output(["openssl", "x509", "-in", self.file, "-noout", option]).strip().partition("=")[2]

    @property
    def key_hash(self) -> str:
        der = self.key.with_suffix(".der")
        programs.run(["openssl", "pkey", "-in", self.key, "-pubout", "-outform", "DER", "-out", der])
        return hashlib.sha256(der.read_bytes()).hexdigest()

    def at(self, door: Door) -> Door:
        """Returns the same port for TLS, on which clients present this certificate."""
        context = ssl.create_default_context(cafile=door.ca)
        context.load_cert_chain(self.file, self.key)

        class Presenting(Door):
            def open(self, seconds: float = 10) -> ssl.SSLSocket:
                return context.wrap_socket(socket.create_connection(("127.0.0.1", int(self)), seconds), server_hostname="127.0.0.1")

        return Presenting(door, door.transport, door.ca)


def issue(home: Path, name: str, key: Path | None = None) -> Certificate:
    """Signs a certificate with the CA of `Cluster.listen`, for a new key unless one is given."""
    file = home / f"client-{len(list(home.glob('client-*.pem')))}.pem"
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", file.with_suffix(".key")]
    signing = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE", "-subj", f"/CN={name}"]
    programs.run(["openssl", "req", "-x509", *(["-key", key] if key else new_key), *signing, "-out", file], cwd=home)
    return Certificate(file, key or file.with_suffix(".key"))
