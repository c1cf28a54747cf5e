"""Tries each alert on what a cluster really serves: alerts-test.py PROGRAM, with a build of the example `deploy`.

It starts three nodes on this machine, pays something, and reads their metrics: once as the nodes serve them, and once as the
service's own recorder does. For each alert, it lets the fault change some of these series, and promtool says whether the alert fires.
Without a fault, none may.
"""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import urllib.request

from nodes import get, running, until

GROWS = "0+600x60"
LATENCY = r'(_bucket\{.*le="(10|\+Inf)"|\{.*quantile="0.99")'

# A node in eventual mode has these, and a node in strong mode only names them.
TENTATIVE = 'sixbells_eventual_tentative_operations{instance="1"}'
PROMISE_AGE = 'sixbells_eventual_promise_age_seconds{instance="1", peer="2"}'
# A node with certificates has this, and a node with a secret only names it.
EXPIRY = 'sixbells_certificate_expiry_time_seconds{instance="1"}'

# What each fault does to the series that match, from minute to minute.
FAULTS = {
    "SixbellsNoLeader": {"sixbells_raft_has_leader": "0x60"},
    "SixbellsTooFewMembers": {r'up\{.*instance="[12]"': "0x60"},
    "SixbellsNotFormed": {"sixbells_raft_term": "0x60"},
    "SixbellsWritesFail": {"sixbells_raft_proposals_total": GROWS, "sixbells_raft_proposals_failed_total": "0+20x60"},
    "SixbellsManyWritesFail": {"sixbells_raft_proposals_total": GROWS, "sixbells_raft_proposals_failed_total": "0+60x60"},
    "SixbellsOverloaded": {"sixbells_overloaded_total": GROWS},
    "SixbellsRetryStorm": {"sixbells_client_requests_total": GROWS, "sixbells_client_retries_total": "0+300x60"},
    "SixbellsMemberDown": {r'up\{.*instance="2"': "0x60"},
    "SixbellsNodeStopped": {"sixbells_alive": "0x60"},
    "SixbellsRestartsAgainAndAgain": {"sixbells_start_time_seconds": "1+60x60"},
    "SixbellsMemberWithoutLeader": {r'sixbells_raft_has_leader\{.*instance="2"': "0x60"},
    "SixbellsMemberNotReady": {r'sixbells_ready\{.*instance="2"': "0x60"},
    "SixbellsMemberBehind": {r'sixbells_raft_replication_lag_entries\{.*peer="2"': "20000x60"},
    "SixbellsElections": {"sixbells_raft_term": "1+1x60"},
    "SixbellsNothingBecomesFinal": {TENTATIVE: "7x60", PROMISE_AGE: "0+60x60"},
    "SixbellsTooMuchIsTentative": {TENTATIVE: "90000x60"},
    "SixbellsBranchNotReady": {"sixbells_ready": "0x60", PROMISE_AGE: "0x60"},
    "SixbellsSlowDisk": {"sixbells_log_sync_seconds" + LATENCY: GROWS},
    "SixbellsVerySlowDisk": {"sixbells_log_sync_seconds" + LATENCY: GROWS},
    "SixbellsSlowWrites": {"sixbells_raft_commit_duration_seconds" + LATENCY: GROWS},
    "SixbellsSlowNetwork": {'sixbells_rpc_duration_seconds(?=.*rpc="append")' + LATENCY: GROWS},
    "SixbellsDiskFull": {"sixbells_disk_free_bytes": "1000000000x60"},
    "SixbellsDiskFills": {"sixbells_disk_free_bytes": "9000000000-100000000x60"},
    "SixbellsNoSnapshot": {"sixbells_raft_applied_index": "900000x60"},
    "SixbellsWarnings": {"sixbells_warnings": "1x60"},
    "SixbellsCallersRefused": {r'sixbells_connections_refused_total\{.*reason="unproven"': GROWS},
    "SixbellsCertificateExpires": {EXPIRY: "7200x60"},
}
# Recorders have these only once something has happened. Nodes always name them.
LATER = {
    "sixbells_raft_proposals_failed_total": 'reason="unknown"',
    "sixbells_overloaded_total": 'reason="requests"',
    "sixbells_client_requests_total": 'op="write", outcome="ok"',
    "sixbells_client_retries_total": "",
    "sixbells_connections_refused_total": 'reason="unproven"',
}


def series(text, instance):
    """Each series of a scrape with its value, as Prometheus keeps it."""
    found = {}
    for line in text.splitlines():
        if line.startswith("sixbells_"):
            name, labels, value = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line).groups()
            found[f'{name}{{instance="{instance}"{", " + labels if labels else ""}}}'] = value
    return found


def scrapes(program, dir):
    """What all nodes serve: at `ADMIN`, and at `HTTP` with the service's recorder."""
    with running(program, dir) as cluster:
        listen, admin, http = cluster.listen, cluster.admin, cluster.http
        assert get(f"http://{http[0]}/pay/ada/5", data=b"") == "5\n"
        # The page goes on where it was, also at another node.
        with urllib.request.urlopen(f"http://{http[1]}/changes", timeout=10) as page:
            assert page.readline() == b"event: all\n"
            get(f"http://{http[2]}/pay/ada/2", data=b"")
            while page.readline() != b"event: change\n":
                pass
        # A caller without the secret.
        host, port = listen[0].split(":")
        with socket.create_connection((host, int(port))) as stranger:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            stranger.recv(1)
        refused = 'sixbells_connections_refused_total{reason="unproven"}'
        until("a caller was refused", lambda: refused in get(f"http://{admin[0]}/metrics"))
        for name in (TENTATIVE, PROMISE_AGE, EXPIRY):
            assert f"# TYPE {name.split('{')[0]} gauge" in get(f"http://{admin[0]}/metrics"), f"no node names {name}"
        # The gauges of a recorder are a second old.
        until("the recorder knows that all is well", lambda: all("\nsixbells_ready 1" in get(f"http://{each}/metrics") for each in http))
        return {
            what: {name: value for at in range(3) for name, value in series(get(f"http://{addrs[at]}/metrics"), at + 1).items()}
            for what, addrs in {"the node": admin, "the service's recorder": http}.items()
        }


def with_fault(served, known, fault):
    """The series of a cluster in which something is wrong."""
    found = {name: f"{value}x60" for name, value in served.items()}
    found |= {f'up{{instance="{instance}"}}': "1x60" for instance in (1, 2, 3)}
    for name, labels in LATER.items():
        if not any(each.startswith(name) for each in found):
            assert any(each.startswith(name) for each in known), f"no node serves {name}"
            found[f'{name}{{instance="1"{", " + labels if labels else ""}}}'] = "0x60"
    for pattern, values in fault.items():
        matching = [pattern] if pattern in (TENTATIVE, PROMISE_AGE, EXPIRY) else [name for name in found if re.match(pattern, name)]
        assert matching, f"no node serves {pattern}"
        found |= dict.fromkeys(matching, values)
    return found


def main():
    rules = os.path.abspath("alerts.yaml")
    with open(rules) as file:
        text = file.read()
    alerts, asked = re.findall(r"- alert: (\w+)", text), set(re.findall(r"\b(?:sixbells_\w+|up)\b", text))
    assert set(alerts) == set(FAULTS), f"alerts without a fault, or the reverse: {set(alerts) ^ set(FAULTS)}"
    with tempfile.TemporaryDirectory() as dir:
        both = scrapes(os.path.abspath(sys.argv[1]), dir)
        for what, served in both.items():
            input, expected = [], []
            for alert, fault in {"": {}, **FAULTS}.items():
                job = f"sixbells-{alert or 'well'}"
                for name, values in with_fault(served, both["the node"], fault).items():
                    if name.split("{")[0] in asked:
                        input.append({"series": name.replace("{", f'{{job="{job}", ', 1), "values": values})
                firing = f'count(ALERTS{{alertstate="firing", job="{job}"{f", alertname=~{json.dumps(alert)}" if alert else ""}}}) > bool 0'
                samples = [{"labels": "{}", "value": 1}] if alert else []
                expected.append({"expr": firing, "eval_time": "50m", "exp_samples": samples})
            test = {"rule_files": [rules], "evaluation_interval": "1m"}
            test["tests"] = [{"interval": "1m", "input_series": input, "promql_expr_test": expected}]
            path = os.path.join(dir, "test.json")
            with open(path, "w") as file:
                json.dump(test, file)
            tried = subprocess.run(["promtool", "test", "rules", path], check=False, capture_output=True, text=True)
            if tried.returncode:
                sys.exit(f"with the metrics of {what}:\n{tried.stdout}{tried.stderr}")


main()
