"""A guest with systemd and no line about storage keeps its files, host key and journal through an update and a failover."""

hosts = [alpha, beta, gamma]
IMAGE = "blixard-root.img"
DEFAULT_MIB = 4096
RAISED_MIB = 6144
# Unlike the rig's other guests, this one boots.
BOOT_TIMEOUT = max(MAX_WAIT, 300)


def in_guest(host, command):
    return host.succeed(f"blixard ssh db {shlex.quote(command)}", timeout=MAX_WAIT).strip()


def wait_until_running(host, **expected):
    wanted = {"state": "running", **expected}
    wait_for(f"db-0 to have {wanted}", lambda: row(status(host)["vms"], "instance", "db-0"),
             lambda seen: wanted.items() <= seen.items(), BOOT_TIMEOUT)


def record(host, word):
    """Writes a word to a file and to the journal, and returns once both are on the guest's disk."""
    in_guest(host, f"echo {word} >> /var/lib/notes && systemd-cat --identifier=notes echo {word}")
    wait_for(f"{word} in the journal", lambda: journal(host), lambda words: word in words)
    in_guest(host, "journalctl --sync && sync")


def journal(host):
    return in_guest(host, "journalctl --identifier=notes --output=cat").split()


def kept(host):
    return {
        "file": in_guest(host, "cat /var/lib/notes").split(),
        "journal": journal(host),
        "host key": in_guest(host, "sha256sum /etc/ssh/ssh_host_ed25519_key"),
    }


def boot_id(host):
    return in_guest(host, "cat /proc/sys/kernel/random/boot_id")


def assert_size(host, size_mib):
    """Checks the guest's root file system, whose metadata takes a few percent of the volume."""
    usable_mib = int(in_guest(host, "df --block-size=1M --output=size /").split()[-1])
    assert 0.9 * size_mib < usable_mib <= size_mib, usable_mib


def assert_sparse(host, size_mib):
    """Checks the host's image, which is either the volume or the standby's copy."""
    length, blocks = host.succeed(f"find /var/lib/blixard/vms -name {IMAGE} -printf '%s %b\\n'").split()
    assert int(length) == size_mib << 20 and int(blocks) * 512 < 512 << 20, (host.name, length, blocks)


with subtest("the guest boots from an empty root volume, which is sparse on both hosts"):
    start_all()
    wait_for_cluster(hosts)
    wait_until_running(alpha)
    primary, standby = wait_until_in_sync(hosts, "db-0")
    assert_size(primary, DEFAULT_MIB)
    assert_sparse(primary, DEFAULT_MIB)
    assert_sparse(standby, DEFAULT_MIB)
    record(primary, "first")
    before = kept(primary)
    first_boot = boot_id(primary)

with subtest("after an update that raises the size, it boots again with its state and a larger file system"):
    wanted = manifest(primary)
    vm = wanted["vms"]["db"]
    # Hosts take the size from this list. The runner's own script uses its size only for a missing image.
    resize = f"sed -i 's/:{DEFAULT_MIB}/:{RAISED_MIB}/' bin/blixard-volumes"
    (larger,) = {add_changed_runner(host, vm["runners"][0], resize) for host in hosts}
    vm.update(runners=[larger], diskMiB=RAISED_MIB)
    apply(primary, wanted)
    wait_until_running(primary, runner=larger)
    primary, standby = wait_until_in_sync(hosts, "db-0")

    second_boot = boot_id(primary)
    assert second_boot != first_boot
    assert kept(primary) == before
    assert_size(primary, RAISED_MIB)

with subtest("after the loss of its host, it boots from the copy with the state of both boots"):
    lead_from(standby, hosts)
    record(primary, "second")
    primary.crash()
    wait_until_running(standby, node=standby.name)

    assert boot_id(standby) not in (first_boot, second_boot)
    assert kept(standby) == before | {"file": ["first", "second"], "journal": ["first", "second"]}
    assert_size(standby, RAISED_MIB)
    assert_sparse(standby, RAISED_MIB)
