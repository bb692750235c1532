#!/bin/sh
# Runs `magpie ctl` with this cluster's CA and API token, at the first node that answers. --http selects another node.
set -euf

directory=$(dirname "$(realpath "$0")")
ca='@CA@'
urls='@URLS@'
for url in $urls; do
    if magpie health --live --http "$url" ${ca:+--cafile "$directory/$ca"} >/dev/null 2>&1; then
        break
    fi
done
# If no node has answered, the command reports the error of the last one.
MAGPIE_HTTP_LISTEN=$url MAGPIE_API_TOKEN_FILE=$directory/api-token exec magpie ctl ${ca:+--cafile "$directory/$ca"} "$@"
