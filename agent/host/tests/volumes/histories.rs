//! Random histories of writes and faults, with an incremental backup and a snapshot after each step.
//!
//! `BLIXARD_SEED=N` selects another history, and `BLIXARD_ROUNDS=N` sets its least number of steps.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::operation::Made;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use rustix::fs::{FallocateFlags, fallocate};

use crate::host::{DAY_MS, Host};
use crate::incremental::{boot, store, volume};
use crate::mounted::Mount;
use crate::pieces::assemble;
use crate::qemu::Qemu;

pub fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|number| number.parse().unwrap())
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Restart,
    Resize,
    /// Another host's QEMU continues with the volumes.
    Migration,
    /// The job gets no further than this command to QEMU.
    Kill(&'static str),
    /// The backup ends after its capture, and is not listed.
    Failure,
    /// The disk with the target and the snapshots has too little room.
    FullDisk,
    SecondTarget,
    Verification,
    Deletion,
}

const EVENTS: [Event; 12] = [
    Event::Nothing,
    Event::Restart,
    Event::Resize,
    Event::Migration,
    Event::Kill("blockdev-add"),
    Event::Kill("transaction"),
    Event::Kill("nbd-server-start"),
    Event::Failure,
    Event::FullDisk,
    Event::SecondTarget,
    Event::Verification,
    Event::Deletion,
];

/// Gives the volume any length under its current id, as a restore does. A shorter one would otherwise be a truncation.
fn resize(host: &Host, bytes: u64) {
    let id = host.volumes.update_note("db-0", |_| {}).unwrap().volumes["data.img"].id.clone();
    volume(host).set_len(bytes).unwrap();
    host.volumes.update_note("db-0", |note| note.set_id("data.img", &host.path("data.img"), id)).unwrap();
}

/// Returns a command for `qemu-io` that writes, zeroes or discards a range of the volume.
fn random_change(random: &mut fastrand::Rng, host: &Host) -> String {
    let sectors = volume(host).metadata().unwrap().len() / 512;
    let first = random.u64(..sectors);
    let limit = if random.bool() { 8 } else { 6000 };
    let count = random.u64(1..=limit).min(sectors - first);
    let command = match random.u8(..5) {
        0 => "discard".to_owned(),
        1 => "write -z".to_owned(),
        _ => format!("write -P {}", random.u8(1..)),
    };
    format!("{command} -q {} {}", first * 512, count * 512)
}

/// The backups or the snapshots of a history.
struct Series {
    open: fn(&Host) -> DirectoryStore,
    make: fn(&Host, &mut fastrand::Rng) -> Result<Made, OperationError>,
    /// What the volume contained at the moment of each.
    moments: BTreeMap<String, Vec<u8>>,
    from_bitmap: usize,
}

impl Series {
    fn backups() -> Self {
        let make = |host: &Host, random: &mut fastrand::Rng| host.back_up_to(&mut store(host), random.usize(1..4));
        Self { open: store, make, moments: BTreeMap::new(), from_bitmap: 0 }
    }

    fn snapshots() -> Self {
        let make = |host: &Host, random: &mut fastrand::Rng| {
            let names = host.names(&host.operation().snapshots());
            if names.len() > 2 {
                host.operation().delete_snapshot(&random.choice(names).unwrap())?;
            }
            host.operation().snapshot(None)
        };
        Self { open: |host| host.operation().snapshots(), make, moments: BTreeMap::new(), from_bitmap: 0 }
    }

    /// Makes the next one while the guest writes, and compares all that are listed with their moments.
    fn extend(&mut self, host: &Host, qemu: &Qemu, random: &mut fastrand::Rng) {
        host.now.set(host.now.get() + DAY_MS);
        qemu.state().io(&random_change(random, host));
        qemu.state().during_backup = Some(random_change(random, host));
        let moment = fs::read(host.path("data.img")).unwrap();
        let entry = (self.make)(host, random).unwrap().entry;
        self.from_bitmap += usize::from(!entry.metadata.unwrap().incremental.unwrap().verified);
        self.moments.insert(entry.name, moment);

        let store = (self.open)(host);
        let listed = host.names(&store);
        self.moments.retain(|name, _| listed.contains(name));
        for name in &listed {
            let image = Path::new(&store.location_of(name)).join("data.img");
            assert!(assemble(&image, self.moments[name].len()) == self.moments[name], "{} differs", image.display());
        }
    }

    /// Lets an event happen to this series. Returns the QEMU that runs the guest afterwards.
    fn suffer(&self, event: Event, host: &mut Host, disk: &Mount, mut qemu: Qemu, random: &mut fastrand::Rng) -> Qemu {
        let store = (self.open)(host);
        match event {
            Event::Nothing => {}
            Event::Restart | Event::Resize | Event::Migration => {
                drop(qemu);
                match event {
                    Event::Resize => resize(host, 5 * PIECE_BYTES + 512 * random.u64(..8192)),
                    Event::Migration => host.node = format!("host{}", random.u16(..)).parse().unwrap(),
                    _ => {}
                }
                qemu = Qemu::start(&host.path(""));
            }
            Event::Kill(command) => {
                qemu.state().kill_after = Some(command);
                (self.make)(host, random).unwrap_err();
                assert!(std::mem::take(&mut qemu.state().is_job_killed));
            }
            Event::Failure => {
                let path = store.location_of(&(self.make)(host, random).unwrap().entry.name);
                fs::rename(&path, Path::new(&path).with_file_name("unfinished")).unwrap();
            }
            Event::FullDisk => {
                qemu.state().io(&format!("write -q -P {} {} 512", random.u8(1..), random.u64(..4096) * 512));
                let filler = File::create(host.root.join("filler")).unwrap();
                fallocate(&filler, FallocateFlags::empty(), 0, (disk.free_mib() - 4) << 20).unwrap();
                let error = (self.make)(host, random).unwrap_err();
                assert!(matches!(error, OperationError::TargetFull(_) | OperationError::Space(_)), "{error}");
                filler.set_len(0).unwrap();
            }
            Event::SecondTarget => {
                let other = tempfile::tempdir().unwrap();
                host.back_up_to(&mut DirectoryStore::backups(other.path(), &host.instance), 0).unwrap();
            }
            Event::Verification => assert_eq!(host.damage(&store), [""; 0]),
            Event::Deletion => {
                fs::remove_dir_all(store.location_of(&random.choice(host.names(&store)).unwrap())).unwrap();
            }
        }
        qemu
    }
}

#[test]
fn as_root_every_listed_backup_and_snapshot_equals_the_volume_at_its_moment() {
    let seed = number_in("BLIXARD_SEED").unwrap_or(1);
    let mut random = fastrand::Rng::with_seed(seed);
    let rounds = usize::try_from(number_in("BLIXARD_ROUNDS").unwrap_or(1)).unwrap();
    let mut events = EVENTS.repeat(rounds.div_ceil(EVENTS.len()));
    random.shuffle(&mut events);

    let directory = tempfile::tempdir().unwrap();
    let disk = Mount::tmpfs(directory.path(), 200);
    let mut host = Host::new(directory.path());
    let mut qemu = boot(&host, 6 * PIECE_BYTES);
    let mut all = [Series::backups(), Series::snapshots()];
    for (step, event) in [Event::Nothing].into_iter().chain(events).enumerate() {
        println!("BLIXARD_SEED={seed}, step {step}: {event:?}");
        for series in &mut all {
            qemu.state().io(&random_change(&mut random, &host));
            qemu = series.suffer(event, &mut host, &disk, qemu, &mut random);
            series.extend(&host, &qemu, &mut random);
        }
    }

    drop(qemu);
    host.state.replace(RunState::Stopped);
    for series in &all {
        assert!(series.from_bitmap > 0, "no bitmap was used");
        for (name, moment) in &series.moments {
            host.restore_from(&(series.open)(&host), Some(name)).unwrap();
            assert!(fs::read(host.path("data.img")).unwrap() == *moment, "{name} differs after a restore");
        }
    }
}
