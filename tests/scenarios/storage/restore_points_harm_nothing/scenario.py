"""Restore points give way to guests, updates and other jobs, and a rollback checks first. The VMs are shell scripts."""

import time

VMS = "/var/lib/blixard/vms"
# The guest appends its release to its volume.
GUEST = "[ -e data.img ] || : > data.img; echo {release} >> data.img; exec tail --follow /dev/null"
# It does not shut down while its volume is locked.
SHUTDOWN = '/usr/bin/flock data.img true; kill "$MAINPID"'
DROP_INS = "/run/systemd/system/blixard-restore-point@.service.d"


def declare(release, replicas=2, **fields):
    runners = [add_stand_in_runner(alpha, f"{release}-{replica}", "kvmtool", GUEST.format(release=release), SHUTDOWN)
               for replica in range(replicas)]
    db = {"runners": runners, "system": "x86_64-linux", "hypervisor": "kvmtool", "vcpus": 1, "memoryMiB": 32, "kvm": False,
          "diskMiB": 1, "minHealthySeconds": 0, "probationSeconds": 0, "restorePoints": {}}
    apply(alpha, {"version": 1, "vms": {"db": db | fields}}, release)
    return runners


def deploy(release, **fields):
    runners = declare(release, **fields)
    wait_for_release(runners)
    alpha.wait_until_succeeds(f"blixard volume ls | grep 'db-{len(runners) - 1} .* used '", timeout=MAX_WAIT)
    return runners


def wait_for_release(runners):
    for replica, runner in enumerate(runners):
        wait_for_runner(alpha, f"db-{replica}", runner)


def contents():
    return [alpha.succeed(f"cat {VMS}/db-{replica}/data.img").split() for replica in (0, 1)]


def wait_for_contents(releases):
    wait_for("the guests' starts", contents, lambda seen: seen == [releases] * 2)


def points(instance="db-0"):
    return [point["name"] for point in json.loads(alpha.succeed(f"blixard volume snapshots {instance} --json"))["snapshots"]]


def run_schedule():
    alpha.succeed("systemctl start blixard-restore-points", timeout=MAX_WAIT)


def roll_back(arguments):
    return alpha.execute(f"blixard vm rollback db {arguments} --yes 2>&1", timeout=MAX_WAIT)


with subtest("a guest that is not QEMU's has points only on request, and an unchanged one gets no further point"):
    start_all()
    wait_for_cluster([alpha])
    alpha.succeed("echo secret > /run/secret")
    deploy("first", restorePoints=None, needs=["file:/run/secret"], memoryMiB=300)
    run_schedule()
    assert points() == [] and "has no restore points" in alpha.succeed("blixard explain db")

    first = deploy("first", needs=["file:/run/secret"], memoryMiB=300)
    for _ in range(2):
        run_schedule()
    (hourly,) = points()
    wait_for_contents(["first"])

with subtest("a rollback refuses before it stops anything if a secret is missing"):
    second = deploy("second")
    alpha.succeed("mv /run/secret /run/away")
    code, output = roll_back(f"--to {hourly} --volumes")
    assert code != 0 and "alpha lacks file:/run/secret" in output, output
    alpha.succeed("mv /run/away /run/secret")
    wait_for_contents(["first", "second"])

with subtest("without --volumes, the plan warns of the newer data, and all replicas return to the whole release"):
    assert "meets the data" in alpha.succeed("blixard vm rollback db --dry-run 2>&1")
    code, output = roll_back("--to first")
    assert code == 0 and "meets the data" in output, output
    wait_for_release(first)
    wait_for_contents(["first", "second", "first"])
    assert all(vm["memoryMiB"] >= 300 for vm in status(alpha)["vms"]), status(alpha)["vms"]

with subtest("all replicas return to a point of the release that they run, and a stopped VM to one of the declared release"):
    assert roll_back(f"--to {hourly} --volumes")[0] == 0
    wait_for_contents(["first", "first"])

    alpha.succeed("blixard vm stop db --wait", timeout=MAX_WAIT)
    code, output = roll_back("--to second --volumes")
    assert code == 0 and contents() == [["first", "second"]] * 2, (output, contents())
    alpha.succeed("blixard vm start db --wait", timeout=MAX_WAIT)
    wait_for_release(second)
    wait_for_contents(["first", "second", "second"])

with subtest("a deployment during a rollback ends that rollback, and starts on the unchanged volumes"):
    alpha.succeed("blixard volume snapshot db late")
    # The guest that restarts first does not shut down, so both jobs wait.
    alpha.succeed(f"systemd-run --unit hold flock {VMS}/db-0/data.img flock {VMS}/db-1/data.img tail --follow /dev/null")
    alpha.succeed("blixard vm rollback db --to late --volumes --yes --no-wait", timeout=MAX_WAIT)
    wait_for("the restart", lambda: [(job["progress"] or {}).get("step") for job in status(alpha)["volumeJobs"]],
             lambda steps: steps == ["restarting"] * 2)
    fixed = declare("fixed", minAvailable=0)
    wait_for("the jobs to end", lambda: status(alpha)["volumeJobs"], lambda jobs: not jobs)
    assert alpha.succeed("blixard volume jobs --json").count("has changed the VM meanwhile") == 2
    alpha.succeed("systemctl stop hold")
    wait_for_release(fixed)
    wait_for("the guests' starts", contents, lambda seen: all(releases[-1] == "fixed" for releases in seen))
    alpha.succeed("blixard volume delete-snapshot db late")

with subtest("an update continues without a point that hangs"):
    alpha.succeed(f"mkdir {DROP_INS}; printf '[Service]\\nExecStartPre=/bin/tail -f /dev/null' > {DROP_INS}/hangs.conf")
    alpha.succeed("systemctl daemon-reload")
    began = time.monotonic()
    deploy("third", replicas=1)
    assert time.monotonic() - began < 60
    alpha.succeed(f"systemctl stop 'blixard-restore-point@*'; rm -r {DROP_INS}; systemctl daemon-reload")

with subtest("points are dropped, oldest first, when a reservation needs their space, but a user's snapshot stays"):
    alpha.succeed("blixard volume snapshot db-0 mine")
    for _ in range(3):
        alpha.succeed(f"head -c 40M /dev/urandom > {VMS}/db-0/big.img")
        run_schedule()
    newest = points()[-1]
    free_mib = int(alpha.succeed(f"df --block-size=1M --output=avail {VMS} | tail -n 1"))
    alpha.succeed(f"fallocate --length {free_mib - 500}M {VMS}/.filler")
    deploy("third", replicas=1, diskMiB=540)
    wait_for("the oldest points to go", points, lambda names: hourly not in names)
    assert "no space left that is not reserved" in wait_for_problem(alpha, "restore-point-missing")["message"]
    assert {"mine", newest} <= set(points()), points()

with subtest("a disk that fills loses all its points while it still has room, and gets new ones afterwards"):
    alpha.succeed(f"fallocate --length 350M {VMS}/.more")
    wait_for("all points to go", points, lambda names: names == ["mine"])
    run_schedule()
    assert points() == ["mine"]

    alpha.succeed(f"rm {VMS}/.filler {VMS}/.more")
    run_schedule()
    assert len(points()) == 2
    wait_for("the notice to clear", lambda: status(alpha)["problemDetails"],
             lambda seen: not row(seen, "code", "restore-point-missing"))
