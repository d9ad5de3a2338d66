"""A VM that is pinned to a host shares a host directory with its guest. Each side reads what the other writes."""

hosts = [alpha, beta]
page = "http://192.168.1.130"


def boots():
    return alpha.execute("cat /srv/files/boots")[1].splitlines()


with subtest("without the directory the VM does not start, and the reason names it"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    wait_for("the reason", lambda: beta.succeed("blixard logs files"), lambda said: "alpha has no /srv/files" in said)

with subtest("guest and host see the same files, also those of other users"):
    alpha.succeed("mkdir /srv/files; echo of the host > /srv/files/hello; chown daemon /srv/files; chmod 700 /srv/files")
    assert wait_for_vm(hosts, "files-0") is alpha
    assert alpha.succeed(f"curl -sf {page}/data/hello") == "of the host\n"
    wait_for("the guest to write", boots, lambda lines: len(lines) == 1)

with subtest("the CLI reports what pins the VM to its host"):
    said = beta.succeed("blixard explain files")
    assert "because it uses resources of one host (/srv/files)" in said, said

with subtest("if the daemon dies, the VM stops too, and both restart"):
    before = process(alpha, "files-0")
    alpha.succeed("pkill -KILL -x virtiofsd")
    wait_for("the next boot", boots, lambda lines: len(lines) == 2)
    assert process(alpha, "files-0") != before
    wait_for("the page", lambda: alpha.execute(f"curl -sf {page}/data/hello")[1], lambda said: said == "of the host\n")
