"""The disks and the contents of the volumes that the part `operations` measures."""

import contextlib
import itertools
import os
import random
import shutil
import tempfile
from pathlib import Path

from guests.qmp import Monitor
from host import RUN
from network import run

MIB, PAGE = 1 << 20, 4096


def add_disk(host, mount_point):
    """Gives a host an ext4 file system on a loop device, which counts its own IO. Returns the rig's path of it."""
    directory = host.directory / Path(mount_point).name
    directory.mkdir()
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as image:
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=1", "-T", "largefile", "-N", "100000",
            image.name, "32G")
        run("mount", "-o", "loop", image.name, str(directory))
    # Otherwise the page cache would hold all data twice.
    run("losetup", "--direct-io=on", run("findmnt", "--noheadings", "--output=SOURCE", str(directory)).strip())
    host.writable_binds.append((directory, mount_point))
    return directory


def new_image(image, mib):
    """Returns an empty file system with room for `mib` of data and a database's log."""
    image.unlink(missing_ok=True)
    run("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,root_owner=65534:65534", str(image), f"{2 * mib + 128}M")
    return image


@contextlib.contextmanager
def mounted(image, directory=RUN / "mnt", options="loop"):
    directory.mkdir(exist_ok=True)
    run("mount", "-o", options, str(image), str(directory))
    yield directory
    run("umount", "--recursive", str(directory))


def add_system_files(image, host, mib):
    """Copies a random sample of the host's /usr."""
    files = sorted(path for path in (host.root / "usr").rglob("*") if not path.is_symlink() and path.is_file())
    random.Random(mib).shuffle(files)
    left = mib * MIB
    with mounted(image) as directory:
        for number, file in enumerate(files):
            if file.stat().st_size <= left:
                left -= file.stat().st_size
                shutil.copyfile(file, directory / str(number))
    assert left < MIB, f"the host has less than {mib} MiB of system files"


def append_log(image, mib):
    """Appends lines to the log of a web server."""
    with mounted(image) as directory, (directory / "access.log").open("a") as log:
        source, end = random.Random(log.tell()), log.tell() + mib * MIB
        while log.tell() < end:
            log.writelines(f"10.0.{source.randrange(256)}.{source.randrange(256)} GET /orders/{source.randrange(10**6)} "
                           f"HTTP/1.1 200 {source.randrange(9000)} request={source.getrandbits(64):x}\n" for _ in range(500))


def run_pgbench(image, system_disk, arguments):
    """Runs PostgreSQL from the system disk of the rig's guest, with its data in the image."""
    script = f"""export PATH=/usr/lib/postgresql/17/bin:/usr/bin PGDATA=/mnt/data PGHOST=/mnt LC_ALL=C
        [ -e $PGDATA ] || initdb --no-sync
        pg_ctl --log /mnt/log --options "-h '' -k /mnt -c fsync=off" start
        pgbench {arguments} postgres
        pg_ctl stop"""
    with mounted(system_disk, RUN / "postgres", "loop,ro") as root, mounted(image, root / "mnt"):
        run("mount", "--bind", "/dev", str(root / "dev"))
        run("mount", "-t", "tmpfs", "tmpfs", str(root / "dev/shm"))
        run("chroot", "--userspec=65534:65534", str(root), "sh", "-ec", script)


def write_through_qemu(host, volume, image):
    """Writes the pages in which the image differs, so that QEMU's bitmaps record them as they would a guest's writes."""
    file = Path(host.path(volume))
    qemu = Monitor(str(file.with_name("events.sock")))
    with file.open("rb") as old, image.open("rb") as new, tempfile.NamedTemporaryFile(dir=file.parent) as extent:
        os.fchmod(extent.fileno(), 0o644)
        changed = [old.read(PAGE) != new.read(PAGE) for _ in range(file.stat().st_size // PAGE)]
        offset = 0
        for differs, pages in itertools.groupby(changed):
            length = PAGE * len(list(pages))
            if differs:
                os.pwrite(extent.fileno(), os.pread(new.fileno(), length, offset), 0)
                write = f"write -q -s {Path(extent.name).name} {offset} {length}"
                qemu.execute("human-monitor-command", {"command-line": f'qemu-io data "{write}"'})
            offset += length
    run("cmp", str(file), str(image))


def disk_traffic_mib(disk):
    """Evicts the files of a disk from the page cache, and returns all that the disk has read and written."""
    run("sync", "--file-system", str(disk))
    for file in filter(Path.is_file, disk.rglob("*")):
        with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    device = disk.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return (int(counters[2]) + int(counters[6])) * 512 / MIB
