"""Runs the queue example as three processes, and calls it from Python and from a browser.

Usage: queue_test.py QUEUE_BINARY KILLS BROWSER NGINX TOOLS

TOOLS is the folder of the programs in requirements.txt, whose Python must run this script. An empty
BROWSER, NGINX or TOOLS skips the checks that need it.
"""

import concurrent.futures
import contextlib
import functools
import http.client
import http.server
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

QUEUE, KILLS, BROWSER, NGINX, TOOLS = sys.argv[1:]
ROOT = Path(__file__).resolve().parents[2]
WORKER = ROOT / "examples/queue_worker.py"
RPC, ADMIN, HTTP = ([f"127.0.0.1:{base + node}" for node in range(3)] for base in (3710, 3720, 3730))
PROXY = "127.0.0.1:3740"
ENDPOINTS = [PROXY] if NGINX else HTTP
call = functools.partial(runpy.run_path(str(WORKER))["call"], ENDPOINTS)

cleanup = contextlib.ExitStack()
work = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))


def spawn(command: list[str], env: dict[str, str] | None = None, output: str = "log") -> "subprocess.Popen[bytes]":
    with (work / output).open("a") as file:
        process = cleanup.enter_context(subprocess.Popen(command, env=env, stdout=file))
    cleanup.callback(process.kill)
    return process


def start(node: int) -> "subprocess.Popen[bytes]":
    env = {
        "SIXBELLS_DATA_DIR": str(work / str(node)),
        "SIXBELLS_REPLICAS": ",".join(RPC),
        "SIXBELLS_ADVERTISE": RPC[node],
        "SIXBELLS_ADMIN": ADMIN[node],
        "HTTP": HTTP[node],
    }
    return spawn([QUEUE], env)


def start_nginx() -> None:
    """Runs the example's configuration. It also serves `work` as /test/, and logs those requests."""
    config = (ROOT / "examples/queue_nginx.conf").read_text()
    for port, addr in enumerate([PROXY, *HTTP], 8030):
        config = config.replace(f"127.0.0.1:{port}", addr)
    config = config.replace("location / {", f"location /test/ {{ alias {work}/; access_log requests; }} location / {{")
    paths = " ".join(f"{kind}_temp_path {kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    (work / "nginx.conf").write_text(
        f"daemon off; master_process off; pid pid; error_log errors; events {{}} http {{ access_log off; {paths} {config} }}"
    )
    spawn([NGINX, "-p", str(work), "-e", "errors", "-c", "nginx.conf"])
    until("nginx serves the listing", lambda: "lease" in get(PROXY, "/api/"))


def browser_command(url: str, *options: str) -> list[str]:
    offline = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    return [BROWSER, "--headless", "--no-sandbox", f"--user-data-dir={work}/browser", *offline, *options, url]


def get(addr: str, path: str) -> str:
    connection = http.client.HTTPConnection(addr, timeout=10)
    with contextlib.closing(connection), contextlib.suppress(OSError):
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    return ""


def metrics(node: int) -> str:
    return get(ADMIN[node], "/metrics")


def until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}"
        time.sleep(0.05)


def finished_jobs() -> list[str]:
    return [line for file in work.glob("worker*") for line in file.read_text().split("\n")[:-1]]


def listens(address: str) -> bool:
    host, port = address.rsplit(":", 1)
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def wait_until_ready() -> None:
    until("all nodes are ready", lambda: all("sixbells_ready 1" in metrics(node) for node in range(3)))
    # A node can be ready before its application has opened the HTTP port.
    until("all HTTP ports are open", lambda: all(map(listens, HTTP)))


def find_leader() -> int:
    leaders: list[int] = []

    def has_leader() -> bool:
        leaders.extend(node for node in range(3) if "sixbells_raft_is_leader 1" in metrics(node))
        return bool(leaders)

    until("a node leads", has_leader)
    return leaders[0]


def wait_for_progress() -> None:
    wait_until_ready()
    goal = len(finished_jobs()) + 50
    until("the workers make progress", lambda: len(finished_jobs()) >= goal)


def sigterm_ends_a_replica_that_waits_for_its_peers() -> None:
    node = start(0)
    until("the admin port is open", lambda: metrics(0))
    node.terminate()
    assert node.wait(30) == 0


def a_worker_keeps_waiting_after_a_409() -> None:
    wait_until_ready()
    lease = {"secs": 300, "nanos": 0}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        waiter = pool.submit(call, "take?turn=1s", lease=lease)
        try:
            # This longer wait outlasts the worker's first one.
            with contextlib.closing(http.client.HTTPConnection(HTTP[0], timeout=30)) as connection:
                connection.request("POST", "/api/take?turn=2s", json.dumps({"lease": lease}))
                assert connection.getresponse().status == 409
        finally:
            job = call("put", work="late")
        assert waiter.result() == {"id": job, "attempt": 1, "work": "late"}
    assert call("finish", id=job, attempt=1)
    print("a worker kept waiting after a 409")


def no_job_is_claimed_twice_or_lost(nodes: "list[subprocess.Popen[bytes]]", kills: int) -> None:
    workers = [spawn([sys.executable, str(WORKER), *ENDPOINTS], output=f"worker{n}") for n in range(4)]
    jobs: list[int] = []
    stop = threading.Event()

    def produce() -> None:
        while not stop.is_set():
            jobs.append(call("put", work="work"))

    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as on_exit:
        on_exit.callback(stop.set)
        producers = [pool.submit(produce) for _ in range(2)]
        for _ in range(kills):
            wait_for_progress()
            leader = find_leader()
            nodes[leader].kill()
            nodes[leader].wait()
            nodes[leader] = start(leader)
        for node in range(3):  # a rolling restart
            wait_for_progress()
            nodes[node].terminate()
            assert nodes[node].wait(30) == 0
            nodes[node] = start(node)
        wait_for_progress()
    for producer in producers:
        producer.result()

    until("all jobs are finished", lambda: len(finished_jobs()) >= len(jobs))
    finished = [json.loads(line) for line in finished_jobs()]
    # A repeated `put` would add a job whose ID no producer has received.
    assert sorted(jobs) == sorted(job["id"] for job in finished) == sorted(set(jobs))
    assert call("peek") is None
    assert all(job["attempt"] == 1 and job["finished"] for job in finished)
    print(f"each of {len(jobs)} jobs was claimed once")
    for worker in workers:
        worker.kill()
        worker.wait()


def a_generated_client_survives_the_leader(nodes: "list[subprocess.Popen[bytes]]") -> None:
    (work / "openapi.json").write_text(get(HTTP[0], "/api/openapi.json"))
    run = functools.partial(subprocess.run, cwd=work, env={"PATH": TOOLS, "LANG": "C.UTF-8"}, check=True)
    run(["openapi-spec-validator", "openapi.json"])
    run(["openapi-python-client", "generate", "--path=openapi.json", "--meta=none", "--fail-on-warning"])
    sys.path.append(str(work))
    manual: dict[str, Any] = {}
    exec((ROOT / "docs/http.md").read_text().split("```python")[1].split("```")[0], manual)  # noqa: S102

    jobs: list[int] = []
    stop = threading.Event()

    def run_jobs() -> None:
        while not stop.is_set():
            jobs.append(manual["run_one_job"](HTTP))

    def wait_for_jobs() -> None:
        goal = len(jobs) + 5
        until("the generated client makes progress", lambda: len(jobs) >= goal or worker.done())

    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as on_exit:
        on_exit.callback(stop.set)
        worker = pool.submit(run_jobs)
        wait_for_jobs()
        leader = find_leader()
        nodes[leader].kill()
        nodes[leader].wait()
        wait_for_jobs()
        nodes[leader] = start(leader)
    worker.result()
    wait_until_ready()

    # A repeated `put` would leave a job in the queue, and a repeated `take` would lose one.
    assert all(jobs) and jobs == sorted(set(jobs)), jobs
    client = manual["Client"](f"http://{HTTP[0]}/api")
    response = importlib.import_module("queue_client.api.queries.peek").sync_detailed(client=client)
    assert (response.status_code, response.parsed) == (200, None)

    # The queue is empty, so the manual's helper gets a 409, and must resend until a job arrives.
    statuses: list[int] = []

    def put_after_409(response: Any) -> None:
        statuses.append(response.status_code)
        if statuses == [409]:
            manual["write"]([client], manual["put"], manual["PutBody"](work="late"))

    waiter = manual["Client"](f"http://{HTTP[0]}/api", httpx_args={"event_hooks": {"response": [put_after_409]}})
    body = manual["TakeBody"](lease=manual["Duration"](secs=300, nanos=0))
    job = manual["write"]([waiter], manual["take"], body, turn="1s")
    assert statuses[0] == 409 and job.work == "late", statuses
    assert manual["write"]([client], manual["finish"], manual["FinishBody"](id=job.id, attempt=job.attempt))
    print(f"a generated client ran {len(jobs)} jobs across a leader kill")


def a_foreign_page_cannot_write() -> None:
    # The hand-written route has no protection, so its job proves that the page has run.
    (work / "index.html").write_text(f"""<script type="module">
        const body = JSON.stringify({{ work: "foreign" }});
        for (const mode of ["cors", "no-cors"])
          for (const type of ["text/plain", "application/json", "text/plain; application/json"])
            await fetch("http://{HTTP[0]}/api/put", {{ method: "POST", mode, body, headers: {{ "Content-Type": type }} }})
              .catch(() => {{}});
        await fetch("http://{HTTP[0]}/put/done", {{ method: "POST", mode: "no-cors" }});
        </script>""")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(work))
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    command = browser_command(f"http://127.0.0.1:{server.server_port}/", "--dump-dom", "--virtual-time-budget=60000")
    subprocess.run(command, capture_output=True, timeout=120, check=True)
    assert call("take", lease={"secs": 300, "nanos": 0})["work"] == "done"
    print("a foreign page could not write")


def nginx_passes_events_and_limits_only_the_named_query() -> None:
    with contextlib.ExitStack() as on_exit:
        for status in [200] * 16 + [503]:
            watch = on_exit.enter_context(contextlib.closing(http.client.HTTPConnection(PROXY, timeout=30)))
            watch.request("GET", "/api/peek/watch")
            events = on_exit.enter_context(watch.getresponse())
            assert events.status == status
            assert status != 200 or events.readline() == b"data: null\n"
        assert call("finish", id=0, attempt=0) is False
    until("the watches are closed", lambda: get(PROXY, "/api/peek") == "null\n")
    print("nginx served 16 watches, and refused the next")


def an_event_source_outlasts_outages(nodes: "list[subprocess.Popen[bytes]]") -> None:
    from_manual = (ROOT / "docs/http.md").read_text().split("```js")[1].split("```")[0]
    (work / "watch.html").write_text(f"""<script>{from_manual}
        const report = (event) => fetch(`/test/log?${{event}}`, {{ method: "HEAD", cache: "no-store" }});
        watch("/api/peek/watch", (job) => report(`reopened-${{job?.[0]}}`));
        const plain = new EventSource("/api/peek/watch");
        plain.onmessage = (event) => report(`plain-${{JSON.parse(event.data)?.[0]}}`);
        plain.onerror = () => plain.readyState === EventSource.CLOSED && report("closed");
        plain.addEventListener("failure", () => report("failure"));
        </script>""")
    command = browser_command(f"http://{PROXY}/test/watch.html")
    browser = cleanup.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True))
    cleanup.callback(os.killpg, browser.pid, signal.SIGKILL)

    def count(event: str) -> int:
        return (work / "requests").read_text().count(f"?{event} ")

    def a_new_job_reaches(*sources: str) -> None:
        job = call("put", work="watched")
        until(f"{sources} see job {job}", lambda: all(count(f"{source}-{job}") for source in sources))
        call("take", lease={"secs": 3600, "nanos": 0})

    def kill_until(size: int, event: str, times: int) -> None:
        for node in nodes[:size]:
            node.kill()
            node.wait()
        until(f"the page reports {event}", lambda: count(event) >= times)
        nodes[:size] = map(start, range(size))

    a_new_job_reaches("plain", "reopened")

    # The first failure may end an open stream, but the second answers a reconnection.
    kill_until(2, "failure", count("failure") + 2)
    a_new_job_reaches("plain", "reopened")

    kill_until(3, "closed", 1)
    a_new_job_reaches("reopened")
    wait_until_ready()
    print("an EventSource outlasted a loss of quorum, and was reopened after a 502")


def sigterm_ends_a_node_with_a_paused_caller_and_a_watch(node: "subprocess.Popen[bytes]") -> None:
    watch = http.client.HTTPConnection(HTTP[0], timeout=30)
    with socket.create_connection((watch.host, watch.port)) as paused:
        paused.sendall(b"POST /api/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n")
        watch.request("GET", "/api/peek/watch")
        events = watch.getresponse()
        node.terminate()
        assert node.wait(30) == 0
        assert b"event: failure" in events.read()


with cleanup:
    sigterm_ends_a_replica_that_waits_for_its_peers()
    cluster = [start(node) for node in range(3)]
    if NGINX:
        start_nginx()
    a_worker_keeps_waiting_after_a_409()
    no_job_is_claimed_twice_or_lost(cluster, int(KILLS))
    if TOOLS:
        a_generated_client_survives_the_leader(cluster)
    if NGINX:
        nginx_passes_events_and_limits_only_the_named_query()
    if BROWSER:
        a_foreign_page_cannot_write()
    if BROWSER and NGINX:
        an_event_source_outlasts_outages(cluster)
    sigterm_ends_a_node_with_a_paused_caller_and_a_watch(cluster[0])
