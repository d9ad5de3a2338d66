"""Backups, restores and snapshots are jobs that any host starts. The VMs are shell scripts."""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from browser import Browser, expect, photograph

PAGE = "https://192.168.1.1:7421"
VMS = "/var/lib/blixard/vms"
# The guest records what it finds on its volume. A broken one then migrates the data, and fails.
GUEST = "[ -e data.img ] || truncate -s 8M data.img; head -n 1 data.img | tr -d '\\0' > found"
MIGRATES = "echo migrated | dd of=data.img conv=notrunc status=none; exit 1"
WAITS = "exec tail --follow /dev/null"


def declare(name, script):
    runners = [add_runner(f"{name}-{replica}", script) for replica in (0, 1)]
    db = {"runners": runners, "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
          "diskMiB": 8, "minHealthySeconds": 1}
    apply(alpha, manifest(alpha) | {"vms": {"db": db}})


def add_runner(name, script):
    for host in (alpha, beta):
        plain = add_stand_in_runner(host, name, "kvmtool", f"{GUEST}; {script}", 'kill "$MAINPID"')
        runner = add_changed_runner(host, plain, "touch bin/blixard-snapshot-before-update")
    return runner


def write(host, instance, text):
    host.succeed(f"echo {text} | dd of={VMS}/{instance}/data.img conv=notrunc status=none")


def wait_until_found(host, instance, text):
    wait_for("its boot", lambda: host.execute(f"cat {VMS}/{instance}/found")[1].strip(), lambda found: found == text)


def job(name):
    return row(json.loads(alpha.succeed("blixard volume jobs --json"))["jobs"], "id", name)


def start_job(command):
    return json.loads(alpha.succeed(f"blixard volume {command} --no-wait --json"))["jobs"][0]["id"]


def hold_like_a_backup(instance):
    """Pauses a guest on beta until the unit `owner` is stopped. A real job's pause is too short to observe."""
    script = f"systemctl restart blixard-hold@{instance} && systemd-notify --ready && {WAITS}"
    beta.succeed(f"systemd-run --unit=owner --collect --service-type=notify -p NotifyAccess=all --setenv=PATH "
                 f"flock /run/blixard/volume-jobs/{instance}.hold-owner sh -c '{script}'")


@contextmanager
def delayed_jobs(host):
    """Keeps the host's jobs from starting, except those that only plan."""
    drop_ins = "/run/systemd/system/blixard-volume-job@.service.d"
    gate = "ExecStartPre=+/bin/sh -c 'grep -rqs plan- /run/blixard/volume-jobs/%i* || /usr/bin/flock /run/gate true'"
    host.succeed(f"mkdir -p {drop_ins}; printf '%s\\n' [Service] {shlex.quote(gate)} > {drop_ins}/gate.conf",
                 "systemctl daemon-reload", f"systemd-run --unit=gate flock /run/gate {WAITS.removeprefix('exec ')}")
    host.wait_until_fails("flock --nonblock /run/gate true")
    yield
    host.succeed("systemctl stop gate")


def visit(role, path=""):
    identity = alpha.succeed(f"cd /run; blixard user add {role} --role {role} > /dev/null; cat {role}.pem")
    page = browser.sign_in(PAGE, identity)
    page.goto(f"{PAGE}/#/{path}")
    return page


def confirm(page, button, plan=""):
    button.click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(plan)
    dialog.get_by_role("button").last.click()
    expect(dialog).to_have_count(0)


def table_row(page, table, text):
    return page.get_by_role("table", name=table).get_by_role("row").filter(has_text=re.compile(text))


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def problems():
    return [problem["code"] for problem in status(alpha)["problemDetails"] if problem["code"].startswith("backup")]


with subtest("each host has a replica with a volume"):
    start_all()
    wait_for_cluster([alpha, beta], servers=1)
    for host in (alpha, beta):
        host.wait_for_file("/run/blixard/offered")
        host.succeed("mkdir /srv/backup")
    declare("db", WAITS)
    homes = {wait_for_state(alpha, name, "running")["node"]: name for name in ("db-0", "db-1")}
    near, far = homes["alpha"], homes["beta"]
    alpha.wait_until_succeeds("test $(blixard volume ls | grep -c ' used ') = 2")
    write(alpha, near, "orders")
    write(beta, far, "customers")
    alpha.succeed(f"blixard volume snapshot {far} mine")
    network.attach_rig()
    browser = Browser()

with subtest("a failed update is undone, system and data together, although one job is late"):
    declare("db-broken", MIGRATES)
    wait_for("the update to halt", lambda: status(alpha)["updates"], lambda seen: seen and seen[0]["state"] == "halted")
    (updated,) = [host for host in machines if "migrated" in host.succeed(f"head -n 1 {VMS}/{homes[host.name]}/data.img")]
    operator = visit("operator", f"vms/{far if updated is alpha else near}")
    expect(region(operator, "Problems")).to_contain_text("the update of db has halted")
    expect(region(operator, "Update")).to_contain_text(f"has a halted update: 0 of 2 replicas ready{homes[updated.name]} ")
    expect(region(operator, "Details")).not_to_contain_text("no failing checks")
    photograph(operator, "halted-update")
    with delayed_jobs(beta if updated is alpha else alpha):
        rollback = ThreadPoolExecutor().submit(beta.succeed, "blixard vm rollback db --volumes")
        wait_for("the job to be ready", lambda: alpha.execute("blixard status")[1],
                 lambda said: f"on {updated.name}: waiting" in said)
        updated.succeed("systemctl kill --signal=STOP 'blixard-volume-job@*'", f"rm {VMS}/{homes[updated.name]}/found")
    wait_until_found(updated, homes[updated.name], "orders" if updated is alpha else "customers")
    updated.succeed("systemctl kill --signal=CONT 'blixard-volume-job@*'")
    said = rollback.result(MAX_WAIT)
    assert "with the volumes of before-update-" in said and "its volumes are unchanged" in said, said
    wait_for("the rollback", lambda: status(alpha)["updates"], lambda seen: seen[0]["state"] == "returned")
    found = [host.succeed(f"head -n 1 {VMS}/{name}/data.img").strip() for host, name in [(alpha, near), (beta, far)]]
    assert found == ["orders", "customers"], found
    expect(button(operator, "Retry update")).to_be_visible()
    operator.keyboard.press("o")
    expect(operator.get_by_role("heading", level=1)).to_have_text("Overview")
    expect(region(operator, "In progress")).to_have_count(0)

with subtest("a rollback to a snapshot of an earlier configuration restarts only its own replica"):
    declare("db-fixed", WAITS)
    wait_for("the update", lambda: status(alpha)["updates"], lambda seen: not seen)
    write(beta, far, "mistake")
    other = process(alpha, near)
    beta.succeed(f"rm {VMS}/{far}/found")
    assert "warning" not in alpha.succeed(f"blixard volume rollback {far} mine --restart 2>&1", timeout=MAX_WAIT)
    wait_until_found(beta, far, "customers")
    assert process(alpha, near) == other
    alpha.succeed(f"blixard volume delete-snapshot {far} mine")
    assert "mine" not in alpha.succeed("blixard volume snapshots db")

with subtest("in the web UI, an operator resumes a guest that a start leaves paused, and restarts both replicas in turn"):
    operator.goto(f"{PAGE}/#/vms/{far}")
    confirm(operator, button(operator, "Pause"))
    wait_for_state(alpha, far, "paused")
    assert f"run `blixard vm resume {far}`" in alpha.fail("blixard vm start db 2>&1")
    confirm(operator, button(operator, "Resume"))
    wait_for_state(alpha, far, "running")
    before = {name: wait_for_state(alpha, name, "running")["generation"] for name in (near, far)}
    operator.goto(f"{PAGE}/#/vms/db")
    operator.get_by_label("Select all").check()
    button(operator, "Restart").click()
    button(operator.get_by_role("dialog"), "Restart").click()
    expect(operator.get_by_role("dialog").get_by_role("listitem")).to_have_text(["db-0 done", "db-1 accepted"])
    button(operator, "Close").click()
    wait_for("both restarts", lambda: status(alpha)["vms"],
             lambda vms: all(vm["state"] == "running" and vm["generation"] > before[vm["instance"]] for vm in vms))

with subtest("in the web UI, an operator rolls back an update that has finished, and retries it"):
    confirm(operator, button(operator, "Roll back"))
    wait_for("the rollback", lambda: status(alpha)["updates"], lambda seen: seen and seen[0]["state"] == "returned")
    confirm(operator, button(operator, "Retry update"))
    wait_for("the update", lambda: status(alpha)["updates"], lambda seen: not seen)
    operator.goto("about:blank")

with subtest("a job shows in the status and the web UI, survives an agent restart, and can be cancelled"):
    beta.succeed(f"systemd-run --unit other flock {VMS}/.volumes/{far}.lock tail --follow /dev/null")
    beta.wait_until_fails(f"flock --nonblock {VMS}/.volumes/{far}.lock true")
    first, second = start_job(f"backup {far}"), start_job(f"backup {far}")
    wait_for("the jobs", lambda: [shown["state"] for shown in status(alpha)["volumeJobs"]],
             lambda seen: seen == ["running", "queued"])
    wait_for("its progress", lambda: alpha.execute("blixard status")[1],
             lambda said: f"backup of {far} on beta: preparing" in said)
    viewer = visit("viewer")
    expect(viewer.get_by_role("region", name="In progress")).to_contain_text(f"{far} backup on beta: preparing")
    viewer.keyboard.press("j")
    expect(table_row(viewer, "Volume jobs", "backuprunning")).to_contain_text("preparing")
    assert viewer.get_by_role("button", name="Cancel job").count() == 0
    photograph(viewer, "jobs")
    viewer.close()
    alpha.succeed(f"blixard volume cancel {second} --wait", timeout=MAX_WAIT)
    assert job(second)["state"] == "cancelled"
    # A crash of the host leaves such a directory, and no record of its job.
    beta.succeed(f"mkdir {VMS}/.gathered-lost-0", "systemctl restart blixard", "systemctl stop other")
    beta.wait_until_fails(f"test -e {VMS}/.gathered-lost-0")
    wait_for("both to end", lambda: [job(name).get("state") for name in (first, second)],
             lambda seen: seen == ["succeeded", "cancelled"])

with subtest("a guest that a killed backup has paused is resumed"):
    beta.succeed(f"head -c 1M /dev/urandom | dd of={VMS}/{far}/data.img bs=1M seek=1 conv=notrunc status=none")
    beta.fail(f"prlimit --core=0 --fsize=100000 blixard volume backup {far} --to /srv/backup")
    wait_for("the cleanup", lambda: alpha.succeed("blixard volume jobs"),
             lambda said: re.search("backup .* was killed", said))
    is_paused = f"grep 'State:.T' /proc/{beta.get_unit_property(unit(beta, far), 'MainPID')}/status"
    beta.wait_until_fails(is_paused)

with subtest("a backup and an operator each hold a guest, and the backup's hold ends with its owner without the agent"):
    hold_like_a_backup(far)
    wait_for("the reason", lambda: wait_for_state(alpha, far, "paused")["reason"], lambda seen: "backup" in seen)
    alpha.succeed("blixard vm start db")
    assert "a backup or snapshot is copying" in alpha.fail(f"blixard vm resume {far} 2>&1")
    beta.succeed(is_paused, f"blixard vm pause {far}", "systemctl stop owner")
    beta.wait_until_fails(f"test -e /run/blixard/vms/{far}.backup-hold")
    # A unit that is killed while it stops leaves its file behind.
    beta.succeed(is_paused, f"touch /run/blixard/vms/{far}.backup-hold", f"blixard vm resume {far}")
    beta.fail(is_paused)
    hold_like_a_backup(far)
    beta.succeed("systemctl stop blixard", is_paused, "systemctl stop owner")
    beta.wait_until_fails(is_paused)
    beta.succeed("systemctl start blixard")
    wait_for_cluster([alpha, beta], servers=1)
    wait_for_state(alpha, far, "running")

with subtest("scheduled verification finds a damaged backup"):
    beta.succeed(f"printf X | dd of=$(ls /srv/backup/{far}/2*/data.img/* | head -n 1) conv=notrunc status=none")
    beta.fail("systemctl start blixard-backup-verify")
    wait_for("the problem", problems, lambda codes: "backup-damaged" in codes)
    assert "damaged" in alpha.succeed(f"blixard volume backups {far}")
    damage = wait_for_problem(alpha, "backup-damaged")
    damaged = beta.succeed(f"echo /srv/backup/{far}/2*").strip()
    beta.succeed(f"blixard volume backup {far}", f"rm -rf {damaged}", timeout=MAX_WAIT)
    follow_hint(alpha, damage, "volume verify")

with subtest("in the web UI, an admin takes, verifies, restores and deletes restore points, which an operator only lists"):
    admin = visit("admin", f"vms/{near}")
    snapshot = table_row(admin, "Restore points", r"^2.*snapshot")
    backup = table_row(admin, "Restore points", r"backup \(directory\)")
    confirm(admin, admin.get_by_role("button", name="Take snapshot"))
    expect(snapshot).to_have_count(1)
    write(alpha, near, "saved")
    confirm(admin, admin.get_by_role("button", name="Back up to directory"))
    confirm(admin, backup.get_by_role("button", name="Verify"))
    expect(table_row(admin, "Volume jobs", "^verify")).to_contain_text("succeeded")
    assert snapshot.get_by_role("button", name="Verify").count() == 0
    write(alpha, near, "mistake")
    for point, noun, text in [(backup, "backup", "saved"), (snapshot, "snapshot", "orders")]:
        confirm(admin, point.get_by_role("button", name="Restore"), plan=f"{near} (restore): from {noun}")
        wait_until_found(alpha, near, text)
        wait_for("the job to end", lambda: status(alpha)["volumeJobs"], lambda seen: not seen)

    alpha.succeed("blixard vm stop db --wait", timeout=MAX_WAIT)
    expect(region(admin, "Console")).to_have_count(0)
    write(alpha, near, "mistake")
    confirm(admin, snapshot.get_by_role("button", name="Restore"), plan=f"{near} (restore): from snapshot")
    alpha.wait_until_succeeds(f"grep -q orders {VMS}/{near}/data.img")
    wait_for("the job to end", lambda: status(alpha)["volumeJobs"], lambda seen: not seen)
    assert [vm["state"] for vm in status(alpha)["vms"]] == ["stopped", "stopped"]
    alpha.succeed("blixard vm start db --wait", timeout=MAX_WAIT)

    alpha.succeed("blixard volume snapshot db both", timeout=MAX_WAIT)
    write(alpha, near, "mistake")
    admin.get_by_role("button", name="Refresh").click()
    expect(table_row(admin, "Restore points", "release").first).to_be_visible()
    confirm(admin, table_row(admin, "Restore points", "^both").get_by_role("button", name="Roll back"), plan="db returns to")
    alpha.wait_until_succeeds(f"grep -q orders {VMS}/{near}/data.img", timeout=MAX_WAIT)
    wait_for("the jobs to end", lambda: status(alpha)["volumeJobs"], lambda seen: not seen)
    latest = json.loads(alpha.succeed("blixard volume jobs --json"))["jobs"][-2:]
    assert [job["state"] for job in latest] == ["succeeded"] * 2, latest
    other = process(alpha, near)
    photograph(admin, "restore-points", "table >> nth=0")

    operator.goto(f"{PAGE}/#/vms/{near}")
    expect(table_row(operator, "Restore points", r"backup \(directory\)")).to_have_count(1)
    assert operator.get_by_role("button", name=re.compile("Take snapshot|Back up|Verify|Restore|Delete")).count() == 0
    assert table_row(operator, "Restore points", "^both").get_by_role("button").count() == 0
    operator.close()
    confirm(admin, snapshot.get_by_role("button", name="Delete"))
    expect(snapshot).to_have_count(0)

with subtest("the web UI shows a failed job, and does not restore without a plan"):
    alpha.succeed(f"printf X | dd of=$(ls /srv/backup/{near}/2*/data.img/* | head -n 1) conv=notrunc status=none")
    confirm(admin, backup.get_by_role("button", name="Verify"))
    expect(table_row(admin, "Volume jobs", "^verifyfailed")).to_contain_text("damaged")
    expect(backup).to_contain_text("damaged")
    alpha.succeed(f"rm -r /srv/backup/{near}/2*")
    backup.get_by_role("button", name="Restore").click()
    expect(admin.get_by_role("dialog")).to_contain_text("No plan:")
    expect(admin.get_by_role("dialog").get_by_role("button", name="Restore")).to_be_disabled()
    photograph(admin, "refused-restore", "dialog")
    assert browser.errors == [], browser.errors
    admin.close()

with subtest("a VM whose host is dead is restored from restic on another, and never starts empty"):
    beta.succeed("systemctl start blixard-backup-restic", timeout=MAX_WAIT)
    shutil.copytree(beta.path("/srv/restic"), alpha.path("/srv/restic"))
    assert "are on beta" in alpha.fail(f"blixard volume restore {far} --target restic --restart --on alpha 2>&1")
    beta.crash()
    alpha.wait_until_succeeds("blixard node confirm-dead beta")
    alpha.succeed(f"blixard volume restore {far} --target restic --restart", timeout=MAX_WAIT)
    assert wait_for_state(alpha, far, "running")["node"] == "alpha"
    wait_until_found(alpha, far, "customers")

with subtest("a copy for another VM leaves the original alone"):
    alpha.succeed(f"blixard volume backup {near}", f"blixard volume restore {near} --as old")
    assert alpha.succeed(f"head -n 1 {VMS}/old-0/data.img").strip() == "orders" and process(alpha, near) == other
    assert "already has volumes" in alpha.fail(f"blixard volume restore {near} --as old 2>&1")
    assert "its own volumes" in alpha.fail("blixard volume rollback old --as old --replace 2>&1")
    assert "nothing to replace" in alpha.fail("blixard volume rollback old --as typo --replace 2>&1")
    assert wait_for_problem(alpha, "volumes-kept")["severity"] == "notice"

with subtest("the hinted commands replace backups that have vanished"):
    follow_hint(alpha, wait_for_problem(alpha, "backup-missing"), "volume backup", "volume verify")

with subtest("the hint of an overdue backup covers both targets"):
    backdate = r's/("expected_since":)[^}]*/\1{"directory":1,"restic":1/'
    alpha.succeed(f"cd {VMS}/.volumes && flock . sed -Ei '{backdate}' {near}.json", "systemctl restart blixard")
    follow_hint(alpha, wait_for_problem(alpha, "backup-overdue"), "volume backup", "--target restic")
