"""A host that lacks a VM's runner fetches it from another host, also on failover, without using a binary cache."""

import shlex

servers = [alpha, beta, gamma]
LIST = "/etc/blixard/store-paths"

# A runner that depends on another store path.
BUILD = """
{ name }: derivation {
  inherit name;
  system = builtins.currentSystem;
  builder = "/bin/sh";
  args = [ "-c" ''
    PATH=/bin:/usr/bin; mkdir -p $out/bin
    printf '#!/bin/sh\\nexec /bin/sh %s\\n' $part > $out/bin/microvm-run; chmod 755 $out/bin/microvm-run
  '' ];
  part = builtins.toFile "part" "exec sleep infinity\\n";
}
"""


def build(host, name):
    options = f"--no-out-link --option sandbox false --argstr name {name}"
    return host.succeed(f"nix-build {options} -E {shlex.quote(BUILD)}").split()[-1]


def create(host, name, runner):
    size = "--vcpus 1 --memory 16 --memory-overhead 16 --no-kvm"
    host.succeed(f"blixard vm create {name} --runner {runner} {size} --failover automatic")
    wait_for_state(host, f"{name}-0", "running")


def listed(host, runner):
    return host.succeed(f"nix-store --dump-db $(nix-store --query --requisites {runner})")


def problems(host):
    return json.dumps(status(host).get("problemDetails"))


with subtest("a VM runs on a host that has its runner"):
    start_all()
    wait_for_cluster(servers)
    wait_for("delta to join", lambda: row(status(alpha)["nodes"], "name", "delta"), lambda node: node.get("alive"))
    runner = build(alpha, "idle")
    assert build(beta, "idle") == runner
    for host in [beta, gamma, delta]:
        alpha.succeed(f"blixard node cordon {host.name}")
    create(alpha, "idle", runner)

with subtest("a copy with the wrong hash is not added to any store"):
    right = listed(alpha, runner)
    digest = right.splitlines()[1]
    delta.succeed(f"echo {shlex.quote(right.replace(digest, digest[::-1]))} > {LIST}", "blixard node uncordon delta")
    alpha.crash()
    wait_for("delta to refuse the copy", lambda: problems(beta), lambda said: "hash mismatch" in said)
    delta.fail(f"nix-store --check-validity {runner}")

with subtest("the VM fails over to a host that fetches its runner from a surviving host"):
    delta.succeed(f"echo {shlex.quote(right)} > {LIST}")
    wait_for_state(delta, "idle-0", "running")
    assert is_active(delta, "idle-0")
    delta.succeed(f"nix-store --verify-path {runner}", f"test -e {gc_root('idle-0')}")
    delta.fail("test -e /var/lib/blixard/incoming")
    gamma.fail(f"nix-store --check-validity {runner}")

with subtest("a running VM is not stopped for a move until the target has its runner"):
    delta.succeed("blixard node cordon delta", "blixard node uncordon beta")
    runner = build(beta, "other")
    create(beta, "other", runner)
    replace_nix_store(delta, 'touch /run/blixard/asked; until test -e /run/blixard/go; do :; done; exec /run/nix-store "$@"')
    delta.succeed(f"echo {shlex.quote(listed(beta, runner))} > {LIST}", "blixard node uncordon delta")
    beta.succeed("blixard node drain beta --no-wait")
    delta.wait_until_succeeds("test -e /run/blixard/asked", timeout=MAX_WAIT)
    assert is_active(beta, "other-0")
    delta.succeed("touch /run/blixard/go")
    delta.wait_until_succeeds("systemctl is-active blixard-auto@other-0.service", timeout=MAX_WAIT)
    assert not is_active(beta, "other-0")

with subtest("the host that would take a VM over fetches its runner in advance, and keeps it"):
    beta.succeed("blixard node uncordon beta", "blixard node cordon delta", "blixard node cordon alpha")
    alpha.start()
    beta.succeed("blixard vm rm other --yes")
    runner = build(beta, "early")
    create(beta, "early", runner)
    delta.succeed(f"echo {shlex.quote(listed(beta, runner))} >> {LIST}", "blixard node uncordon delta")
    delta.wait_until_succeeds(f"nix-store --query --roots {runner} | grep takeover_", timeout=MAX_WAIT)
    delta.succeed(f"nix-store --verify-path {runner}")
    assert is_active(beta, "early-0")
    beta.succeed("blixard vm rm early --yes")

with subtest("the VM is not moved to a host that cannot fetch its runner"):
    beta.succeed("blixard node uncordon beta", "blixard node cordon delta")
    create(beta, "lone", build(beta, "lone"))
    beta.succeed("blixard node uncordon delta")
    code, said = beta.execute("blixard vm move lone-0 --to delta 2>&1")
    assert code and "cannot fetch the runner on delta, so lone-0 was not moved" in said, said
    assert "does not list the runner" in said, said
    assert is_active(beta, "lone-0")
