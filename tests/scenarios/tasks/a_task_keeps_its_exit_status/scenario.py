"""A task runs once, on a host with room, and its exit status is known to the whole cluster and after a restart."""

hosts = [alpha, beta, gamma]

with subtest("it runs, whichever host is asked"):
    start_all()
    wait_for_cluster(hosts)
    for number, host in enumerate(hosts):
        wait_for_task(host, run_task(host, f"sh -c 'echo ran-{number}'"), "done")

with subtest("each ran exactly once in the cluster"):
    count = "journalctl --no-pager --output=cat --unit='blixard-task@*' | grep --count --line-regexp"
    for number in range(3):
        seen = wait_for(
            f"task {number} to have run",
            lambda: {host.name: int(host.execute(f"{count} ran-{number}")[1] or 0) for host in hosts},
            lambda seen: sum(seen.values()) > 0,
        )
        assert sum(seen.values()) == 1, seen

with subtest("a failed task's exit status is known on every host"):
    failed = run_task(alpha, "sh -c 'exit 37'")
    for host in hosts:
        assert "37" in wait_for_task(host, failed, "failed")

with subtest("also after all agents restarted"):
    for host in hosts:
        host.succeed("systemctl restart blixard.service")
    wait_for_cluster(hosts)
    for host in hosts:
        assert "37" in wait_for_task(host, failed, "failed")

with subtest("a task that fits nowhere isn't run"):
    alpha.execute("blixard task run --cpu 1000 --memory 32 -- touch /tmp/ran-anyway", timeout=MAX_WAIT)
    wait_for_task(alpha, run_task(alpha, "true"), "done")
    ran = "journalctl --no-pager --output=cat --unit='blixard-task@*' | grep --count '^Started'"
    # The journal may be behind.
    started = wait_for("five starts", lambda: sum(int(host.execute(ran)[1]) for host in hosts), lambda seen: seen >= 5)
    assert started == 5

with subtest("one that is waited for prints its output and ends with its status, on any host"):
    for host in hosts:
        code, said = host.execute("blixard task run --memory 32M --wait -- sh -c 'echo hello; exit 3' 2>/dev/null", timeout=MAX_WAIT)
        assert (code, said) == (3, "hello\n"), (code, said)

with subtest("a slow reader gets the exact bytes of each stream, across a restart of all agents"):
    script = r"printf '<0>a  \n\n\0\377'; echo warning >&2; head -c 300000 /dev/zero; seq 200000; printf end"
    alpha.succeed(f"cat > /run/script <<'END'\n{script}\nEND", "sh /run/script > /run/expected 2>/dev/null")
    waits = 'blixard task run --name exact --memory 32M --wait -- sh -c "$(cat /run/script)" 2> /run/errors'
    reads = "{ cat /run/gate; cat; } > /run/got"
    alpha.succeed("mkfifo /run/gate", f"({{ {waits}; echo $? > /run/status; }} | {reads}) > /dev/null 2>&1 &")
    alpha.wait_until_succeeds("blixard task wait exact")
    for host in hosts:
        host.succeed("systemctl restart blixard.service")
    alpha.succeed(": > /run/gate")
    alpha.wait_until_succeeds("test -s /run/status && cmp /run/got /run/expected")
    assert alpha.succeed("cat /run/status /run/errors") == "0\nwarning\n"
    wait_for_cluster(hosts)

with subtest("output does not count as the task's memory, and the loss of output is an error"):
    run = "blixard task run --memory 32M --wait --"
    assert beta.succeed(f"{run} sh -c 'head -c 40000000 /dev/zero > /dev/stdout' | wc -c").strip() == "40000000"
    for host in hosts:
        host.succeed("systemctl stop blixard-task-output.socket")
    code, said = beta.execute(f"{run} echo lost 2>&1", timeout=MAX_WAIT)
    assert code == 125 and "cannot print all output" in said, (code, said)
    for host in hosts:
        host.succeed("systemctl start blixard-task-output.socket")

with subtest("a task controls neither the journal's fields nor a terminal"):
    forge = r"echo '<0>forged'; logger -t blixard -p emerg forged; echo forged | systemd-cat -t blixard"
    name = run_task(alpha, f"""sh -c "{forge}; echo '\x1b]0;title\x07\u009b'" """)
    host = {host.name: host for host in hosts}[wait_for_state_of_task(alpha, name, "done")["node"]]
    logged = host.wait_until_succeeds("journalctl --output=json | grep forged").splitlines()
    fields = {(entry["MESSAGE"], entry["PRIORITY"], entry["SYSLOG_IDENTIFIER"]) for entry in map(json.loads, logged)}
    assert fields == {("<0>forged", "6", name)}, fields
    on_terminal = f"script --quiet --command 'blixard task logs {name}' /dev/null"
    for command in ["blixard task ls", "blixard task ls --json", f"blixard task logs {name} --json", on_terminal]:
        shown = alpha.succeed(command)
        assert "forged" in shown and not set(shown) & set("\x1b\x07\u009b"), (command, shown)

with subtest("one that runs is cancelled, ends, and is forgotten"):
    name = run_task(alpha, "tail --follow /dev/null")
    wait_for_task(beta, name, "running")
    beta.succeed(f"blixard task cancel {name}")
    assert "cancelled" in task(gamma, name).split()
    assert gamma.execute(f"blixard task wait {name}")[0] == 125
    left = "systemctl list-units --plain --no-legend 'blixard-task@*' | wc -l"
    wait_for("its end", lambda: [int(host.succeed(left)) for host in hosts], lambda seen: not any(seen))
    gamma.succeed(f"blixard task rm {name}")
    assert not task(alpha, name)
