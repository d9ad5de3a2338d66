use super::*;
use crate::runner::RUN_PROGRAM;
use crate::runner::tests::TestRunner;

fn isolated(arguments: &str, substitutes: &Substitutes) -> String {
    let arguments: Vec<_> = arguments.split(' ').map(str::to_owned).collect();
    isolate(&arguments, substitutes).map_or_else(|obstacle| obstacle.to_string(), |words| words.join(" "))
}

#[test]
fn a_volume_is_read_from_the_disk_server_under_any_name() {
    let directory = tempfile::tempdir().unwrap();
    let stand_ins = ["other", "old"].map(|name| {
        std::fs::write(directory.path().join(name), "").unwrap();
        FileIdentity::of(&directory.path().join(name)).unwrap()
    });
    std::fs::rename(directory.path().join("old"), directory.path().join("a,b")).unwrap();
    let substitutes = Substitutes { stand_ins: stand_ins.into(), shares: Vec::new() };
    let file = format!("file={}/a,,b", directory.path().display());
    assert_eq!(
        isolated(&format!("-nographic -drive id=a,{file} --drive {file},read-only=on"), &substitutes),
        "-nographic -drive id=a,file=nbd+unix:///1?socket=../disks.sock \
         --drive read-only=on,file=nbd+unix:///1?socket=../disks.sock"
    );
}

#[test]
fn a_share_of_the_store_becomes_read_only() {
    let share = |path| isolated(&format!("-fsdev local,path={path},readonly=false"), &Substitutes::default());
    assert_eq!(share("/nix/store"), "-fsdev local,path=/nix/store,readonly=on");
    for path in ["/nix/store/../var", "/nix/stored"] {
        assert!(share(path).starts_with("it can write to the share"), "{path}");
    }
}

#[test]
fn the_files_that_a_host_must_provide_are_known() {
    let arguments = "-fw_cfg name=a,file=/run/secrets/a -fw_cfg name=b,file=login.pub -fsdev local,path=/nix/store \
                     -fsdev local,path=/srv/www -drive file=/srv/a.iso -name /srv/other";
    let arguments: Vec<_> = arguments.split(' ').map(str::to_owned).collect();
    assert_eq!(host_files(&arguments), ["/run/secrets/a", "/srv/www", "/srv/a.iso"].map(PathBuf::from));
}

#[test]
fn what_stays_within_the_sandbox_is_unchanged() {
    let arguments = "-M q35 -nodefaults -chardev stdio,id=stdio -serial chardev:stdio -qmp unix:db.sock,server \
                     -drive file=/nix/store/a,,b,read-only=on -drive file=new.img -drive file=.scratch/0 \
                     -drive file=/nix/store/a.iso,media=cdrom -fsdev local,path=/nix/store,readonly=true \
                     -netdev tap,id=a,ifname=vm -netdev user,id=b -chardev socket,id=agent,path=agent.sock,server=on";
    assert_eq!(isolated(arguments, &Substitutes::default()), arguments);
}

#[test]
fn sockets_of_the_host_are_disconnected_and_shares_get_their_own() {
    let substitutes = Substitutes { shares: vec![("/run/db.store".into(), ".share-0".into())], ..<_>::default() };
    let arguments = "-chardev socket,id=fs,path=/run/db.store -device vhost-vsock-pci,guest-cid=7 \
                     -chardev socket,id=a,path=/run/a,server=off -chardev file,path=../../db-0/log,id=b,mux=on";
    assert_eq!(
        isolated(arguments, &substitutes),
        "-chardev socket,id=fs,path=.share-0 -chardev null,id=a -chardev null,id=b,mux=on"
    );
}

#[test]
fn what_cannot_be_isolated_is_refused_by_name() {
    for (arguments, name) in [
        ("-drive file=/dev/sdb,read-only=off", "its disk /dev/sdb"),
        ("-drive file=../db-0/data.img", "its disk ../db-0/data.img"),
        ("-drive file=disks/data.img", "its disk disks/data.img"),
        ("-drive file=nbd:unix:/run/a,readonly=on", "its disk nbd:unix:/run/a"),
        ("-drive file.filename=data.img", "-drive 'file.filename=data.img'"),
        ("-blockdev driver=file,filename=data.img", "-blockdev"),
        ("-hda data.img", "-hda data.img"),
        ("-fsdev local,path=/srv/www,readonly=false", "write to the share /srv/www"),
        ("-virtfs local,path=www,readonly=on", "its share www"),
        ("-device vfio-pci,host=01:00.0", "host device 'vfio-pci"),
        ("-device driver=usb-host,hostbus=1", "usb-host"),
        ("-netdev tap,id=a,fd=3", "-netdev"),
        ("-netdev stream,id=a,addr.type=unix,addr.path=/run/a", "-netdev"),
        ("-serial /dev/ttyUSB0", "-serial /dev/ttyUSB0"),
        ("-serial unix:/run/modem", "unix:/run/modem"),
        ("-object memory-backend-file,mem-path=/dev/shm/a", "/dev/shm/a"),
    ] {
        let refusal = isolated(arguments, &Substitutes::default());
        assert!(refusal.starts_with("it") && refusal.contains(name), "{arguments}: {refusal}");
    }
}

#[test]
fn a_runner_is_refused_before_it_runs() {
    let refusal = |arguments: &str, files: &[(&str, &str)]| {
        let runner = TestRunner::with(files);
        runner.write(RUN_PROGRAM, &format!("#!/bin/sh\nexec qemu-system-x86_64 -m 1G {arguments}\n"));
        obstacles(&runner).iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    };
    let share = [("share/microvm/virtiofs/a/source", "/nix/store"), ("share/microvm/virtiofs/a/socket", "/run/a")];
    assert_eq!(refusal("-drive \"file=$PWD/a\" ${more:-}", &[share[0], share[1], ("bin/blixard-store-share", "")]), "");
    assert_eq!(refusal("", &share), "", "the host serves the store of a pinned VM");
    let pinned = [("share/microvm/virtiofs/a/source", "/srv/a"), share[1]];
    assert_eq!(
        refusal("-fsdev local,path=/srv/b", &pinned),
        "it can write to the share /srv/b; its share /srv/a is served only to the original"
    );
    assert!(refusal("-drive 'file=/srv/a b'", &[]).contains("its disk '/srv/a b'"));
    assert!(refusal("-object memory-backend-memfd,hugetlb=on", &[]).contains("huge pages"));
    assert!(refusal("", &[("share/microvm/pci-devices", "0000:01:00.0")]).contains("0000:01:00.0"));
    let macvtap = ("share/microvm/macvtap-interfaces", "vm-a 02:00:00:00:00:01 eth0 bridge");
    assert!(refusal("", &[macvtap]).contains("macvtap vm-a"));
    assert!(refusal("", &[("bin/blixard-shared-storage", "")]).contains("shared storage"));
    assert_eq!(obstacles(&TestRunner::with(&[(RUN_PROGRAM, "#!/bin/sh\nexec firecracker\n")])), [Obstacle::Runner]);
}

#[test]
fn any_value_survives_being_split_into_fields() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..5000 {
        let value: String = (0..random.u8(..9)).filter_map(|_| random.choice([",", "=", "file", "é", "/"])).collect();
        assert_eq!(Fields::parse(&value).to_string(), value);
        _ = rewrite("-drive", &value, &Substitutes::default());
    }
}
