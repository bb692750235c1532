#!/bin/sh
# Waits until @HOST@ is part of its cluster, and pins the cluster id, so that empty disks can never form a new cluster.
# It fails if another node refuses this node's API token.
# With --backups, it also schedules hourly backups of the whole cluster on this machine. It is safe to repeat.
set -eu

# @FUNCTIONS@

configuration=/etc/magpie/magpie.toml
backup_settings=/etc/magpie/backup-hourly.env

ctl() {
    magpie ctl --token-file /etc/magpie/api-token "$@"
}

# Files from before a rotation would give the retired token access to the whole cluster through this node.
compare_token() {
    ca='@CA@'
    nodes=$(ctl --json nodes) || fail "the API token could not be compared with the other nodes. Run this script again"
    urls=$(echo "$nodes" | grep -o '"cluster_addr": *"[^"]*"' | cut -d'"' -f4 | sed 's|^|https://|; s|:[0-9]*$|:9443|')
    [ "$(echo "$urls" | wc -l)" -gt 1 ] || return 0
    is_accepted=
    set -f
    for url in $urls @PUBLIC_URLS@; do
        if said=$(ctl --http "$url" ${ca:+--cafile "$ca"} nodes 2>&1); then
            # The star marks the node that has responded.
            echo "$said" | grep -qF '@HOST@ * ' || is_accepted=yes
        elif echo "$said" | grep -q 'token is missing or wrong'; then
            fail "$url refuses the API token of @HOST@, so one of the two accepts a retired token." \
                "Put the current token into /etc/magpie/api-token on that node, run systemctl reload magpie there, and run this script again"
        fi
    done
    [ -n "$is_accepted" ] ||
        warn "no other node could be reached by HTTPS. If you have rotated the API token, check that /etc/magpie/api-token has the current one"
}

[ $# = 0 ] || [ "$*" = --backups ] || fail "the only option is --backups"
[ "$(cat /etc/magpie/installed 2>/dev/null)" = '@HOST@ of the setup @ID@' ] || fail "this machine is not @HOST@. Run $PWD/install first"

# A standby is never ready for clients.
check=
! grep -q '^ *standby *= *true' $configuration || check=--synced
within 120 magpie health $check >/dev/null 2>&1 || fail "@HOST@ has not become ready. Read its log with journalctl -u magpie. $(magpie health $check 2>&1)"

id=$(ctl --json status | grep -o '"cluster_id": *"[0-9a-f]*"' | head -n 1 | cut -d'"' -f4)
[ -n "$id" ] || fail "magpie ctl status has not reported a cluster id"
if ! grep -q "^ *cluster_id *= *.$id" $configuration; then
    ! grep -q '^ *cluster_id *=' $configuration || fail "set cluster_id in $configuration to \"$id\""
    printf 'cluster_id = "%s"\n\n' "$id" | cat - $configuration | put 640 magpie /dev/stdin $configuration
fi
echo "Pinned @HOST@ to the cluster $id."
compare_token
[ $# -gt 0 ] || exit 0

if ! grep -q '^MAGPIE_API_TOKEN=' $backup_settings; then
    # An interrupted run, or the machine that this one replaces, may have left a key of this name.
    ctl api-key remove '@KEY_NAME@' >/dev/null 2>&1 || true
    key=$(ctl api-key add '@KEY_NAME@' --scope backup 2>/dev/null) || fail "the API key @KEY_NAME@ could not be added. Check magpie ctl alarms"
    printf '\nMAGPIE_API_TOKEN=%s\n' "$key" >>$backup_settings
fi
systemctl --quiet enable --now magpie-backup-hourly.timer
systemctl start magpie-backup-hourly.service
echo "Took a backup to $(sed -n 's/^BACKUP_DESTINATION=//p' $backup_settings), and scheduled one for every hour."
