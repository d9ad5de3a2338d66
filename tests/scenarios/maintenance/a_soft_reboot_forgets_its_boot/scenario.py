"""A soft reboot keeps /run, so the drain removes the files that mark this boot, from within its sandbox."""

MARKS = ["/run/blixard/boot.json", "/run/blixard/offered"]
# A container cannot reboot softly, so the drain gets a systemctl that reports one.
SYSTEMCTL = """#!/bin/sh
case $1 in is-system-running) echo stopping ;; list-jobs) echo "1 soft-reboot.target start waiting" ;; esac"""

wait_for_cluster([alpha])
alpha.wait_until_succeeds(f"ls {' '.join(MARKS)}", timeout=MAX_WAIT)
alpha.succeed(
    f"printf '%s\\n' {shlex.quote(SYSTEMCTL)} | install -D /dev/stdin /opt/soft/systemctl",
    "printf '[Service]\\nEnvironment=PATH=/opt/soft\\n' > /etc/systemd/system/blixard-drain.service.d/soft.conf",
    "systemctl daemon-reload && systemctl stop blixard-drain.service",
    timeout=MAX_WAIT,
)
for mark in MARKS:
    alpha.fail(f"test -e {mark}")
