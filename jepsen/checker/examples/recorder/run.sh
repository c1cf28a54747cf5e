#!/usr/bin/env bash
# Starts the server, records a history and checks it. Arguments go to the server: pass
# --stale-reads to see the check fail. Writes history.jsonl and report/ to the current directory.
set -euo pipefail
here=$(dirname "$0")

exec 3< <(exec python3 "$here/server.py" "$@")
server=$!
trap 'kill "$server"' EXIT
read -r url <&3 # The server prints its URL once it accepts connections.

python3 "$here/recorder.py" "$url"
sixbells-checker check history.jsonl --model kv \
  --html report/timeline.html --junit report/junit.xml ${GITHUB_ACTIONS:+--github}
