"""The settings that the chart gives a node, and `magpie check-config` on them."""

import os
import re
import tempfile
import tomllib
from pathlib import Path

from deployment.manifests import config_text, files_of, node_pod, of_kind, variables_of
from kit import ROOT
from kit.programs import output
from report import check

SECRET = "a secret of 32 characters or more"


def config_of(objects):
    return tomllib.loads(config_text(objects))


def check_config(magpie, objects, *flags):
    """Runs check-config with the variables and files of the last pod. A directory stands in for its root."""
    (stateful_set,), pod = of_kind(objects, "StatefulSet"), node_pod(objects)["spec"]
    (container,) = pod["containers"]
    name = f"{stateful_set['metadata']['name']}-{stateful_set['spec']['replicas'] - 1}"
    host = f"{name}.{stateful_set['spec']['serviceName']}"
    certificates = {found["spec"]["secretName"]: found["spec"] for found in of_kind(objects, "Certificate")}
    for secret, certificate in certificates.items():
        check(not secret.endswith("-cluster-tls") or host in certificate["dnsNames"], f"{secret} is not valid for {host}")
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as root:
        def rooted(text):
            return re.sub(r"/(etc|var/lib)/magpie", rf"{root}\g<0>", text)

        for mount in container["volumeMounts"]:
            directory, volume = Path(rooted(mount["mountPath"])), volumes.get(mount["name"], {})
            directory.mkdir(parents=True)
            for file, text in files_of(volume, node_pod(objects), objects).items():
                (directory / file).write_text(rooted(text))
            if "secret" in volume:
                fill_secret(directory, certificates.get(volume["secret"]["secretName"], {"dnsNames": [host], "usages": ["server auth", "client auth"]}))
        defaults = Path(root) / "defaults.toml"
        defaults.write_text(rooted((ROOT / "deploy" / "docker" / "defaults.toml").read_text()))
        variables = {variable: rooted(value) for variable, value in variables_of(container, name, "zone-a", lambda _: SECRET).items()}
        return output([magpie, "check-config", *flags], 60, env={"PATH": os.environ["PATH"], "MAGPIE_DEFAULTS": str(defaults), **variables})


def fill_secret(directory, certificate):
    """Writes the files that cert-manager would issue, a revocation list, and a JWT secret."""
    usages = [usage.replace(" auth", "Auth") for usage in certificate["usages"] if usage.endswith(" auth")]
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "90"]
    output([*request, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt"], 30, cwd=directory)
    output([*request, "-subj", "/CN=node", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key",
            "-addext", "basicConstraints=CA:FALSE", "-addext", f"extendedKeyUsage={','.join(usages)}",
            "-addext", f"subjectAltName=DNS:{',DNS:'.join(certificate['dnsNames'])}"], 30, cwd=directory)
    (directory / "index").touch()
    (directory / "ca.cnf").write_text("[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\ndefault_crl_days = 30\n")
    # Each Secret has another CA, so the list must be of one that has another name.
    output([*request, "-subj", "/CN=intermediate", "-keyout", "crl.key", "-out", "crl.crt"], 30, cwd=directory)
    output(["openssl", "ca", "-config", "ca.cnf", "-cert", "crl.crt", "-keyfile", "crl.key", "-gencrl", "-out", "ca.crl"], 30, cwd=directory)
    (directory / "secret").write_text(SECRET)
