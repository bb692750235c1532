#!/bin/sh
# Installs the files of @HOST@ in /etc/magpie, where only root and the group magpie can read them.
# On a machine that already is this node, it replaces only the certificates. It is safe to repeat.
set -eu

# @FUNCTIONS@

etc=/etc/magpie
identity='@HOST@ of the setup @ID@'
replaced='@REPLACED@'
begin_s='@BEGIN_S@'
end_s='@END_S@'

check() {
    (cd / && runuser -u magpie -- magpie check-config --config $etc/magpie.toml >/dev/null)
}

id magpie >/dev/null 2>&1 || fail "there is no user magpie. Install the package magpiemq first"
if [ "$(date +%s)" -lt "$begin_s" ] || [ "$(date +%s)" -gt "$end_s" ]; then
    fail "the certificates are valid from $(date -u -d "@$begin_s" +%F) to $(date -u -d "@$end_s" +%F), but this machine's date is $(date -u +%F)." \
        "Correct the clock that is wrong, and make new certificates with magpie init --renew if necessary"
fi

if is_default $etc/magpie.toml; then
    if [ -e /var/lib/magpie/FORMAT ] && [ "$(cat $etc/installed 2>/dev/null)" != "$identity" ]; then
        fail "a node has already run on this machine, and its data cannot join this cluster. Stop it, and move the contents of /var/lib/magpie away"
    fi
    [ -d $etc ] || install -d -m 755 $etc
    for file in cluster-secret api-token ca.pem cluster.pem cluster.key server.pem server.key; do
        put 640 magpie $file $etc/$file
    done
    echo "$identity" >$etc/installed
    # This file comes last, so an interrupted installation starts again from the beginning.
    put 640 magpie magpie.toml $etc/magpie.toml
    check
    echo "Installed the files of @HOST@ in $etc."
    exit
fi

[ -e $etc/installed ] || fail "$etc/magpie.toml has been edited. Move it away, and run this script again"
[ "$(cat $etc/installed)" = "$identity" ] || fail "these files are for $identity, but this machine is $(cat $etc/installed)"
for file in $replaced; do
    put 640 magpie "$file" "$etc/$file"
done
check
if systemctl --quiet is-active magpie 2>/dev/null; then
    systemctl reload magpie
fi
echo "Installed $replaced on @HOST@. Its other files are unchanged."
