//! Kills each operation before every system call that changes a file, and makes each such call fail for lack of space.
//! The clock is set at random before every run. Afterwards the last good data must be restorable, and a rerun must work.
//!
//! Each test runs itself under strace, which injects the fault. `BLIXARD_SEED=N` selects other clocks.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, thread};

use blixard_host::backup::restore::RestoreRole;
use blixard_host::backup::targets::BackupStore;
use blixard_host::import::{DiskSelection, ImportError, ImportRequest, PreparedImport, prepare_import};
use blixard_host::volumes::backup_history::BackupSchedule;
use blixard_model::types::Timestamp;

use crate::host::{DAY_MS, Host, new_host, stored_text_of, volumes};

const ROOT: &str = "BLIXARD_TEST_ROOT";
/// The system calls that can change a file. A name with a question mark does not exist on every architecture.
pub const CALLS: &str = "openat,write,pwrite64,ftruncate,fsync,?mkdir,mkdirat,?rename,renameat,renameat2,linkat,?unlink,unlinkat,?rmdir,\
                         ?chmod,fchmodat,fchown,fchownat,utimensat";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    Kill,
    NoSpace,
}

pub struct Outcome {
    pub succeeded: bool,
    pub trace: String,
}

/// Returns the host's directory if this process is the traced child of a test.
pub fn child_root() -> Option<PathBuf> {
    env::var_os(ROOT).map(PathBuf::from)
}

/// Runs the current test again under strace. Injects the fault at this occurrence of `calls`, counting those on `only`.
pub fn run_child(root: &Path, calls: &str, fault: Option<(Fault, usize)>, only: Option<&Path>) -> Outcome {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-y", "-s", "0", "-e", &format!("trace={calls}"), "-o"]).arg(log.path());
    strace.args(only.iter().flat_map(|path| ["-P".as_ref(), path.as_os_str()]));
    strace.args(fault.map(|(fault, at)| match fault {
        Fault::Kill => format!("--inject={calls}:signal=KILL:when={at}"),
        // Files must still open for reading. Every other call keeps failing, as on a disk that stays full.
        Fault::NoSpace => {
            format!("--inject={calls}:error=ENOSPC:when={at}{}", if calls == "openat" { "" } else { "+" })
        }
    }));
    strace.arg(env::current_exe().unwrap()).args(["--exact", thread::current().name().unwrap()]).env(ROOT, root);
    let output = strace.output().expect("strace is installed");
    let trace = fs::read_to_string(log.path()).unwrap() + &String::from_utf8_lossy(&output.stderr);
    Outcome { succeeded: output.status.success(), trace }
}

/// Returns each call that changes a file below `root`, with its number among its thread's calls of that name.
pub fn steps(trace: &str, root: &Path) -> Vec<(String, usize)> {
    let mut counts = BTreeMap::new();
    let root = root.display().to_string();
    let step = |line: &str| {
        let (thread, rest) = line.split_once(' ')?;
        let call = rest.trim_start().split_once('(')?.0.to_owned();
        let count = counts.entry((thread.to_owned(), call.clone())).or_insert(0);
        *count += 1;
        let changes = call != "openat" || rest.contains("O_CREAT") || rest.contains("O_TMPFILE");
        (changes && rest.contains(&root)).then_some((call, *count))
    };
    trace.lines().filter_map(step).collect()
}

/// Fills a host: a backup of an earlier volume, two backups and a snapshot of the current ones, and newer data.
fn prepare(host: &Host, random: &mut fastrand::Rng) {
    let mut at_any_time = |text: &str| {
        host.now.set(random.u64(0..40_000) * DAY_MS);
        host.write("data.img", text);
        host.write("logs.img", text);
    };
    at_any_time("earlier");
    host.back_up("earlier", 2);
    host.reinstall();
    for day in ["monday", "tuesday"] {
        at_any_time(day);
        fs::write(host.root.join(day), host.back_up(day, 2)).unwrap();
    }
    host.operation().snapshot(Some("tuesday")).unwrap();
    at_any_time("today");
    fs::write(host.root.join("now"), host.now.get().to_string()).unwrap();
}

fn both(text: &str) -> BTreeMap<String, String> {
    volumes(&[("data.img", text), ("logs.img", text)])
}

/// Returns the text of each entry of a store, oldest first, after checking that all are intact and consistent.
fn stored(host: &Host, store: &dyn BackupStore) -> Vec<String> {
    let text = |name: String| {
        let [data, logs] =
            ["data.img", "logs.img"].map(|image| stored_text_of(&Path::new(&store.location_of(&name)).join(image)));
        assert_eq!(data, logs, "{name}");
        data
    };
    let texts: Vec<_> = host.names(store).into_iter().map(text).collect();
    assert!(texts.is_empty() || host.damage(store).is_empty());
    texts
}

/// What must hold after any operation, however it ended.
fn assert_nothing_lost(host: &Host) {
    let backups = stored(host, &host.store());
    assert!(
        backups[0] == "earlier" && backups.len() >= 3 && backups.is_sorted_by_key(|text| text == "today"),
        "{backups:?}"
    );
    stored(host, &host.operation().snapshots());
    let directories = ["db-0", "db-0.given-up-1", "db-0.given-up-2", "db-0.given-up-3"];
    assert!(directories.iter().any(|name| host.contents_of(name) == both("today")), "the latest data is gone");
    assert!(
        [both("today"), both("tuesday")].contains(&host.contents()),
        "the volumes are mixed: {:?}",
        host.contents()
    );
}

/// Runs `operation` with each fault at each step. `is_done` tells whether it has had its effect.
fn inject_faults(operation: fn(&Host) -> bool, is_done: fn(&Host) -> bool) {
    inject_faults_after(|_| {}, operation, is_done);
}

fn inject_faults_after(set_up: fn(&Host), operation: fn(&Host) -> bool, is_done: fn(&Host) -> bool) {
    if let Some(root) = child_root() {
        let host = Host::new(&root);
        host.now.set(fs::read_to_string(root.join("now")).unwrap().parse().unwrap());
        std::process::exit(i32::from(!operation(&host)));
    }
    let seed = env::var("BLIXARD_SEED").map_or(38, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let mut run = |calls: &str, fault| {
        // Thousands of syncs would take minutes on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let host = Host::new(dir.path());
        prepare(&host, &mut random);
        set_up(&host);
        let Outcome { succeeded, trace } = run_child(dir.path(), calls, fault, None);
        println!(
            "seed {seed}, {calls} {fault:?}: succeeded: {succeeded}; {}",
            trace.lines().last().unwrap_or_default()
        );
        assert!(fault.is_none() || trace.contains("(INJECTED)") || trace.contains("killed by SIGKILL"), "{trace}");
        assert!(!succeeded || is_done(&host), "it reported success");
        // The agent's next scan, which also precedes a start, completes an interrupted switch of files.
        host.volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap();
        assert_nothing_lost(&host);
        host.now.set(random.u64(0..40_000) * DAY_MS);
        assert!(operation(&host) && is_done(&host), "the rerun failed");
        assert_nothing_lost(&host);
        assert_eq!(host.leftovers(), Vec::<PathBuf>::new());
        steps(&trace, dir.path())
    };
    let steps = run(CALLS, None);
    assert!(steps.len() >= 5, "{steps:?}");
    for (call, number) in &steps {
        for fault in [Fault::Kill, Fault::NoSpace] {
            run(call, Some((fault, *number)));
        }
    }
}

#[test]
fn a_backup_survives_a_fault_at_every_step() {
    inject_faults(
        |host| host.back_up_to(&mut host.store(), 2).is_ok(),
        |host| stored(host, &host.store()).last().is_some_and(|text| text == "today"),
    );
}

#[test]
fn a_restore_survives_a_fault_at_every_step() {
    inject_faults(
        |host| host.restore(Some(&fs::read_to_string(host.root.join("tuesday")).unwrap())).is_ok(),
        |host| host.contents() == both("tuesday"),
    );
}

#[test]
fn a_restore_within_a_dedicated_file_system_survives_a_fault_at_every_step() {
    inject_faults_after(
        |host| {
            fs::create_dir(host.path(".blixard")).unwrap();
            fs::set_permissions(host.path(""), fs::Permissions::from_mode(0o1770)).unwrap();
        },
        |host| host.restore(Some(&fs::read_to_string(host.root.join("tuesday")).unwrap())).is_ok(),
        |host| host.contents() == both("tuesday") && host.path(".blixard/db-0.given-up-1").exists(),
    );
}

#[test]
fn a_replacement_with_new_ids_survives_a_fault_at_every_step() {
    inject_faults(
        |host| host.restore_as(RestoreRole::Replacement, &host.operation().snapshots(), Some("tuesday")).is_ok(),
        |host| host.contents() == both("tuesday"),
    );
}

/// Sets today's volumes aside, and lets a second set-aside directory preserve one of the files.
fn set_aside_twice(host: &Host) {
    host.restore_from(&host.operation().snapshots(), None).unwrap();
    let [first, second] = ["db-0.given-up-1", "db-0.given-up-2"].map(|name| host.volumes.path(name));
    fs::create_dir(&second).unwrap();
    fs::hard_link(first.join("logs.img"), second.join("logs.img")).unwrap();
}

fn restore_first_copy(host: &Host) -> bool {
    let staged = host.operation().stage_set_aside("db-0.given-up-1", RestoreRole::Own, &Host::owner());
    staged.is_ok() && host.volumes.replace_with_staged(&host.instance).is_ok()
}

fn is_restored_and_unshared(host: &Host) -> bool {
    host.contents() == both("today") && fs::metadata(host.path("logs.img")).unwrap().nlink() == 1
}

#[test]
fn a_restore_of_a_shared_set_aside_image_survives_a_fault_at_every_step() {
    inject_faults_after(set_aside_twice, restore_first_copy, is_restored_and_unshared);
}

#[test]
fn an_image_is_not_shared_with_a_set_aside_directory_that_cannot_be_read() {
    if let Some(root) = child_root() {
        return assert!(restore_first_copy(&Host::new(&root)));
    }
    let (dir, host) = new_host();
    prepare(&host, &mut fastrand::Rng::with_seed(0));
    set_aside_twice(&host);
    let unreadable = host.volumes.path("db-0.given-up-2");
    let Outcome { succeeded, trace } =
        run_child(dir.path(), "getdents64", Some((Fault::NoSpace, 1)), Some(&unreadable));
    assert!(succeeded && trace.contains("(INJECTED)"), "{trace}");
    assert!(is_restored_and_unshared(&host));
}

#[test]
fn a_snapshot_survives_a_fault_at_every_step() {
    inject_faults(
        |host| host.operation().snapshot(None).is_ok(),
        |host| stored(host, &host.operation().snapshots()).last().is_some_and(|text| text == "today"),
    );
}

#[test]
fn a_rollback_survives_a_fault_at_every_step() {
    inject_faults(
        |host| host.restore_from(&host.operation().snapshots(), None).is_ok(),
        |host| host.contents() == both("tuesday"),
    );
}

#[test]
fn the_deletion_of_a_snapshot_survives_a_fault_at_every_step() {
    inject_faults(
        // A rerun finds nothing to delete if the first run got far enough.
        |host| {
            host.operation().delete_snapshot("tuesday").is_ok() || host.names(&host.operation().snapshots()).is_empty()
        },
        |host| host.names(&host.operation().snapshots()).is_empty(),
    );
}

#[test]
fn an_import_survives_a_fault_at_every_step() {
    inject_faults(
        |host| {
            let request = ImportRequest {
                source: host.path("data.img"),
                image: "new.img".to_owned(),
                selection: DiskSelection::FileSystem,
                replaces: false,
                size_mib: None,
            };
            let prepared =
                prepare_import(&host.volumes, &"new-0".parse().unwrap(), &Host::owner(), &request, &host.progress);
            // The volume exists if the first run got far enough, and must then be complete.
            matches!(prepared.and_then(PreparedImport::commit), Ok(()) | Err(ImportError::Exists(_)))
        },
        |host| host.contents_of("new-0") == volumes(&[("new.img", "today")]),
    );
}
