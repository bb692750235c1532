"""The Debian package, the manifests for Kubernetes, the alert rules and the Grafana dashboard, as their users try them.

With --long, the pods are also rolled out. The suite needs Docker, `kubectl`, Prometheus and OpenSSL.
"""
