#!/bin/sh
# Waits until @HOST@ is part of its cluster, and pins the cluster id, so that empty disks can never form a new cluster.
# With --backups, it also schedules hourly backups of the whole cluster on this machine. It is safe to repeat.
set -eu

# @FUNCTIONS@

configuration=/etc/magpie/magpie.toml
backup_settings=/etc/magpie/backup-hourly.env

ctl() {
    magpie ctl --token-file /etc/magpie/api-token "$@"
}

[ $# = 0 ] || [ "$*" = --backups ] || fail "the only option is --backups"
[ "$(cat /etc/magpie/installed 2>/dev/null)" = '@HOST@ of the setup @ID@' ] || fail "this machine is not @HOST@. Run $PWD/install first"

attempts=120
until reason=$(magpie health 2>&1); do
    attempts=$((attempts - 1))
    [ $attempts -gt 0 ] || fail "@HOST@ has not become ready. Read its log with journalctl -u magpie. $reason"
    sleep 1
done

id=$(ctl --json status | grep -o '"cluster_id": *"[0-9a-f]*"' | head -n 1 | cut -d'"' -f4)
[ -n "$id" ] || fail "magpie ctl status has not reported a cluster id"
if ! grep -q "^ *cluster_id *= *.$id" $configuration; then
    ! grep -q '^ *cluster_id *=' $configuration || fail "set cluster_id in $configuration to \"$id\""
    printf 'cluster_id = "%s"\n\n' "$id" | cat - $configuration | put 640 magpie /dev/stdin $configuration
fi
echo "Pinned @HOST@ to the cluster $id."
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
