"""The Helm chart: its schema, its equality with the plain manifests, its settings in `check-config`, its use as a dependency, and its alerts.

The suite also runs a backup and a restore in IPv6 pods without a kubelet, compares the backup schedules of all kinds of installation, and runs
`deploy/release/publish` with mocks. It needs root, `ip`, Helm, `kubectl`, `docker-compose`, `promtool`, `age` and OpenSSL, but no Docker daemon.

With --long, Helm 3 and 4 also install and upgrade the chart against the servers of Kubernetes, which `micromamba` installs. The suite `kubernetes` has real pods.
"""
