"""The guide to Kubernetes on a real one with five hosts: the chart and the plain manifests, under QoS 1 load.

The suite is in the long tier. It needs root and cgroups v1; containerd, runc, the CNI plugins, conntrack, iptables, socat, gcc and OpenSSL; and
`micromamba`, which installs Kubernetes, etcd and CoreDNS. It has no load balancer, storage driver or IPv6, and enforces no network policy.
"""
