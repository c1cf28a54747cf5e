#!/usr/bin/env bash
# Validates the files in this directory. A check is skipped if its tool is missing. To install the
# tools:
#
#   apt-get install systemd prometheus
#   pip install kubernetes-validate check-jsonschema
#
# To test a binary of the example that is already built, pass its absolute path.
set -uo pipefail
cd "$(dirname "$0")" || exit
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
failed=0

has() { command -v "$1" >/dev/null 2>&1; }
skipped() { printf 'skipped  %s: %s is not installed\n' "$1" "$2"; }
check() { # Arguments: a description, then the command to run.
  local what=$1 output
  shift
  if output=$("$@" 2>&1); then
    printf 'ok       %s\n' "$what"
  else
    printf 'FAILED   %s\n%s\n' "$what" "$output"
    failed=1
  fi
}

if has systemd-analyze; then
  for unit in *.service *.timer; do
    # Substitute the binary, which is not installed on this machine.
    sed 's|^ExecStart=[^ ]*|ExecStart=/bin/true|' "$unit" >"$scratch/$unit"
    # Without `--recursive-errors`, systemd-analyze exits with 0 even if it finds errors.
    check "$unit" systemd-analyze verify --man=no --recursive-errors=no "$scratch/$unit"
  done
else
  skipped sixbells.service systemd-analyze
fi

export PYTHONDONTWRITEBYTECODE=1
tests=../../tests/deploy
program=${1:-${CARGO_TARGET_DIR:-../../target}/debug/examples/deploy}
if has cargo && has python3; then
  # `--workspace` reuses the artifacts of `cargo build --workspace --examples`.
  [ $# != 0 ] || check 'the example' cargo build --quiet --workspace --example deploy
  check 'payments: the token, idempotency keys, overflow and a connection flood' python3 "$tests/payments_test.py" "$program"
else
  skipped 'payments' 'cargo or python3'
fi

if has promtool; then
  check alerts.yaml promtool check rules alerts.yaml
  check 'the backup alert' promtool test rules backup-alert-test.yaml
  if has cargo && has python3; then
    check 'every alert fires' python3 "$tests/alerts_test.py" "$program"
  else
    skipped 'every alert fires' 'cargo or python3'
  fi
  # Convert the dashboard's queries to recording rules, so that promtool can check them.
  if has python3; then
    python3 - >"$scratch/queries.yaml" <<'END'
import json

panels = json.load(open("dashboard.json"))["panels"]
queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel["targets"]]
rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
print(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
END
    check 'dashboard.json queries' promtool check rules "$scratch/queries.yaml"
  else
    skipped 'dashboard.json queries' python3
  fi
else
  skipped 'alerts.yaml and dashboard.json' promtool
fi

if has kubernetes-validate; then
  for manifest in kubernetes.yaml network-policy.yaml backup.yaml backup-reader.yaml; do
    check "$manifest" kubernetes-validate --strict "$manifest"
  done
else
  skipped kubernetes.yaml kubernetes-validate
fi

if docker compose version >/dev/null 2>&1; then
  check compose.yaml docker compose -f compose.yaml config -q
elif has check-jsonschema; then
  check compose.yaml check-jsonschema --builtin-schema vendor.compose-spec compose.yaml
else
  skipped compose.yaml 'docker compose or check-jsonschema'
fi

exit "$failed"
