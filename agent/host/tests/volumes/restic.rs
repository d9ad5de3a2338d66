//! Backups with the real restic, in version 0.18 or later.

use std::net::TcpListener;
use std::num::NonZeroUsize;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use blixard_host::backup::error::OperationError;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_sys::error_chain;
use rustix::process::{Pid, Signal, kill_process};

use crate::faults::{Fault, child_root, run_child};
use crate::host::{Host, STAGING, new_host, volumes};
use crate::partial::assert_partial_backups_displace_none;
use crate::repository::{TestRepository, corrupt};

/// Starts a backup of plain restic, which holds a lock until it is killed.
fn hold_lock(repository: &TestRepository) -> Child {
    let holder = repository.command(&["backup", "--stdin", "--quiet"]).stdin(Stdio::piped()).spawn().unwrap();
    while !repository.files("locks").iter().any(|lock| lock.file_name().unwrap().len() == 64) {
        thread::yield_now();
    }
    holder
}

fn retain_one(host: &Host, repository: &TestRepository) -> Result<usize, OperationError> {
    host.operation().apply_retention(&mut repository.store(host), NonZeroUsize::MIN)
}

#[test]
fn a_partial_backup_removes_none_and_does_not_count_later() {
    let (dir, host) = new_host();
    assert_partial_backups_displace_none(&host, &mut TestRepository::new(dir.path()).store(&host));
}

#[test]
fn a_killed_backup_does_not_count_and_the_next_one_removes_its_parts() {
    let back_up =
        |host: &Host| host.back_up_to(&mut TestRepository::new(&host.root).store(host), 1).unwrap().entry.name;
    if let Some(root) = child_root() {
        back_up(&Host::new(&root));
        return;
    }
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    host.write("a.img", "first");
    host.write("b.img", "monday");
    // The second image takes two reads.
    host.fill("b.img", 0..1, 1);
    let first = back_up(&host);
    host.write("b.img", "tuesday");
    // strace waits for restic, so the repository is final when it returns.
    let outcome = run_child(dir.path(), "pread64", Some((Fault::Kill, 2)), Some(&host.path("b.img")));
    let store = repository.store(&host);
    assert!(!outcome.succeeded && repository.files("snapshots").len() > 2, "{}", outcome.trace);
    assert_eq!(host.names(&store), [first]);
    host.now.set(0);
    back_up(&host);
    host.write("b.img", "mistake");
    host.restore_from(&store, None).unwrap();
    assert_eq!(host.contents(), volumes(&[("a.img", "first"), ("b.img", "tuesday")]));
    assert_eq!(repository.files("snapshots").len(), 2);
}

#[test]
fn a_policy_keeps_more_backups_across_hosts_and_plain_restic_reads_them() {
    let (dir, mut host) = new_host();
    let mut repository = TestRepository::new(dir.path());
    repository.settings.prune_opts = vec!["--keep-last=2".to_owned()];
    host.is_home.set(true);
    for (node, day) in [("alpha", "monday"), ("beta", "tuesday"), ("beta", "wednesday")] {
        host.node = node.parse().unwrap();
        host.write("data.img", day);
        host.back_up_to(&mut repository.store(&host), 1).unwrap();
    }
    assert_eq!(repository.files("snapshots").len(), 2);
    assert!(repository.run(&["dump", "latest", "/data.img"]).stdout == fs::read(host.path("data.img")).unwrap());
}

#[test]
fn after_a_restore_has_found_damage_no_backup_counts_until_it_is_read_back() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut store = repository.store(&host);
    host.write("data.img", "monday");
    host.fill("data.img", 0..3, 1);
    let names = [(); 2].map(|()| host.back_up_to(&mut store, 0).unwrap().entry.name);
    let pack = repository.files("data").pop().unwrap();
    corrupt(&pack);
    let error = error_chain(&host.restore_from(&store, None).unwrap_err());
    assert!(error.contains("is damaged: data.img cannot be read") && host.leftovers().is_empty(), "{error}");
    assert!(host.operation().is_unverified(&store, &names[0]));

    // The index still lists the damaged data, so a new backup reuses it.
    for snapshot in repository.files("snapshots") {
        fs::remove_file(snapshot).unwrap();
    }
    let error = host.back_up_to(&mut store, 1).unwrap_err();
    assert!(matches!(error, OperationError::SharesDamage { .. }), "{error}");

    // This is what the hint says.
    let check = repository.run(&["check", "--read-data"]);
    let said = String::from_utf8_lossy_owned([check.stdout, check.stderr].concat());
    let repairs: Vec<_> = said.lines().filter_map(|line| line.strip_prefix("restic repair ")).collect();
    assert!(!repairs.is_empty(), "{said}");
    for repair in repairs {
        let arguments: Vec<_> = ["repair"].into_iter().chain(repair.split(' ')).collect();
        assert!(repository.run(&arguments).status.success(), "{repair}");
    }
    let repaired = host.back_up_to(&mut store, 1).unwrap().entry.name;
    assert!(host.damage(&store).is_empty() && !host.operation().is_unverified(&store, &repaired));
    host.back_up_to(&mut store, 1).unwrap();
    assert!(!host.operation().is_unverified(&store, "any later backup"));
    host.restore_from(&store, None).unwrap();
}

#[test]
fn damage_that_another_host_reports_makes_a_backup_be_read_back() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    host.write("data.img", "monday");
    host.fill("data.img", 0..3, 1);
    host.back_up_to(&mut repository.store(&host), 0).unwrap();
    corrupt(&repository.files("data").pop().unwrap());
    host.back_up_to(&mut repository.store(&host), 0).unwrap();
    host.is_target_damaged.set(true);
    let error = host.back_up_to(&mut repository.store(&host), 0).unwrap_err();
    assert!(matches!(error, OperationError::SharesDamage { .. }), "{error}");
}

#[test]
fn damage_that_another_host_no_longer_reports_still_makes_a_backup_be_read_back() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut store = repository.store(&host);
    host.write("data.img", "monday");
    host.fill("data.img", 0..3, 1);
    let first = host.back_up_to(&mut store, 0).unwrap().entry.name;
    corrupt(&repository.files("data").pop().unwrap());
    host.volumes.distrust_backups(&store.location(), Some(&host.instance)).unwrap();
    assert!(!host.operation().is_unverified(&store, &first));
    host.volumes.distrust_backups(&store.location(), None).unwrap();
    assert!(host.operation().is_unverified(&store, &first));
    let error = host.back_up_to(&mut store, 0).unwrap_err();
    assert!(matches!(error, OperationError::SharesDamage { .. }), "{error}");
}

#[test]
fn a_backup_to_a_new_repository_ends_the_report_of_the_previous_one() {
    let (dir, host) = new_host();
    let previous = TestRepository::new(dir.path());
    host.write("data.img", "monday");
    host.fill("data.img", 0..3, 1);
    host.back_up_to(&mut previous.store(&host), 0).unwrap();
    corrupt(&previous.files("data").pop().unwrap());
    assert_eq!(host.damage(&previous.store(&host)).len(), 1);
    host.back_up_to(&mut TestRepository::new(&dir.path().join("new")).store(&host), 0).unwrap();
    assert!(host.volumes.read_note("db-0").unwrap().backups.damaged.is_empty());
}

#[test]
fn a_prune_finds_a_missing_pack_and_the_hint_repairs_that() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut store = repository.store(&host);
    host.write("data.img", "monday");
    host.fill("data.img", 0..3, 1);
    host.back_up_to(&mut store, 0).unwrap();
    fs::remove_file(repository.files("data").pop().unwrap()).unwrap();
    let error = repository.client(&host).prune(&host.progress).unwrap_err().to_string();
    assert!(error.starts_with("restic has found damage in ") && error.contains("repair index"), "{error}");
    assert!(repository.run(&["repair", "index"]).status.success());
    host.back_up_to(&mut store, 0).unwrap();
    assert!(host.damage(&store).is_empty());
    repository.client(&host).prune(&host.progress).unwrap();
}

#[test]
fn a_host_without_volumes_remembers_damage_for_those_that_arrive() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut store = repository.store(&host);
    let location = store.location();
    let is_suspect = |location: &str| host.volumes.may_inherit_damage(&host.instance, location);
    assert!(!is_suspect(&location));
    host.volumes.distrust_backups(&location, None).unwrap();
    assert!(is_suspect(&location) && !is_suspect("/another"));
    host.configured.set(Some(TargetKind::Restic));
    host.write("data.img", "monday");
    host.back_up_to(&mut store, 0).unwrap();
    assert!(!is_suspect(&location));
}

#[test]
fn a_server_that_never_responds_is_an_error_within_a_minute() {
    let (dir, host) = new_host();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut repository = TestRepository::new(dir.path());
    repository.settings.repository = Some(format!("rest:http://{}/", server.local_addr().unwrap()));
    let began = Instant::now();
    let error = repository.store(&host).catalog(&host.progress).unwrap_err();
    assert!(error.to_string().contains("timeout"), "{error}");
    assert!(began.elapsed() < Duration::from_secs(60));
}

#[test]
fn a_prune_during_a_read_is_not_damage() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    host.write("data.img", "monday");
    host.fill("data.img", 0..48, 1);
    host.back_up_to(&mut repository.store(&host), 0).unwrap();
    (0..48).step_by(8).for_each(|mib| host.fill("data.img", mib..mib + 2, 2));
    host.back_up_to(&mut repository.store(&host), 1).unwrap();
    let packs = repository.files("data");
    let progress = &host.progress;
    let marker = format!("RESTIC_REPOSITORY={}\0", repository.path.display());
    let is_reader = |process: &fs::DirEntry| {
        let has = |file, text: &str| fs::read_to_string(process.path().join(file)).is_ok_and(|all| all.contains(text));
        has("cmdline", "\0dump\0") && has("environ", &marker)
    };
    progress.rewind(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            while progress.report().done_bytes == 0 {
                thread::yield_now();
            }
            let reader = fs::read_dir("/proc").unwrap().flatten().find(is_reader).expect("restic is still reading");
            let reader = Pid::from_raw(reader.file_name().to_str().unwrap().parse().unwrap()).unwrap();
            kill_process(reader, Signal::STOP).unwrap();
            let pruned = repository.run(&["prune", "--max-unused=0"]);
            kill_process(reader, Signal::CONT).unwrap();
            assert!(pruned.status.success(), "{pruned:?}");
        });
        assert_eq!(host.damage(&repository.store(&host)), [""; 0]);
    });
    assert!(packs.iter().any(|pack| !pack.exists()));
}

#[test]
fn a_lock_delays_only_retention_and_is_removed_once_its_process_has_died() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    host.write("data.img", "monday");
    let mut holder = hold_lock(&repository);
    for _ in 0..2 {
        host.back_up_to(&mut repository.store(&host), 0).unwrap();
    }
    let obstacle = retain_one(&host, &repository).unwrap_err().obstacle().unwrap();
    assert!(obstacle.starts_with(&format!("the restic lock of PID {} on ", holder.id())), "{obstacle}");
    holder.kill().and_then(|()| holder.wait()).unwrap();
    assert_eq!(retain_one(&host, &repository).unwrap(), 1);
}

#[test]
fn as_root_a_process_with_the_pid_of_a_stale_lock_gets_no_signal() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut bystander = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    // A PID namespace stands for the previous boot. Its end kills restic.
    let script = r#"echo $(($0 - 1)) > /proc/sys/kernel/ns_last_pid || exit
        restic "$@" <&0 &
        until ls repository/locks | grep -Eqx '.{64}'; do kill -0 $! || exit; done"#;
    let mut earlier_boot = Command::new("unshare");
    earlier_boot.args(["--pid", "--fork", "--mount-proc", "bash", "-c", script, &bystander.id().to_string()]);
    earlier_boot.args(repository.command(&["backup", "--stdin", "--quiet"]).get_args());
    let (input, _open_end) = std::io::pipe().unwrap();
    assert!(earlier_boot.current_dir(dir.path()).stdin(input).status().unwrap().success());

    let obstacle = repository.client(&host).prune(&host.progress).unwrap_err().obstacle().unwrap();
    assert!(obstacle.contains(&format!("PID {} ", bystander.id())), "{obstacle}");
    let status = bystander.wait().unwrap();
    assert!(status.success(), "{status}");
    repository.client(&host).prune(&host.progress).unwrap();
}

#[test]
fn a_recent_lock_stays_if_another_cluster_has_a_host_of_the_same_name() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let namesake = Host { cluster: STAGING.parse().unwrap(), ..Host::new(&dir.path().join("staging")) };
    host.write("data.img", "monday");
    host.back_up_to(&mut repository.store(&host), 0).unwrap();
    repository.store(&namesake).open_for_writing(&namesake.progress).unwrap();
    // To this host, the first backup of the other one looks like this.
    let mut holder = hold_lock(&repository);
    holder.kill().and_then(|()| holder.wait()).unwrap();
    assert!(repository.client(&host).prune(&host.progress).unwrap_err().obstacle().is_some());
}

#[test]
fn an_unreadable_snapshot_and_a_wrong_password_are_named() {
    let (dir, host) = new_host();
    let repository = TestRepository::new(dir.path());
    let mut store = repository.store(&host);
    host.write("data.img", "monday");
    for _ in 0..2 {
        host.back_up_to(&mut store, 0).unwrap();
    }
    corrupt(&repository.files("snapshots")[0]);
    fs::remove_dir_all(dir.path().join("cache")).unwrap();
    assert_eq!(host.names(&store).len(), 2);
    let error = error_chain(&host.restore_from(&store, None).unwrap_err());
    assert!(error.contains("restic cannot load it") && error.contains("--at"), "{error}");
    fs::write(dir.path().join("password"), "wrong").unwrap();
    let error = error_chain(&store.catalog(&host.progress).unwrap_err());
    assert!(error.contains("wrong password") && !error.contains("message_type"), "{error}");
}
