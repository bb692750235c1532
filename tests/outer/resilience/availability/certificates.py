"""A cluster with an RSA certificate, for clients and between its nodes."""

from kit import programs
from kit.cluster import Cluster, free_ports


def secure(cluster: Cluster, between_nodes: bool = True) -> list[int]:
    """Call it before the start. Returns the port for TLS of each node; `ca.pem` in the cluster's home has signed the certificate."""
    make = "openssl req -x509 -newkey rsa:2048 -nodes -days 30"
    names = ",".join(f"IP:{host}" for host in {node.host for node in cluster.nodes})
    leaf = f"-CA ca.pem -CAkey ca.key -addext subjectAltName={names} -addext basicConstraints=CA:FALSE"
    for command in (f"{make} -subj /CN=ca -keyout ca.key -out ca.pem", f"{make} -subj /CN=node -keyout node.key -out node.pem {leaf}"):
        programs.run(command.split(), cwd=cluster.home)
    files = {"tls-cert": "node.pem", "tls-key": "node.key"}
    if between_nodes:
        files |= {"cluster-tls-cert": "node.pem", "cluster-tls-key": "node.key", "cluster-tls-ca": "ca.pem"}
    ports = [free_ports(1) for _ in cluster.nodes]
    for node, port in zip(cluster.nodes, ports):
        node.arguments += [f"--mqtts-listen={node.host}:{port}", *(f"--{flag}={cluster.home / name}" for flag, name in files.items())]
    return ports
