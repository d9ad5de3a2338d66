"""The runners of an instance, a task and a test copy reach nothing of another VM, and each layer is needed for that."""

VMS = "/var/lib/blixard/vms"
# Serves a shell in the hypervisor's place.
ANSWER = "PATH=$PATH:/usr/bin; socat -t 60 UNIX-LISTEN:ask.sock,unlink-early,fork EXEC:sh,stderr"
QEMU = ("exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -S -nodefaults -display none "
        "-qmp unix:qmp.sock,server,nowait")
VOLUME = "[ -e data.img ] || { echo rows > data.img; truncate -s 4M data.img; }"
TUNSETIFF = 0x400454CA
TAP_FLAGS = 0x5102


def add_runner(name, pre_start="", arguments="", shutdown='kill "$MAINPID"', **files):
    runner = add_stand_in_runner(alpha, name, "qemu", f"{pre_start}\n({ANSWER}) &\n{QEMU} {arguments}", shutdown)
    steps = [f"echo {shlex.quote(text)} > bin/blixard-{file.replace('_', '-')}" for file, text in files.items()]
    steps += [f"echo vm-{name} > share/microvm/tap-interfaces", "echo vnet_hdr multi_queue > share/microvm/tap-flags"]
    return add_changed_runner(alpha, runner, " && ".join([*steps, "rm share/microvm/vsock-cid"]))


def declare(name, runner, **fields):
    spec = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "kvm": False, "memoryMiB": 100,
            "failover": "manual", "stopTimeoutSeconds": 5, "minHealthySeconds": 0}
    wanted["vms"][name] = spec | fields
    apply(alpha, wanted)
    wait_for_state(alpha, f"{name}-0", "running")
    return f"{VMS}/{name}-0"


def eventually(command):
    return alpha.wait_until_succeeds(command, timeout=MAX_WAIT)


def ask(directory, commands):
    script = shlex.quote(f"{{\n{commands}\n}} < /dev/null")
    return eventually(f"cd {directory} && printf '%s\\n' {script} | socat -t 60 - UNIX-CONNECT:ask.sock").strip()


def script_of(attempts):
    return "\n".join(f"if ({command}) > /dev/null 2>&1; then echo {name}; fi" for name, command in attempts.items())


def reached(directory, attempts):
    return set(ask(directory, script_of(attempts)).split())


def connect(address):
    return f"socat -u OPEN:/dev/null {address}"


def open_tap(name):
    attach = f'ioctl(T, {TUNSETIFF}, $_ = pack("Z16 s x22", "{name}", {TAP_FLAGS}))'
    return f"""perl -e 'open(T, "+<", "/dev/net/tun") and {attach} or die'"""


def restart(name):
    alpha.succeed(f"blixard vm stop {name} --wait", f"blixard vm start {name}", timeout=MAX_WAIT)
    wait_for_state(alpha, f"{name}-0", "running")


def wait_for_explanation(name, text):
    wait_for(f"explain to say {text!r}", lambda: alpha.succeed(f"blixard explain {name} --json"), lambda said: text in said)


def doctor():
    findings = json.loads(alpha.execute("blixard doctor --json")[1])["findings"]
    return [finding for finding in findings if finding["check"] == "confinement" and finding["severity"] != "ok"]


with subtest("two VMs run, and each can use what it declares"):
    wait_for_cluster([alpha])
    wanted = manifest(alpha)
    alpha.succeed(
        "install -d -m 755 /run/secrets.d/1 /srv/photos /srv/own /srv/alias /srv/disks && ln -s secrets.d/1 /run/secrets",
        "for name in db web spare; do echo $name | install -m 440 -g kvm /dev/stdin /run/secrets/$name; done",
        "echo x | tee /srv/photos/one /srv/own/one && chmod 644 /srv/*/one && mount --bind /var/lib/blixard /srv/alias",
        "install -m 600 -o blixard-vm /etc/hostname /srv/disks/db.img",
        "systemd-run --unit database socat UNIX-LISTEN:/run/database.sock,fork,mode=666 /dev/null",
    )
    db_start = f"{VOLUME}; cat /srv/disks/db.img; /usr/bin/socat ABSTRACT-LISTEN:of-db,fork /dev/null &"
    db_runner = add_runner("db", db_start, credentials="#: key /run/secrets/db", saved_files="")
    db = declare("db", db_runner, diskMiB=4, needs=["file:/run/secrets/db"])
    web_runner = add_runner("web", VOLUME, "-fsdev local,id=own,path=/srv/own,readonly=on,security_model=none",
                            shutdown='[ -e on-stop ] && PATH=$PATH:/usr/bin sh on-stop > stopped; kill "$MAINPID"',
                            credentials="#: key /run/secrets/web")
    web = declare("web", web_runner, diskMiB=4, needs=["file:/run/secrets/web"])
    own = {"volume": ": >> data.img", "share": "cat /srv/own/one", "secret": "grep key credentials.disk",
           "tap": open_tap("vm-web")}
    assert reached(web, own) == set(own)
    assert not doctor(), doctor()

    ask(db, "echo x > /tmp/of-db; echo x > /dev/shm/of-db; ipcmk -M 12288 -p 666")
    eventually("grep @of-db /proc/net/unix")
    pid = process(alpha, "db-0").split()[0]
    FILES = {"volume": f": < {db}/data.img", "control-socket": connect(f"UNIX-CONNECT:{db}/qmp.sock"),
             "secret": ": < /run/secrets/db", "volume-by-bind-mount": ": < /srv/alias/vms/db-0/data.img",
             "disk": ": < /srv/disks/db.img", "manifest": ": < /etc/blixard/manifest.json"}
    HOST = {"host-file": ": < /srv/photos/one", "host-socket": connect("UNIX-CONNECT:/run/database.sock"),
            "dbus": "test -w /run/dbus/system_bus_socket", "nix-daemon": "test -w /nix/var/nix/daemon-socket/socket",
            "systemd": "test -w /run/systemd/notify"}
    PROCESSES = {"memory": f": < /proc/{pid}/mem", "volume-by-process": f": < /proc/{pid}/cwd/data.img",
                 "signal": f"kill -0 {pid}", "temporary-file": f": < /proc/{pid}/root/tmp/of-db",
                 "abstract-socket": connect("ABSTRACT-CONNECT:of-db")}
    OTHERS = {"shared-memory": ": < /dev/shm/of-db", "ipc": "ipcs -m | grep -w 12288", "tap": open_tap("vm-db")}
    ALL = FILES | HOST | PROCESSES | OTHERS
    assert reached(db, PROCESSES | OTHERS) == set(PROCESSES | OTHERS), "an attempt fails even for its owner"

with subtest("an instance, its shutdown script, a task and a test copy reach nothing else"):
    assert reached(web, ALL) == set()
    assert "CapPrm:\t0000000000000000" in ask(web, "cat /proc/self/status")

    # It may signal, because that is how it stops its own hypervisor.
    on_stop = {name: command for name, command in (FILES | HOST | PROCESSES).items() if name != "abstract-socket"}
    ask(web, f"printf '%s\\n' {shlex.quote(script_of(on_stop))} > on-stop")
    restart("web")
    assert alpha.succeed(f"cat {web}/stopped; rm {web}/on-stop").split() == ["signal"]

    job = run_task(alpha, add_stand_in_runner(alpha, "job", "qemu", ANSWER))
    assert reached(f"/var/lib/blixard/tasks/{job}", ALL) == set()
    alpha.succeed(f"blixard task cancel {job}")
    sockets = shlex.quote(script_of({name: HOST[name] for name in ["dbus", "nix-daemon"]}))
    assert alpha.succeed(f"blixard task run --memory 32M --wait -- sh -c {sockets} 2>/dev/null", timeout=MAX_WAIT) == ""

    alpha.succeed("mkfifo /run/keys; systemd-run --collect --unit try sh -c 'exec blixard vm try web 0<> /run/keys'")
    copy = eventually(f"dirname $(ls {VMS}/.trials/*/vm/qmp.sock)").strip()
    assert reached(copy, ALL | {"original": f": < {web}/data.img"}) == set()
    alpha.succeed("systemctl stop try")

with subtest("other members of the group kvm can read nothing in a VM's directory, whatever the modes were"):
    as_member = "runuser -u nobody -g kvm --"
    alpha.succeed(f"chmod 644 {db}/data.img {web}/data.img")
    alpha.fail(f"{as_member} cat {db}/.saved-files")
    alpha.fail(f"{as_member} cat {db}/data.img")
    alpha.succeed(f"setpriv --regid blixard --groups blixard-vm --bounding-set -all cat {db}/.saved-files > /dev/null")

    # These are the directories of an earlier release: of a running instance, set aside, and on a file system of its own.
    earlier = [web, f"{VMS}/old-0.given-up-1", f"{VMS}/own-0"]
    alpha.succeed(f"install -d -o blixard-vm -g kvm -m 750 {earlier[0]} {earlier[1]}",
                  f"install -d -g kvm -m 1770 {earlier[2]}")
    alpha.succeed(*(f"{as_member} ls {directory}" for directory in earlier))
    alpha.succeed("systemctl restart blixard-close-directories")
    for directory in earlier:
        eventually(f"! {as_member} ls {directory}")
    assert reached(web, own) == set(own)
    alpha.succeed(f"rmdir {earlier[1]} {earlier[2]}")

    alpha.succeed(f"chgrp kvm {web} && chmod 755 {web} && {as_member} cat {web}/data.img > /dev/null")
    restart("web")
    alpha.fail(f"{as_member} cat {web}/data.img")

    # The launcher takes the group from this file when systemd restarts a VM that an earlier release has placed.
    installed = "/run/blixard/vms/web-0.json"
    alpha.succeed(f"""sed -i -E 's/("group": ?)"blixard-vm"/\\1"kvm"/' {installed}""")
    assert json.loads(alpha.succeed(f"cat {installed}"))["account"]["group"] == "kvm"
    alpha.succeed("systemctl restart blixard")
    wait_for("the configured group", lambda: json.loads(alpha.succeed(f"cat {installed}"))["account"]["group"],
             lambda group: group == "blixard-vm")
    wait_for_cluster([alpha])

with subtest("a runner with unknown paths sees only those that it names, and `plan` and `doctor` name its VM"):
    free_runner = add_runner("free", "words=$(cat /srv/photos/one)")
    upcoming = {"version": 1, "vms": wanted["vms"] | {"free": wanted["vms"]["web"] | {"runners": [free_runner]}}}
    alpha.succeed(f"echo {shlex.quote(json.dumps(upcoming))} > /run/upcoming.json")
    unknown = json.loads(alpha.succeed("blixard plan --json /run/upcoming.json"))["unknown"]
    assert any("free uses paths" in line and "$(cat /srv/photos/one)" in line for line in unknown), unknown

    free = declare("free", free_runner)
    SPARE = {"spare": ": < /run/secrets/spare"}
    assert reached(free, ALL | SPARE) == {"host-file"}
    assert [finding["found"].split(":")[0] for finding in doctor()] == ["free-0"], doctor()
    eventually("blixard logs free | grep hostPaths")

with subtest("the host's list adds paths to the view of a VM, but none of another VM's directory"):
    listed = shlex.join(["/run/secrets/spare", "/run/dbus", VMS, db])
    alpha.succeed(f"printf '#: path %s\\n' {listed} | install -D /dev/stdin /etc/blixard/host-paths/free")
    assert not doctor(), doctor()
    restart("free")
    assert reached(free, ALL | SPARE) == {"host-file", "spare", "dbus"}

with subtest("a runner creates a file in a directory of the host only if its list has that directory"):
    drop_in = "/run/systemd/system/blixard-vm@log-0.service.d"
    grant = "ReadWritePaths=/srv/disks /srv/logs"
    alpha.succeed(f"mkdir -p {drop_in} && printf '[Service]\\n{grant}\\n' > {drop_in}/grant.conf",
                  "systemctl daemon-reload; install -d -o blixard-vm /srv/disks /srv/logs")
    log = declare("log", add_runner("log", "touch /srv/disks/new", "-D /srv/logs/qemu.txt", host_paths="#: path /srv/logs"))
    assert reached(log, ALL | {"declared": ": > /srv/logs/new", "named": ": > /srv/disks/new"}) == {"declared"}
    eventually("test -e /srv/logs/qemu.txt")

with subtest("a link of one hypervisor does not close the volume of another VM"):
    ask(free, VOLUME)
    ask(db, f"ln -s {free}/data.img bait")
    restart("free")
    assert reached(free, {"volume": ": >> data.img"}) == {"volume"}
    ask(db, "rm bait")

with subtest("a guest with user networking follows the host's resolver, and its check opens no port of the host"):
    slirp = declare("slirp", add_runner("slirp", "", "-netdev user,id=net,hostfwd=tcp::8080-:80"))
    alpha.succeed("echo 'nameserver 192.0.2.53' > /etc/resolv.new && chmod 644 /etc/resolv.new",
                  "mv /etc/resolv.new /etc/resolv.conf")
    wait_for("the new resolver", lambda: ask(slirp, "cat /etc/resolv.conf"), lambda seen: "192.0.2.53" in seen)
    alpha.succeed("echo x | install -m 400 -o blixard-vm /dev/stdin /etc/later.key")
    assert reached(slirp, ALL | {"later-secret": ": < /etc/later.key"}) == set()
    assert not doctor(), doctor()

    alpha.succeed("systemd-run --unit local socat TCP-LISTEN:5432,fork,reuseaddr 'SYSTEM:touch /run/reached'")
    for ip in ["127.0.0.1", "192.168.1.1"]:
        wanted["vms"]["slirp"]["live"] = f"tcp://{ip}:8080"
        apply(alpha, wanted)
        eventually(f"(! blixard ssh --port 5432 nobody@slirp true) 2>&1 | grep \"{ip} is not the guest's own address\"")
    alpha.fail("test -e /run/reached")

with subtest("a link of a hypervisor fails the backup and the start, until root owns it"):
    alpha.succeed("install -d -m 700 /srv/backup", "install -m 600 -o blixard-vm /dev/null /srv/disks/extra.img",
                  "truncate -s 4M /srv/disks/extra.img")
    ask(web, "ln -s /srv/disks/extra.img extra.img; ln -s ../db-0/data.img stolen.img")
    remedy = f"chown -h root {web}/extra.img"
    assert any(remedy in finding["fix"] and finding["severity"] == "fault" for finding in doctor()), doctor()
    alpha.succeed("blixard vm stop web --wait", timeout=MAX_WAIT)
    assert f"chown -h root {web}/" in alpha.fail("blixard volume backup web --to /srv/backup 2>&1", timeout=MAX_WAIT)

    alpha.succeed(f"ln -s /gone {web}/dangling.img && chown -h blixard-vm {web}/dangling.img && {remedy} {web}/stolen.img")
    assert "dangling.img" in alpha.fail("blixard volume backup web --to /srv/backup 2>&1", timeout=MAX_WAIT)
    alpha.succeed(f"rm {web}/dangling.img && chown -h blixard-vm {web}/extra.img {web}/stolen.img")

    alpha.succeed("blixard vm start web")
    eventually(f"blixard logs web | grep '{web}/.*img'")
    alpha.succeed(f"{remedy} {web}/stolen.img")
    eventually("blixard logs web | grep 'belongs to Blixard or to another VM'")
    assert "another VM" in alpha.fail("blixard volume backup web --to /srv/backup 2>&1", timeout=MAX_WAIT)

    alpha.succeed(f"rm {web}/stolen.img")
    restart("web")
    assert reached(web, {"linked": ": < extra.img", "beside": FILES["disk"]}) == {"linked"}
    alpha.succeed("blixard vm stop web --wait", "blixard volume backup web --to /srv/backup", "blixard vm start web",
                  timeout=MAX_WAIT)

with subtest("a hypervisor that names the control socket of another VM cannot have that VM paused"):
    thief = f"exec /usr/bin/tail -f /dev/null -- -qmp unix:{db}/qmp.sock 2> /dev/null"
    declare("thief", add_stand_in_runner(alpha, "thief", "qemu", thief))
    alpha.fail("blixard vm pause thief", timeout=MAX_WAIT)
    alpha.succeed("journalctl --unit blixard-pause@thief-0 | grep 'served by another unit'")

with subtest("a layer that the host denies is skipped and reported, and without it the attempts succeed"):
    for setting, opened, explanation in [
        ("CapabilityBoundingSet=~CAP_SYS_ADMIN", FILES | HOST, "denies it a root directory"),
        ("SystemCallFilter=~landlock_create_ruleset", PROCESSES, "denies Landlock"),
    ]:
        drop_in = "/run/systemd/system/blixard-vm@web-0.service.d"
        alpha.succeed(f"mkdir -p {drop_in} && printf '[Service]\\n{setting}\\n' > {drop_in}/deny.conf",
                      "systemctl daemon-reload")
        restart("web")
        assert reached(web, ALL) == set(opened)
        wait_for_explanation("web", explanation)
        assert any(explanation in finding["found"] for finding in doctor()), doctor()
