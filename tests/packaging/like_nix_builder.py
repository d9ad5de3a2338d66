#!/usr/bin/env python3
"""A cargo runner that gives a test program the restrictions of the flake check `rust-tests`. Requires bubblewrap.

    cargo test --workspace --config "target.'cfg(unix)'.runner = 'tests/packaging/like_nix_builder.py'"

As in a Nix builder, the program has no capabilities, no /sys, only a loopback interface and only sh in /bin. It cannot use
setuid bits or extended attributes. Its PATH has the programs of stdenv and of test-programs.json.
The flake skips the tests named as_root_*. Here they run at the same time, without restrictions.
A program that hangs is killed, and its output names the unfinished tests.
"""

import ctypes
import errno
import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
AS_ROOT = "as_root_"
# Several times what the slowest program takes on two busy cores.
LIMIT_SECONDS = 15 * 60
TIMEOUT = [shutil.which("timeout") or "timeout", "--verbose", "--signal=KILL", "--foreground", str(LIMIT_SECONDS)]
# The tests of the core and the model never wait. They run in the background, where other jobs affect their wall time.
CPU_LIMIT = [shutil.which("prlimit") or "prlimit", f"--cpu={LIMIT_SECONDS}"]
# bubblewrap does not wait for its own first process, so the CPU time of the tests would not be counted.
FIRST_PROCESS = ["--as-pid-1", "/bin/sh", "-c", '"$@"; exit', "sh"]
STDENV = """
    [ awk base64 basename bash bzip2 cat chmod chown cksum cmp comm cp cut date dd df diff dirname du echo env expr false
    find grep gzip head id install kill ln ls mkdir mkfifo mktemp mv nice nohup od printf readlink realpath rm rmdir sed seq
    sha256sum sleep sort stat stty sync tac tail tar tee test timeout touch tr true truncate uname uniq wc xargs xz yes
"""
# What this machine's programs need in place of their closures in the Nix store.
LIBRARIES = ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/etc/mke2fs.conf"]
ETC = {
    "group": "root:x:0:\nnixbld:!:100:\n",
    "hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "passwd": "root:x:0:0::/build:/noshell\nnixbld:x:1000:100::/build:/noshell\n",
}
KEPT_VARIABLES = ("BLIXARD_", "CARGO_", "PROPTEST_", "RUST_")

# From seccomp.h.
SCMP_ACT_ALLOW = 0x7FFF0000
SCMP_ACT_ERRNO = 0x00050000
SCMP_CMP_MASKED_EQ = 7


class Comparison(ctypes.Structure):
    """libseccomp's scmp_arg_cmp."""

    _fields_ = [("argument", ctypes.c_uint), ("op", ctypes.c_int), ("mask", ctypes.c_uint64), ("value", ctypes.c_uint64)]


def seccomp_filter() -> int:
    """Returns a file descriptor with a BPF program that refuses the system calls that Nix refuses."""
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(SCMP_ACT_ALLOW))

    def refuse(call: str, error: int, *conditions: Comparison) -> None:
        number = library.seccomp_syscall_resolve_name(call.encode())
        array = (Comparison * len(conditions))(*conditions)
        if library.seccomp_rule_add_array(context, SCMP_ACT_ERRNO | error, number, len(array), array):
            sys.exit(f"cannot add a seccomp rule for {call}")

    for call, mode_argument in {"chmod": 1, "fchmod": 1, "fchmodat": 2}.items():
        for bit in (stat.S_ISUID, stat.S_ISGID):
            refuse(call, errno.EPERM, Comparison(mode_argument, SCMP_CMP_MASKED_EQ, bit, bit))
    for variant in ("", "f", "l"):
        for operation in ("get", "list", "set"):
            refuse(f"{variant}{operation}xattr", errno.ENOTSUP)
    file = os.memfd_create("filter")
    if library.seccomp_export_bpf(context, file):
        sys.exit("cannot export the seccomp filter")
    os.lseek(file, 0, os.SEEK_SET)
    return file


def link_programs(directory: Path) -> list[str]:
    """Fills the directory with links to the declared programs, and returns the options that mount their targets."""
    declared = json.loads((HERE / "test-programs.json").read_text())
    parents = set[Path]()
    directory.mkdir()
    for name in STDENV.split() + [name for names in declared.values() for name in names]:
        if found := shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin:/sbin"):
            program = Path(found).resolve()
            (directory / name).symlink_to(f"/inputs{program}")
            parents.add(program.parent)
    (directory / "sh").symlink_to("bash")
    return [word for parent in sorted(parents) for word in ("--ro-bind", str(parent), f"/inputs{parent}")]


def mounts(scratch: Path, program: Path) -> list[str]:
    """Returns bubblewrap's options for the builder's file system."""
    options = ["--dev", "/dev", "--proc", "/proc", "--ro-bind", "/bin/sh", "/bin/sh"]
    for name in ("build", "tmp"):
        (scratch / name).mkdir()
        options += ["--bind", str(scratch / name), f"/{name}"]
    for name, text in ETC.items():
        (scratch / name).write_text(text)
        options += ["--ro-bind", str(scratch / name), f"/etc/{name}"]
    for path in LIBRARIES:
        options += ["--ro-bind-try", path, path]
    for shared in (ROOT, ROOT / os.environ.get("CARGO_TARGET_DIR", "target"), program.parent):
        options += ["--bind", str(shared), str(shared)]
    options += link_programs(scratch / "path")
    return [*options, "--ro-bind", str(scratch / "path"), "/inputs/path", "--remount-ro", "/"]


def run_restricted(program: Path, arguments: list[str]) -> int:
    """Runs a program as a builder, and returns its exit status."""
    environment = {name: value for name, value in os.environ.items() if name.startswith(KEPT_VARIABLES)}
    environment |= {"HOME": "/build", "TMPDIR": "/build", "PATH": "/inputs/path", "TERM": "xterm-256color", "TZ": "UTC"}
    bwrap = shutil.which("bwrap") or sys.exit("cannot find bwrap\nhint: install bubblewrap")
    rules = seccomp_filter()
    limit = CPU_LIMIT if Path.cwd().name in ("core", "model") else TIMEOUT
    with tempfile.TemporaryDirectory(prefix="blixard-builder-") as scratch:
        command = [
            *limit, bwrap, "--unshare-user", "--unshare-ipc", "--unshare-net", "--unshare-pid", "--unshare-uts",
            "--uid", "1000", "--gid", "100", "--cap-drop", "ALL", "--hostname", "localhost", "--seccomp", str(rules),
            "--die-with-parent", "--new-session", *mounts(Path(scratch), program), *FIRST_PROCESS, str(program), *arguments,
        ]
        return subprocess.call(command, env=environment, stdin=subprocess.DEVNULL, pass_fds=[rules])


def root_tests(program: Path, arguments: list[str]) -> list[str]:
    """Returns the tests named as_root_* that the arguments select."""
    if program.name == "rust_out":  # A doctest, which would run instead of listing anything.
        return []
    listed = subprocess.check_output([program, *arguments, "--list"], text=True)
    return [line.removesuffix(": test") for line in listed.splitlines() if AS_ROOT in line]


def main(program: Path, arguments: list[str]) -> int:
    names = [] if "--list" in arguments else root_tests(program, arguments)
    if not names:
        return run_restricted(program, arguments)
    with subprocess.Popen([*TIMEOUT, program, "--exact", *names], stdout=subprocess.PIPE, text=True) as unrestricted:
        status = run_restricted(program, [*arguments, *(f"--skip={name}" for name in names)])
        print(unrestricted.communicate()[0])
    return status or unrestricted.returncode


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), sys.argv[2:]))
