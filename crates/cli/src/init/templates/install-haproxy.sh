#!/bin/sh
# Installs haproxy.cfg for Debian's HAProxy, and reloads it. Established connections stay open. It is safe to repeat.
set -eu

# @FUNCTIONS@

# The processes that serve clients. Each gives up the rights of root only when all of its ports are open.
workers() {
    main=$(systemctl show --value --property MainPID haproxy)
    [ "$main" = 0 ] || grep -ls "^PPid:.$main\$" /proc/[0-9]*/status | xargs --no-run-if-empty grep -Ls '^Uid:.0' || true
}

has_new_worker() {
    workers | grep -qvxF -e "$old_workers"
}

unreachable() {
    awk '$1 == "server" { print $3 }' haproxy.cfg | sort -u | while read -r address; do
        host=$(echo "${address%:*}" | tr -d '[]')
        timeout 3 bash -c ": </dev/tcp/$host/${address##*:}" 2>/dev/null || printf ' %s' "$address"
    done
}

command -v haproxy >/dev/null || fail "install the package haproxy first"
report=$(haproxy -c -f haproxy.cfg 2>&1) || fail "$report"
# HAProxy starts without a node whose name does not resolve, and only warns.
echo "$report" | grep WARNING >&2 || true
put 644 root vanished-nodes.lua /etc/haproxy/vanished-nodes.lua
put_configuration haproxy.cfg /etc/haproxy/haproxy.cfg
old_workers=$(workers)
started=$(date +%s)
# systemd reports a reload as done when it has sent the signal.
if ! { systemctl reload-or-restart haproxy && within 30 has_new_worker; }; then
    journalctl --unit haproxy --since "@$started" --output cat | grep ALERT >&2 || true
    fail "HAProxy does not run with the new configuration. If another program has one of its ports, free the port and run this script again." \
        "A node has port 8883 unless its files come from magpie init --proxy-protocol"
fi
missing=$(unreachable)
if [ -n "$missing" ]; then
    warn "HAProxy on $(uname -n) runs, but cannot reach$missing. Start those nodes, or open those ports for this machine"
else
    echo "HAProxy on $(uname -n) accepts MQTT over TLS on port 8883."
fi
