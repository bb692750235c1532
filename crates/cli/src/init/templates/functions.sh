#!/bin/sh
# The start of each script that runs as root. It replaces the placeholder FUNCTIONS.

fail() {
    echo "$0: $*" >&2
    exit 1
}

warn() {
    echo "$0: warning: $*" >&2
}

# Takes a number of seconds, and a command that is repeated until it succeeds.
within() {
    attempts=$1
    shift
    until "$@"; do
        attempts=$((attempts - 1))
        [ $attempts -gt 0 ] || return 1
        sleep 1
    done
}

# Takes a mode, a group, a file and its destination. A destination with other contents is kept as DESTINATION.~1~ and so on.
put() {
    install -o root -m "$1" -g "$2" "$3" "$4.new"
    if [ -e "$4" ] && ! cmp -s "$4" "$4.new"; then
        cp --preserve --force --backup=numbered "$4" "$4"
    fi
    sync "$4.new"
    mv "$4.new" "$4"
}

# Succeeds if a file is absent, or is still as its Debian package installed it.
is_default() {
    [ ! -e "$1" ] || dpkg-query --show --showformat='${Conffiles}\n' 2>/dev/null | grep -qF " $1 $(md5sum <"$1" | cut -d' ' -f1)"
}

# Installs a configuration file, unless the destination has an operator's changes.
put_configuration() {
    is_default "$2" || cmp -s "$2" "$2.magpie" || cmp -s "$2" "$1" ||
        fail "$2 has been edited. Merge $PWD/$1 into it, or move it away and run this script again"
    put 644 root "$1" "$2"
    cp "$1" "$2.magpie"
}

[ "$(id -u)" = 0 ] || fail "run this script as root"
cd "$(dirname "$0")" || exit
PATH=$PATH:/usr/sbin:/sbin
