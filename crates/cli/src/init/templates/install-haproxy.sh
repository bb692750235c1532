#!/bin/sh
# Installs haproxy.cfg for Debian's HAProxy, and reloads it. Established connections stay open. It is safe to repeat.
set -eu

# @FUNCTIONS@

command -v haproxy >/dev/null || fail "install the package haproxy first"
report=$(haproxy -c -f haproxy.cfg 2>&1) || fail "$report"
# HAProxy starts without a node whose name does not resolve, and only warns.
echo "$report" | grep WARNING >&2 || true
put_configuration haproxy.cfg /etc/haproxy/haproxy.cfg
systemctl reload-or-restart haproxy
echo "HAProxy on $(uname -n) accepts MQTT over TLS on port 8883."
