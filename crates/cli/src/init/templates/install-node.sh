#!/bin/sh
# Installs the files of @HOST@ in /etc/magpie, where only root and the group magpie can read them.
# On a machine that already is this node, it replaces only the certificates. It is safe to repeat.
# It deletes the keys and secrets from a copy of the directory once they are installed.
# With --force, it accepts existing data, and replaces a certificate for clients that it would otherwise keep.
set -eu

# @FUNCTIONS@

etc=/etc/magpie
identity='@HOST@ of the setup @ID@'
replaced='@REPLACED@'
begin_s='@BEGIN_S@'
end_s='@END_S@'
start_again='To erase this node with all its data and start again, run apt purge magpiemq, and install the package again'

check() {
    report=$(cd / && runuser -u magpie -- magpie check-config --config $etc/magpie.toml 2>&1 >/dev/null) || fail "$report"
    # The notes are for operators who upgrade.
    printf '%s' "$report" | grep -v '^note: ' >&2 || true
}

# Nothing else would remove them, neither a rotation nor a purge. The directory of magpie init keeps the originals.
delete_copied_secrets() {
    [ -e ../init.toml ] || rm -f cluster-secret api-token cluster.key server.key || warn "delete the keys and secrets in $PWD"
}

# Succeeds if the node's certificate for clients was not installed by this script, or has already replaced the one in this directory.
has_preferred_certificate() {
    [ -e $etc/server.pem ] && ! cmp -s server.pem $etc/server.pem || return 1
    cmp -s $etc/server.pem $etc/server.pem.magpie || return 0
    for earlier in "$etc"/server.pem.~*~; do
        ! cmp -s server.pem "$earlier" || return 0
    done
    return 1
}

force=$*
[ -z "$force" ] || [ "$force" = --force ] || fail "the only option is --force"
id magpie >/dev/null 2>&1 || fail "there is no user magpie. Install the package magpiemq first"
if [ "$(date +%s)" -lt "$begin_s" ] || [ "$(date +%s)" -gt "$end_s" ]; then
    fail "the certificates are valid from $(date -u -d "@$begin_s" +%F) to $(date -u -d "@$end_s" +%F), but this machine's date is $(date -u +%F)." \
        "Correct the clock that is wrong, and make new certificates with magpie init --renew if necessary"
fi

if [ ! -e cluster.key ]; then
    if [ -n "$force" ] || ! cmp -s cluster.pem $etc/cluster.pem; then
        fail "$PWD no longer has its keys, because they are deleted after an installation. Copy the directory again"
    fi
    echo "The files of @HOST@ are already installed."
    exit
fi

if is_default $etc/magpie.toml; then
    if [ -z "$force" ] && [ -e /var/lib/magpie/FORMAT ] && [ "$(cat $etc/installed 2>/dev/null)" != "$identity" ]; then
        fail "/var/lib/magpie already has data. If you have restored it for this cluster, run this script with --force." \
            "A node that has run alone or in another cluster cannot join. $start_again"
    fi
    if systemctl --quiet is-active magpie 2>/dev/null; then
        fail "the node runs with other settings. Run systemctl stop magpie first"
    fi
    if [ -L api-token ] && [ ! -e ../init.toml ]; then
        fail "api-token and cluster-secret were copied as links. Copy this directory with scp -r, rsync -rL or cp -rL"
    fi
    [ -d $etc ] || install -d -m 755 $etc
    for file in cluster-secret api-token ca.pem cluster.pem cluster.key server.pem server.key; do
        put 640 magpie $file $etc/$file
    done
    cp server.pem $etc/server.pem.magpie
    echo "$identity" >$etc/installed
    # This file comes last, so an interrupted installation starts again from the beginning.
    put 640 magpie magpie.toml $etc/magpie.toml
    check
    delete_copied_secrets
    echo "Installed the files of @HOST@ in $etc."
    exit
fi

[ -e $etc/installed ] || fail "$etc/magpie.toml has been edited. Move it away, and run this script again"
[ "$(cat $etc/installed)" = "$identity" ] || fail "these files are for $identity, but this machine is $(cat $etc/installed). $start_again"
without_server=${replaced% server.pem server.key}
if [ -z "$force" ] && [ "$replaced" != "$without_server" ] && has_preferred_certificate; then
    warn "kept $etc/server.pem, because it was put there by other means, or is newer than these files. To replace it, copy the directory again, and run this script with --force"
    replaced=$without_server
fi
for file in $replaced; do
    put 640 magpie "$file" "$etc/$file"
done
[ "$replaced" = "$without_server" ] || cp server.pem $etc/server.pem.magpie
check
if systemctl --quiet is-active magpie 2>/dev/null; then
    systemctl reload magpie
fi
delete_copied_secrets
if ignored=$(grep -v '^ *#' magpie.toml | grep -vxFf $etc/magpie.toml); then
    warn "$etc/magpie.toml is never replaced, and lacks these lines of $PWD/magpie.toml:$(printf '\n%s' "$ignored")"
fi
echo "Installed $replaced on @HOST@. Its other files are unchanged."
