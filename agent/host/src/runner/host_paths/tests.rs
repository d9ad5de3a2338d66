use super::*;
use crate::runner::RUN_PROGRAM;
use crate::runner::tests::{TestRunner, runner_with};

/// What microvm.nix and Blixard's modules put before the hypervisor's command.
const GENERATED: &str = r#"#!/nix/store/a-bash/bin/bash
set -eou pipefail
rm -rf .scratch
mkdir .scratch
[ -e login.pub ] || printf '%4095s\n' > login.pub
if ! [ -e credentials.disk ]; then
  if [ -n "${INVOCATION_ID-}" ]; then
    echo "this host's Blixard is too old to give the VM its credentials: upgrade it" >&2
    exit 1
  fi
fi
if [ -n "${NOTIFY_SOCKET:-}" ]; then
  # It's the guest's notification (see sd_notify).
  /nix/store/a-socat/bin/socat -t0 UNIX-LISTEN:notify.vsock_8888,fork UNIX-SENDTO:$NOTIFY_SOCKET &
fi
PATH=$PATH:/nix/store/a-coreutils/bin:/nix/store/a-e2fsprogs/bin
if [ ! -e 'data.img' ]; then
  touch 'data.img'
  # Mark NOCOW
  chattr +C 'data.img' || true
  truncate -s 64M 'data.img'
  mkfs.ext4 -L 'data' 'data.img'
fi
if [ ! -e 'root.img' ] && [ ! -L 'root.img' ]; then
  mkdir -p .scratch
  rm -f .scratch/new
  mkfs.ext4 '.scratch/new'
  sync .scratch/new
  mv .scratch/new 'root.img'
  sync .
fi
exec 3<>/dev/tap$(< /sys/class/net/vm-web/ifindex)
runtime_args=
"#;

fn paths_of(pre_start: &str, arguments: &str) -> HostPaths {
    let command = r#"exec -a "microvm@web" /nix/store/a-qemu/bin/qemu-system-x86_64"#;
    runner_with(RUN_PROGRAM, &format!("{GENERATED}{pre_start}\n{command} {arguments} ${{runtime_args:-}} \"$@\"\n"))
        .host_paths()
}

fn absolute(paths: &HostPaths) -> Vec<&str> {
    paths.named.iter().filter(|path| path.is_absolute()).map(|path| path.to_str().unwrap()).collect()
}

#[test]
fn a_generated_runner_names_only_the_paths_of_its_declaration() {
    let arguments = "-append 'root=/dev/vda systemd.mount-extra=a:/var/lib' -drive 'format=raw,file=/srv/a,,b.img,if=none' \\\n \
                     -chardev socket,path=/run/tpm.sock -qmp unix:web.sock,server -drive format=raw,file=http://mirror/a.iso";
    let paths = paths_of("", arguments);
    assert_eq!((absolute(&paths), &paths.unknown), (vec!["/run/tpm.sock", "/srv/a,b.img"], &None));
}

#[test]
fn a_path_is_found_however_it_is_written() {
    for (pre_start, arguments, path) in [
        ("", "-fsdev 'local,path=/srv/my photos,readonly=true'", "/srv/my photos"),
        ("", r#"-blockdev '{"driver":"file","filename":"/srv/a.img"}'"#, "/srv/a.img"),
        ("", "-drive 'format=raw,file=nbd+unix:///a?socket=/run/nbd.sock'", "/run/nbd.sock"),
        ("", "-drive format=raw,file=disks/a.img", "disks/a.img"),
        ("cp /srv/seed.img root.img", "", "/srv/seed.img"),
        ("", "-name home-audio-0 -serial pty", "/dev/pts"),
        ("cat /srv/a,b", "", "/srv/a,b"),
        (r#"cat "/dev/disk/by-label/a\x20b""#, "", r"/dev/disk/by-label/a\x20b"),
        ("cat //srv/key", "", "/srv/key"),
        ("cat</srv/key>key", "", "/srv/key"),
        ("images=/srv/images", "-drive format=raw,file=$images/a.img", "/srv/images"),
        ("sh -c 'cat /srv/key'", "", "/srv/key"),
    ] {
        let paths = paths_of(pre_start, arguments);
        assert!(paths.named.contains(Path::new(path)) && paths.unknown.is_none(), "{path}: {paths:?}");
    }
}

#[test]
fn a_here_document_does_not_hide_the_paths_of_the_hypervisor() {
    let paths = paths_of("cat > motd <<END\nit's up\nEND", "-fsdev 'local,path=/srv/my photos' -cdrom /srv/a.iso");
    assert!(["/srv/my photos", "/srv/a.iso"].iter().all(|path| paths.named.contains(Path::new(path))), "{paths:?}");
}

#[test]
fn the_paths_are_unknown_if_a_program_or_a_value_may_have_others() {
    for (pre_start, arguments, reason) in [
        ("runtime_args=$(/nix/store/a-extra-args)", "", "uses '$(/nix/store/a-extra-args)'"),
        ("/nix/store/a-curl/bin/curl -O http://a/b", "", "runs /nix/store/a-curl/bin/curl"),
        ("true && systemctl is-active swtpm", "", "runs systemctl"),
        ("sh /etc/prepare.sh", "", "runs sh"),
        (". /etc/vm.conf", "", "runs ."),
        ("cd /srv", "", "runs cd"),
        ("read -r disk < /etc/disk", "", "runs read"),
        ("rm -f /srv/a.img", "", "runs rm"),
        ("cp -rL /srv/seed .", "", "runs cp"),
        ("cp /srv/{a,b}.img .", "", "uses '/srv/{a'"),
        ("cat /srv/a?", "", "uses '/srv/a?'"),
        ("base=/srv/a; cp $base.img .", "", "uses '$….img'"),
        ("until [ -S /run/tpm ]; do sleep 1; done", "", "looks for /run/tpm, which may appear after its start"),
        ("", "-chardev socket,path=a,reconnect-ms=1", "uses 'socket,path=a,reconnect-ms=1'"),
        ("", "-drive file=a.img", "has a disk without format=raw: 'file=a.img'"),
        ("cat /srv/a/../b", "", "uses /srv/a/../b"),
        ("trap 'cleanup' EXIT", "", "runs cleanup"),
        ("", "-drive format=raw,file=$CREDENTIALS_DIRECTORY/a", "uses '$CREDENTIALS_DIRECTORY'"),
        ("", "-drive \"format=raw,file=`cat disk`\"", "uses '$(cat disk)'"),
        ("", "-drive file=/srv/$HOSTNAME.img", "uses '/srv/$….img'"),
        ("", "-drive file=a.qcow2", "uses 'file=a.qcow2'"),
        ("", "-fsdev local,path=/", "uses /"),
    ] {
        let found = paths_of(pre_start, arguments).unknown.map(|unknown| unknown.to_string());
        assert_eq!(found.as_deref(), Some(reason), "{pre_start} {arguments}");
    }
    for text in ["\x7fELF", "#!/usr/bin/python3\n"] {
        assert_eq!(runner_with(RUN_PROGRAM, text).host_paths().unknown, Some(UnknownPaths::NoScript));
    }
}

#[test]
fn the_shutdown_script_adds_its_paths_and_leaves_them_known_unless_it_depends_on_the_host() {
    let shutdown = ("bin/microvm-shutdown", "#!/bin/sh\ncurl --unix-socket /run/fc.sock");
    let paths = TestRunner::with(&[(RUN_PROGRAM, "#!/bin/sh\nexec firecracker"), shutdown]).host_paths();
    assert_eq!((absolute(&paths), &paths.unknown), (vec!["/run/fc.sock"], &None));

    for (script, unknown) in [
        ("exec /srv/hooks/stop", Some(UnknownPaths::Program("/srv/hooks/stop".into()))),
        ("[ -e /srv/quick ] || sync", Some(UnknownPaths::Late("/srv/quick".into()))),
        ("[ -S /run/fc.sock ] || exit", None),
        ("while [ -d /proc/$MAINPID ]; do sleep 1; done", None),
    ] {
        let files =
            [(RUN_PROGRAM, "#!/bin/sh\nexec firecracker --api-sock /run/fc.sock"), ("bin/microvm-shutdown", script)];
        assert_eq!(TestRunner::with(&files).host_paths().unknown, unknown, "{script}");
    }
}

#[test]
fn a_list_adds_its_absolute_paths_and_makes_the_paths_known() {
    let with_list =
        |list: &str| TestRunner::with(&[(RUN_PROGRAM, "#!/bin/sh\nprepare /srv/a"), (RUNNER_LIST, list)]).host_paths();
    let paths = with_list("#!/bin/sh\n#: path /srv/my logs\n#: path ../db-0\n");
    assert_eq!((absolute(&paths), &paths.unknown), (vec!["/srv/a", "/srv/my logs"], &None));
    assert_eq!(paths.declared, ["/srv/my logs".into()].into());
    assert_eq!(with_list("").unknown, None);
    assert_eq!(with_list(&"#: path /srv\n".repeat(MAX_PATHS + 1)).unknown, Some(UnknownPaths::TooMany));
}

#[test]
fn the_configuration_of_firecracker_has_paths_of_the_host_and_of_the_guest() {
    let mut paths = HostPaths::default();
    let config = r#"{"boot-source": {"boot_args": "/guest"}, "drives": [{"path_on_host": "/srv/a.img"}]}"#;
    paths.add_json(&serde_json::from_str(config).unwrap());
    assert_eq!(absolute(&paths), ["/srv/a.img"]);
}

#[test]
fn the_command_of_a_task_is_read_like_a_line_of_a_script() {
    let of = |words: &[&str]| HostPaths::of_command(&words.iter().map(ToString::to_string).collect::<Vec<_>>());
    let paths = of(&["sh", "-c", "for log in /srv/a \"$1\"; do wc -l $log; done", "-", "/srv/b"]);
    assert_eq!((absolute(&paths), &paths.unknown), (vec!["/srv/a", "/srv/b"], &None));
    assert_eq!(of(&["pg_dump"]).unknown, Some(UnknownPaths::Program("pg_dump".into())));
}

#[test]
fn too_many_paths_or_nested_shells_are_unknown() {
    let drives: Vec<_> = (0..=MAX_PATHS).map(|number| format!("-drive format=raw,file=/srv/{number}")).collect();
    assert_eq!(paths_of("", &drives.join(" ")).unknown, Some(UnknownPaths::TooMany));
    let nested = (0..=MAX_DEPTH).fold("true".to_owned(), |inner, _| format!("sh -c {}", crate::shell::quoted(&inner)));
    assert!(paths_of(&nested, "").unknown.is_some());
}

#[test]
fn any_text_yields_only_paths_that_the_kernel_accepts() {
    const PARTS: &str = "$ ( ) { } ' \" \\ ` < > & ; # = , : / é \0 \n exec -a sh -c trap for read x";
    let parts: Vec<_> = PARTS.split(' ').chain([" "; 8]).collect();
    let mut random = fastrand::Rng::with_seed(1);
    let mut found = 0;
    for _ in 0..20_000 {
        let text: String = (0..random.u8(..16)).map(|_| parts[random.usize(..parts.len())]).collect();
        let mut paths = HostPaths::default();
        paths.add_script(&text, 0);
        assert!(paths.named.iter().all(|path| !path.to_str().unwrap().contains(EXPANSION)), "{text:?}");
        found += paths.named.len();
    }
    assert!(found > 500, "{found}");
}
