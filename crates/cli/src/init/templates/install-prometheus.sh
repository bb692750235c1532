#!/bin/sh
# Installs the configuration and the alert rules for Debian's Prometheus, and restarts it. It is safe to repeat.
set -eu

# @FUNCTIONS@

# Sets scrapes to one line for each node that Prometheus has tried since the restart.
has_tried_all() {
    scrapes=$(promtool query instant http://localhost:9090 "up{job='magpie'} and timestamp(up) > $started" 2>&1) &&
        [ "$(echo "$scrapes" | grep -c '^up')" -ge "$(grep -o ':9443' prometheus.yml | wc -l)" ]
}

command -v promtool >/dev/null || fail "install the package prometheus first"
report=$(promtool check config prometheus.yml 2>&1) || fail "$report"
for file in magpie-*; do
    put 644 root "$file" "/etc/prometheus/$file"
done
put_configuration prometheus.yml /etc/prometheus/prometheus.yml
# A reload would end a Prometheus that has only just started.
systemctl restart prometheus
started=$(($(date +%s) + 1))
within 60 has_tried_all || fail "Prometheus has reported no scrapes on port 9090. Another program may have that port. Read its log with journalctl -u prometheus"
missing=$(echo "$scrapes" | sed -n 's/.*instance="\([^"]*\)".* => 0 .*/ \1/p' | tr -d '\n')
if [ -n "$missing" ]; then
    warn "Prometheus on $(uname -n) runs, but cannot scrape$missing. Its page of targets on port 9090 shows why"
else
    echo "Prometheus on $(uname -n) scrapes the nodes. Its alerts are on port 9090."
fi
