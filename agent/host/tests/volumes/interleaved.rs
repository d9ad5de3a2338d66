//! Hosts of two clusters work on one restic repository at the same time, and are killed at random moments.
//!
//! Each operation is a process that runs this test again. `BLIXARD_SEED=N` selects other histories.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

use blixard_host::backup::error::OperationError;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::verify::BackupSelection;
use blixard_host::files::fd_link;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::host::{DAY_MS, Host, STAGING, volumes};
use crate::repository::TestRepository;

/// The directory of a history, and then a host, an operation and a round, on separate lines.
const ORDER: &str = "BLIXARD_TEST_ORDER";
const HOSTS: [&str; 3] = ["alpha", "beta", "staging"];
const OPERATIONS: [&str; 6] = ["backup", "backup", "backup", "prune", "verify", "restore"];
const ROUNDS: u64 = 12;
const KEEP: usize = 2;

/// Returns a host. The staging cluster has a copy of alpha's VM.
fn host_named(root: &Path, name: &str) -> Host {
    let mut host = Host::new(&root.join(name));
    host.node = name.parse().unwrap();
    match name {
        "beta" => host.instance = "git-0".parse().unwrap(),
        "staging" => host.cluster = STAGING.parse().unwrap(),
        _ => {}
    }
    host
}

fn perform(root: &Path, name: &str, operation: &str, round: u64) -> Result<(), OperationError> {
    let host = host_named(root, name);
    let repository = TestRepository::new(root);
    let mut store = repository.store(&host);
    host.operation().clean_up()?;
    match operation {
        "backup" => {
            host.now.set(round * DAY_MS);
            host.write("data.img", &format!("{name} {round}"));
            host.fill("data.img", round % 3..round % 3 + 1, round);
            host.back_up_to(&mut store, KEEP).map(drop)
        }
        "prune" => repository.client(&host).prune(&host.progress),
        "verify" => host.operation().verify(&store, BackupSelection::All).map(drop),
        _ => host.restore_from(&store, None).map(drop),
    }
}

fn start(root: &Path, name: &str, operation: &str, round: u64) -> Child {
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", "--nocapture", thread::current().name().unwrap()]).stdout(Stdio::piped());
    child.env(ORDER, format!("{}\n{name}\n{operation}\n{round}", root.display())).process_group(0).spawn().unwrap()
}

/// Runs one operation on each host, and returns the hosts whose backup has succeeded.
///
/// restic may outlive an operation that is killed. Each of the `outputs` ends once its operation's restic has exited.
fn run_round(root: &Path, round: u64, random: &mut fastrand::Rng, outputs: &mut Vec<ChildStdout>) -> Vec<&'static str> {
    let mut running = HOSTS.map(|name| {
        let operation = random.choice(OPERATIONS).unwrap();
        (name, operation, start(root, name, operation, round))
    });
    for (_, _, child) in &running {
        thread::sleep(Duration::from_millis(random.u64(0..400)));
        // The process may have finished, but its id is taken until it is waited for.
        match random.u8(0..6) {
            0 => drop(kill_process(Pid::from_child(child), Signal::KILL)),
            1 => drop(kill_process_group(Pid::from_child(child), Signal::KILL)),
            _ => {}
        }
    }
    let mut backed_up = Vec::new();
    for (name, operation, child) in &mut running {
        let status = child.wait().unwrap();
        outputs.extend(child.stdout.take());
        assert!(status.success() || status.code().is_none(), "{operation} on {name} has failed in round {round}");
        backed_up.extend((status.success() && *operation == "backup").then_some(*name));
    }
    backed_up
}

#[test]
fn every_backup_that_is_listed_as_good_restores() {
    if let Ok(order) = env::var(ORDER) {
        let [root, name, operation, round] = order.lines().collect::<Vec<_>>()[..] else { panic!("{order}") };
        fd_link::inherit(io::stdout()).unwrap();
        loop {
            match perform(root.as_ref(), name, operation, round.parse().unwrap()) {
                Err(error) if error.obstacle().is_some() && operation == "backup" => {}
                Err(error) if error.obstacle().is_some() => return,
                result => return result.unwrap(),
            }
        }
    }
    let seed = env::var("BLIXARD_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let repository = TestRepository::new(root);
    for (name, operation) in [("alpha", "backup"), ("beta", "backup"), ("staging", "restore"), ("staging", "backup")] {
        perform(root, name, operation, 0).unwrap();
    }
    let mut backed_up = HOSTS.to_vec();
    let mut outputs = Vec::new();
    for round in 1..=ROUNDS {
        backed_up.extend(run_round(root, round, &mut random, &mut outputs));
    }
    for mut output in outputs {
        io::copy(&mut output, &mut io::sink()).unwrap();
    }
    for name in HOSTS {
        let host = host_named(root, name);
        let store = repository.store(&host);
        let listed = host.operation().list(&store).unwrap();
        assert!(listed.iter().all(|(_, damage)| damage.is_none()), "nothing was damaged: {listed:?}");
        let catalog = store.catalog(&host.progress).unwrap();
        let own: Vec<_> = catalog.backups().filter(|backup| backup.metadata.node == host.node).collect();
        assert!(own.len() >= KEEP.min(backed_up.iter().filter(|other| **other == name).count()), "{name}: {own:?}");
        for backup in own {
            fs::remove_dir_all(root.join("cache")).unwrap();
            host.restore_from(&store, Some(backup.name)).unwrap();
            let text = format!("{name} {}", backup.metadata.created_at.0 / DAY_MS);
            assert_eq!(host.contents(), volumes(&[("data.img", &text)]), "{}", backup.name);
        }
    }
}
