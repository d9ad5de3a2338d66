"""A VM's log and console are available on any host, and continue when the VM moves."""

hosts = [alpha, beta, gamma]


def lines(host, arguments):
    """Returns the lines that the command prints, each with its host."""
    printed = host.succeed(f"blixard logs {arguments} --json", timeout=MAX_WAIT).splitlines()
    return [json.loads(line) for line in printed]


with subtest("a host that does not run the VM prints the guest's output"):
    start_all()
    wait_for_cluster(hosts)
    first = wait_for_vm(hosts, "web-0")
    [reader, other] = [host for host in hosts if host is not first]
    seen = wait_for("lines", lambda: lines(reader, "web"), lambda seen: any("Started" in line["text"] for line in seen))
    assert {(line["instance"], line["node"]) for line in seen} == {("web-0", first.name)}, seen
    assert lines(reader, "web-0 -n 1") == lines(reader, "web-0 --since 1h -n 1") == lines(reader, "web-0 --since 1h")[-1:]
    assert f"web-0 on {first.name}  " in reader.succeed("blixard logs web-0")
    assert "there is no VM nobody" in reader.fail("blixard logs nobody 2>&1")

with subtest("several users share a console, and their input reaches the guest"):
    for host in [reader, first]:
        host.succeed(
            "mkfifo /run/keys",
            "systemd-run --unit console --property StandardOutput=file:/run/seen sh -c 'blixard console web-0 <> /run/keys'",
        )
    reader.succeed("echo 'echo $((6 * 7))$((6 * 7))' > /run/keys")
    for host in [reader, first]:
        wait_for("what the guest answers", lambda: host.succeed("cat /run/seen"), lambda seen: "4242" in seen)
    assert any("4242" in line["text"] for line in lines(reader, "web-0")), "the log has all of it"
    reader.succeed("printf '\\035' > /run/keys")
    reader.wait_until_fails("systemctl is-active console")

with subtest("consoles survive a restart of their service"):
    first.succeed("systemctl kill --signal=KILL blixard-consoles")
    again = "echo 'echo $((6 * 8))$((6 * 8))' | blixard console web-0 | grep --text 4848"
    first.wait_until_succeeds(again, timeout=MAX_WAIT)

with subtest("a guest port is reachable through the cluster, and the access is recorded"):
    asked = reader.succeed("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | blixard way web-0 80")
    assert "web-0 answers" in asked, asked
    assert "cannot connect to web-0 at" in reader.fail("blixard way web-0 81 2>&1 < /dev/null")
    uses = json.loads(reader.succeed("blixard top --json"))
    assert {host["name"] for host in uses["hosts"]} == {"alpha", "beta", "gamma"}
    [vm] = uses["vms"]
    assert (vm["name"], vm["node"]) == ("web-0", first.name) and vm["receivedBytesPerSecond"] is not None, vm

with subtest("the cluster logs in to its guests, with a key for each start"):
    assert reader.succeed("blixard ssh web-0 hostname", timeout=MAX_WAIT) == "web-0\n"
    assert reader.succeed("blixard vm exec web-0 -- hostname", timeout=MAX_WAIT) == "web-0\n"
    assert reader.execute("blixard ssh web-0 'exit 7'", timeout=MAX_WAIT)[0] == 7
    assert first.succeed("blixard ssh root@web -- cat /etc/passwd", timeout=MAX_WAIT).startswith("root:")
    assert reader.fail("ls /run/blixard/vms/*.login 2>&1")

with subtest("a followed log continues after the VM moves"):
    reader.succeed("systemd-run --unit follow --property StandardOutput=file:/run/followed blixard logs web --follow --json")
    reader.succeed(f"blixard vm move web-0 --to {other.name}", timeout=MAX_WAIT)
    wait_for(
        "lines of both hosts",
        lambda: reader.succeed("cat /run/followed"),
        lambda text: f'"node":"{first.name}"' in text and f'"node":"{other.name}"' in text,
    )
    reader.succeed("systemctl stop follow")
    seen = lines(reader, "web --since 1h")
    assert {line["node"] for line in seen} == {first.name, other.name}, seen
    assert [line["at"] for line in seen] == sorted(line["at"] for line in seen)

with subtest("an unreachable host is reported, and the other hosts' lines are printed"):
    first.succeed("systemctl stop blixard.service")
    status_of, said = reader.execute("blixard logs web --since 1h 2>&1", timeout=MAX_WAIT)
    assert status_of == 1 and f"logs from {first.name} are missing" in said, said
    assert f"web-0 on {other.name}  " in said, said
