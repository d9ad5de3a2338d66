"""The scripts that run in NixOS guests, against a real systemd: the host stands in for a guest."""

import pathlib

ROOT = pathlib.Path(__file__).parents[4]
READY = (0, "")
BOOTING, BROKEN = 75, 78


def install(name, service, wanted_by="multi-user.target"):
    text = f"[Unit]\nStartLimitIntervalSec=0\n[Service]\n{service}\n"
    alpha.succeed(f"printf %s '{text}' > /run/systemd/system/{name}.service")
    if wanted_by:
        alpha.succeed(f"systemctl add-wants --runtime {wanted_by} {name}.service")
    alpha.succeed("systemctl daemon-reload")


def start(name, state):
    alpha.execute(f"systemctl start {name}.service")
    wait_for(f"{name}: {state}", lambda: alpha.get_unit_property(f"{name}.service", "SubState"), lambda seen: seen == state)


def run(command):
    code, output = alpha.execute(f"{command} 2>&1")
    return code, output.strip()


def check(*ignored):
    return run(" ".join(["bash /root/ready.sh", *(f"'{pattern}'" for pattern in ignored)]))


def assert_broken(fault):
    assert check() == (BROKEN, fault), check()


with subtest("a guest is ready once default.target is reached"):
    start_all()
    wait_for_cluster([alpha])
    alpha.succeed("systemctl start default.target")
    for script in ["modules/guest/ready.sh", "modules/guest/saved-files.sh", "agent/host/src/systemd/switch.sh"]:
        alpha.copy_from_host(str(ROOT / script), f"/root/{pathlib.Path(script).name}")
    alpha.succeed("rm -r /run/current-system", "ln -s / /run/current-system")
    assert check() == READY, check()
    install("slow", "Type=oneshot\nExecStart=sleep infinity")
    alpha.succeed("systemctl stop default.target multi-user.target", "systemctl start --no-block default.target")
    wait_for("the boot", check, lambda seen: seen == (BOOTING, "the guest is booting, waiting for slow.service"))
    alpha.succeed("rm /run/systemd/system/slow.service", "systemctl kill slow.service")
    alpha.wait_for_unit("default.target")
    alpha.succeed("systemctl daemon-reload", "systemctl reset-failed")

with subtest("a failed timer job or one-off command does not affect readiness"):
    install("job", "Type=oneshot\nExecStart=false")
    alpha.succeed("printf '[Timer]\\nOnActiveSec=1d\\n' > /run/systemd/system/job.timer", "systemctl start job.timer")
    start("job", "failed")
    install("by-hand", "ExecStart=false", wanted_by=None)
    start("by-hand", "failed")
    assert check() == READY, check()

with subtest("a failed service is named, unless it is ignored"):
    install("app", "ExecStart=sleep infinity")
    start("app", "running")
    install("database", "ExecStart=false", wanted_by="app.service")
    start("database", "failed")
    assert_broken("database.service failed")
    assert check("other.service", "data*.service") == READY

with subtest("a live switch fails for the same units"):
    stand_ins = {
        "bin/switch-to-configuration": 'echo "warning: the following units failed: database.service"; echo status; exit 4',
        "sw/bin/blixard-ready": "exec bash /root/ready.sh $IGNORED",
    }
    for path, script in stand_ins.items():
        alpha.succeed(f"printf '#!/bin/sh\\n%s\\n' '{script}' > /run/file && install -D /run/file /root/system/{path}")
    switch = "system=/root/system registration= sh /root/switch.sh"
    code, output = run(switch)
    assert (code, output.splitlines()[-1]) == (4, "the following units failed: database.service"), output
    assert run(f"IGNORED=database.service {switch}")[0] == 0
    alpha.succeed("systemctl stop app.service", "systemctl reset-failed database.service",
                  "rm -r /run/systemd/system/app.service.wants")

with subtest("a service that waits for its restart is in a crash loop"):
    install("app", "ExecStart=false\nRestart=always\nRestartSec=1d", wanted_by=None)
    alpha.succeed("systemctl start app.service")
    wait_for("the crash", check, lambda result: result != READY)
    assert_broken("app.service is in a crash loop")
    alpha.succeed("systemctl stop app.service")

with subtest("so is one that has just restarted, while the system is new"):
    install("app", "ExecStart=sleep infinity\nRestart=always\nRestartSec=0", wanted_by=None)
    start("app", "running")
    assert check() == READY, check()

    def main_pid():
        return alpha.get_unit_property("app.service", "MainPID")

    def check_after_a_crash():
        before = main_pid()
        alpha.succeed(f"kill -KILL {before}")
        wait_for("the restart", main_pid, lambda pid: pid not in (before, "0"))
        return check()

    assert check_after_a_crash()[0] == BROKEN
    alpha.succeed("touch --no-dereference --date '1 hour ago' /run/current-system")
    assert check_after_a_crash() == READY

with subtest("the state of a service with DynamicUser is saved, though its directory is a link"):
    service = "systemd-run --quiet --wait --pipe --property DynamicUser=yes --property StateDirectory=app"

    def saved_files(arguments):
        with_disk = "mount -t tmpfs none /sys/block && mkdir /sys/block/vdz"
        alpha.succeed(f"unshare --mount sh -c '{with_disk} && sh /root/saved-files.sh {arguments}'")

    alpha.succeed(f"{service} sh -c 'echo hunter2 > /var/lib/app/key'")
    for paths in ["/var/lib/app", "/var/lib/app/", "/var/lib/app/key", "/var/lib/app /var/lib/private/app"]:
        alpha.succeed("printf '%-32767s\\n' 'blixard-files 0 0 -' > /dev/vdz")
        saved_files(f"save {paths}")
        alpha.succeed("rm -r /var/lib/app /var/lib/private /run/blixard-files")
        saved_files("restore")
        assert alpha.succeed(f"{service} cat /var/lib/app/key") == "hunter2\n", paths

with subtest("new accounts get ids that no account has had, so that NixOS allocates none"):
    alpha.copy_from_host(str(ROOT / "modules/guest/reserve-ids.pl"), "/root/reserve-ids.pl")

    def account(name, fixed=None, is_system=True):
        return {"name": name, "id": fixed, "isSystem": is_system}

    users = [account("aaron", is_system=False), account("app"), account("db"), account("displaced"), account("fixed", 997)]
    users += [account("maria", is_system=False), account("promoted", is_system=False)]
    alpha.succeed(f"mkdir /root/ids && echo '{json.dumps({'uid': users, 'gid': [account('app')]})}' > /root/accounts")
    reserve = "perl /root/reserve-ids.pl /root/ids /root/accounts"
    assert alpha.succeed(f"{reserve} && ls /root/ids") == "", "the first boot is left to NixOS"
    before = {"db": 999, "removed": 998, "displaced": 997, "promoted": 996, "maria": 1000}
    alpha.succeed(f"echo '{json.dumps(before)}' > /root/ids/uid-map", """echo '{"db":999}' > /root/ids/gid-map""", reserve)
    uids, gids = (json.loads(alpha.succeed(f"cat /root/ids/{kind}-map")) for kind in ["uid", "gid"])
    assert uids == before | {"aaron": 1001, "app": 995, "displaced": 994, "promoted": 1002}, uids
    assert gids == {"db": 999, "app": 998}, gids
