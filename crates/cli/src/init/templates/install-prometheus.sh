#!/bin/sh
# Installs the configuration and the alert rules for Debian's Prometheus, and restarts it. It is safe to repeat.
set -eu

# @FUNCTIONS@

command -v promtool >/dev/null || fail "install the package prometheus first"
report=$(promtool check config prometheus.yml 2>&1) || fail "$report"
for file in magpie-*; do
    put 644 root "$file" "/etc/prometheus/$file"
done
put_configuration prometheus.yml /etc/prometheus/prometheus.yml
# A reload would end a Prometheus that has only just started.
systemctl restart prometheus
echo "Prometheus on $(uname -n) scrapes the nodes. Its alerts are on port 9090."
