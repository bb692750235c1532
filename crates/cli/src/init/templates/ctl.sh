#!/bin/sh
# Runs `magpie ctl` with this cluster's CA and API token, at the first node that answers.
# --http, --cafile, --token-file, MAGPIE_API_TOKEN and MAGPIE_API_TOKEN_FILE take precedence.
set -euf

directory=$(dirname "$(realpath "$0")")
ca='@CA@'
ca=${ca:+$directory/$ca}
urls='@URLS@'
has_credential=${MAGPIE_API_TOKEN+yes}${MAGPIE_API_TOKEN_FILE+yes}
has_cafile=
has_target=
command=

option=
for word; do
    # An option and its value are matched in the form --option=value.
    word=$option$word
    option=
    case $word in
    --http | --cafile | --token-file) option=$word= ;;
    --http=*) urls=${word#*=} has_target=yes ;;
    --cafile=*) ca=${word#*=} has_cafile=yes ;;
    --token-file=*) has_credential=yes ;;
    --node | --node=* | --all-nodes | --pid | --pid=* | --help | -h) has_target=yes ;;
    -*) ;;
    *) command=${command:-$word} ;;
    esac
done
case $command in
drain | undrain | reload)
    if [ -z "$has_target" ]; then
        echo "$0: $command needs --node NODE, because this script talks to whichever node answers first" >&2
        exit 2
    fi
    ;;
esac

[ -n "$has_credential" ] || export MAGPIE_API_TOKEN_FILE="$directory/api-token"
# If no node answers, the command reports the error of the last one.
for url in $urls; do
    export MAGPIE_HTTP_LISTEN="$url"
    magpie health --live --http "$url" ${ca:+--cafile "$ca"} >/dev/null 2>&1 || continue
    if [ -z "$has_credential" ] && magpie ctl ${ca:+--cafile "$ca"} nodes 2>&1 >/dev/null | grep -q 'token is missing or wrong'; then
        echo "$0: $url refuses the token in $directory/api-token. If you have rotated the token, put the new one into that file" >&2
        exit 1
    fi
    break
done
[ -z "$has_cafile" ] || ca=
exec magpie ctl ${ca:+--cafile "$ca"} "$@"
