"""The procedures of the manual, and container faults."""

import contextlib
import json
import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path

from compose.cluster import (
    HTTP_PORT,
    NODES,
    address,
    assert_voters,
    balances,
    container,
    init,
    leader,
    procedure,
    sh,
    start,
    status,
    step,
    succeeds,
)
from compose.load import Load, paying
from manual import Section
from nodes import get
from support import until


def use_the_tools(load: Load) -> None:
    """The CLI must work as an unprivileged user, on a read-only root file system."""
    section = procedure("Look at the data")
    (commands,) = section.blocks
    list_methods, read, list_commands, inspect_backup = commands.splitlines()
    account = load.acknowledged[0]
    load.verify()

    assert all(name in sh(list_methods) for name in ["write pay", "amount: u64", "read balances"])
    assert json.loads(sh(read))[account] == 1
    assert account in sh(list_commands)
    assert json.loads(sh(inspect_backup))["balances"][account] == 1


def make_a_payment(load: Load) -> None:
    (command,) = Section("Make a payment", "deploy.md").blocks
    # `Load` expects every balance to be 1.
    assert sh(command.replace("/ada/5", "/ada/1")) == "1\n"


def upgrade(load: Load) -> None:
    """Upgrades to a version with a bug, which `skip_a_command` triggers."""
    source = Path("bank.rs")
    before, arm, after = source.read_text().partition("Command::Pay { account, amount } => {\n")
    assert arm, "bank.rs has changed; update the injected bug"
    source.write_text(f'{before}{arm}assert_ne!(account, "poison");\n{after}')
    # As in a release archive, the new source is older than the cached build.
    os.utime(source, (1e9, 1e9))

    # A panic that the leader catches needs no skip.
    template = source.with_name("compose.yaml")
    before, anchor, after = template.read_text().partition("&environment\n")
    assert anchor, "compose.yaml has changed; update the injected setting"
    template.write_text(f'{before}{anchor}  SIXBELLS_CATCH_PANICS: "false"\n{after}')

    def programs() -> set[str]:
        return {sh(f"docker compose exec {node} sha256sum /usr/local/bin/bank") for node in NODES}

    old = programs()
    (commands,) = procedure("Upgrade").blocks
    sh(commands, seconds=3600)
    assert old.isdisjoint(programs()), "a node still runs the old version"


def survive_leader_fault(load: Load, inject: str, heal: str) -> None:
    node = leader()
    sh(inject.format(container=container(node), node=node))
    load.verify([other for other in NODES if other != node])
    sh(heal.format(container=container(node), node=node))


def kill_the_leader(load: Load) -> None:
    survive_leader_fault(load, "docker kill {container}", "docker start {container}")


def pause_the_leader(load: Load) -> None:
    survive_leader_fault(load, "docker pause {container}", "docker unpause {container}")


def disconnect_the_leader(load: Load) -> None:
    survive_leader_fault(
        load,
        "docker network disconnect bank_default {container}",
        "docker network connect --alias {node} bank_default {container}",
    )


def swap_addresses(nodes: Sequence[str]) -> None:
    old = {node: address(node) for node in nodes}
    sh(f"docker compose rm --stop --force {' '.join(nodes)}")

    # Docker assigns the lowest free address, so the order of the starts decides who gets which.
    lowest, *others = sorted(nodes, key=lambda node: socket.inet_aton(old[node]))
    for node in [*others, lowest]:
        sh(f"docker compose up -d {node}")

    new = {node: address(node) for node in nodes}
    swapped = set(new.values()) == set(old.values()) and all(new[node] != old[node] for node in nodes)
    assert swapped, f"the addresses were {old}, and are {new}"


def swap_all_addresses(load: Load) -> None:
    swap_addresses(NODES)


def swap_the_addresses_of_the_followers(load: Load) -> None:
    """The leader keeps running, so it must not rely on addresses that it resolved earlier."""
    survivor = leader()
    swap_addresses([node for node in NODES if node != survivor])


def start_without_bank_2() -> None:
    sh("docker compose up -d --wait bank-0 bank-1")
    assert succeeds("docker compose exec bank-0 getent hosts bank-1")
    assert not succeeds("docker compose exec bank-0 getent hosts bank-2")


def restart_while_a_name_does_not_resolve(load: Load) -> None:
    sh("docker compose down")
    start_without_bank_2()
    load.verify(["bank-0", "bank-1"])
    sh("docker compose up -d --wait")


def replace_a_volume(load: Load) -> None:
    (commands,) = procedure("Replace a volume").blocks
    sh(commands)
    assert_voters(1, 3, 102)


def back_up_and_restore(load: Load) -> None:
    back_up, restore = procedure("Back up and restore").blocks
    before_backup = load.mark()
    sh("docker compose stop bank-0")
    sh(back_up)
    (backup,) = Path().glob("*.backup")
    load.verify(["bank-1", "bank-2"])

    # A backup that fails must not damage the file that `backup` still names.
    sh("docker compose stop")
    _choose_name, save = back_up.split("\n", 1)
    assert not succeeds(f"backup={backup}\n{save}")
    sh("docker compose start")
    load.verify()

    sh(f"backup={backup}\n{restore}")
    assert_voters(1, 2, 3)
    load.write_off(since=before_backup)


def skip_a_command(load: Load) -> None:
    section = procedure("Skip a command")
    (commands,) = section.blocks
    logs = section.inline("docker compose logs")
    setting = re.compile(r"SIXBELLS_SKIP=([\w.@-]*\w)")

    def has_no_backlog(node: str) -> bool:
        if setting.search(sh(f"{logs} {node}")):
            return True
        current = status(node)
        return bool(current["applied"] == current["committed"])

    # The node may stop before it responds.
    with contextlib.suppress(OSError):
        get(f"http://127.0.0.1:{HTTP_PORT[leader()]}/pay/poison/1", data=b"")
    until("a node has panicked", lambda: setting.search(sh(logs)))
    until("no member has a backlog", lambda: all(map(has_no_backlog, NODES)))

    (value,) = set(setting.findall(sh(logs)))
    sh(commands.replace("VALUE", value))
    assert "poison" not in balances("bank-0")


def force_a_recovery(load: Load) -> None:
    section = procedure("Force a recovery")
    (commands,) = section.blocks

    # Make the survivor miss some payments before the other nodes are lost.
    on_survivor = load.mark()
    load.verify()
    sh("docker compose stop bank-0")
    load.verify(["bank-1", "bank-2"])
    sh("docker compose kill bank-1 bank-2 && docker compose start bank-0")

    sh(section.inline("docker compose rm"))
    values: list[str] = []

    def shows_a_value() -> bool:
        # `why` exits with 1 when it finds a problem.
        diagnosis = sh(section.inline("docker compose exec") + " || true")
        values[:] = re.findall(r"SIXBELLS_RECOVER=([\d,]+@\d+\.\d+)", diagnosis)
        return bool(values)

    until("`sixbells why` shows a recovery setting", shows_a_value)
    sh(commands.replace("VALUE", values[0]))
    assert sh("tar tf survivor-*.tar").count("\n") > 1, "the copy of the survivor's data is empty"
    assert_voters(1, 102, 103)
    load.write_off(since=on_survivor)


def form_while_a_name_does_not_resolve(load: Load) -> None:
    sh("docker compose down --volumes")
    start_without_bank_2()
    load.written_off.update(load.acknowledged[:])
    sh("docker compose up -d --wait")
    init()
    assert_voters(1, 2, 3)


# Each scenario starts from the cluster that the previous one leaves.
SCENARIOS = [
    make_a_payment,
    use_the_tools,
    upgrade,
    kill_the_leader,
    pause_the_leader,
    disconnect_the_leader,
    swap_all_addresses,
    swap_the_addresses_of_the_followers,
    restart_while_a_name_does_not_resolve,
    replace_a_volume,
    back_up_and_restore,
    skip_a_command,
    force_a_recovery,
    form_while_a_name_does_not_resolve,
]


def run_scenarios() -> None:
    with step("start"):
        start()

    with paying(clients=4, per_second=20) as load:
        for scenario in SCENARIOS:
            with step(scenario.__name__.replace("_", " ")):
                load.wait_for_progress()
                scenario(load)
                load.verify()
    print(f"{load.mark()} payments acknowledged; failed attempts: {dict(load.errors)}")
