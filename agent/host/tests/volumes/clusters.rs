//! Several clusters with one target, and backups that vanish from it.

use std::fs;
use std::path::Path;

use blixard_host::backup::operation::Operation;
use blixard_host::backup::targets::BackupStore;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::verify::BackupSelection;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_sys::error_chain;

use crate::host::{DAY_MS, Host, STAGING, new_host, volumes};
use crate::repository::TestRepository;

const SUCCESSOR: &str = "33333333333333333333333333333333";

/// Returns a host of another cluster, whose VM has started empty.
fn host_of(cluster: &str, root: &Path) -> Host {
    let host = Host { cluster: cluster.parse().unwrap(), ..Host::new(&root.join(cluster)) };
    host.write("data.img", "empty");
    host
}

/// A target that all hosts have.
struct Shared {
    repository: Option<TestRepository>,
    directory: std::path::PathBuf,
}

impl Shared {
    fn store<'a>(&'a self, host: &'a Host) -> Box<dyn BackupStore + 'a> {
        match &self.repository {
            Some(repository) => Box::new(repository.store(host)),
            None => Box::new(DirectoryStore::backups(&self.directory, &host.instance)),
        }
    }

    fn back_up(&self, host: &Host, text: &str) -> String {
        host.write("data.img", text);
        host.back_up_to(&mut *self.store(host), 2).unwrap().entry.name
    }

    #[track_caller]
    fn assert_restores(&self, host: &Host, name: Option<&str>, text: &str) {
        host.restore_from(&*self.store(host), name).unwrap();
        assert_eq!(host.contents(), volumes(&[("data.img", text)]));
    }
}

fn drill(uses_restic: bool) {
    let (dir, production) = new_host();
    let shared =
        Shared { repository: uses_restic.then(|| TestRepository::new(dir.path())), directory: production.target() };
    let staging = host_of(STAGING, dir.path());
    let first = shared.back_up(&production, "monday");
    shared.assert_restores(&staging, None, "monday");
    production.now.set(production.now.get() + DAY_MS);
    let second = shared.back_up(&production, "tuesday");
    for _ in 0..3 {
        shared.back_up(&staging, "drill");
    }
    shared.assert_restores(&production, None, "tuesday");
    shared.assert_restores(&staging, None, "drill");
    // The next drill continues the same lineage.
    shared.assert_restores(&staging, Some(&first), "monday");
    shared.back_up(&staging, "second drill");
    let names = production.names(&*shared.store(&production));
    assert!(names.len() == 4 && names.starts_with(&[first, second.clone()]), "{names:?}");

    let successor = host_of(SUCCESSOR, dir.path());
    let error = error_chain(&successor.restore_from(&*shared.store(&successor), None).unwrap_err());
    assert!(error.contains(&format!("{second} (alpha of cluster 11111111)")), "{error}");
    shared.assert_restores(&successor, Some(&second), "tuesday");
}

#[test]
fn a_drill_neither_removes_nor_supersedes_the_backups_in_a_directory() {
    drill(false);
}

#[test]
fn a_drill_neither_removes_nor_supersedes_the_backups_in_restic() {
    drill(true);
}

#[test]
fn a_backup_that_names_no_cluster_rotates_only_where_its_volume_was_not_restored() {
    let (dir, production) = new_host();
    let shared = Shared { repository: None, directory: production.target() };
    production.write("data.img", "released");
    let released = Operation { cluster: None, ..production.operation() };
    let mut store = production.store();
    let catalog = released.open_target(&mut store, <_>::default()).unwrap();
    let name = released.back_up(&mut store, &catalog).unwrap().entry.name;
    drop(store);
    let staging = host_of(STAGING, dir.path());
    staging.reinstall();
    shared.assert_restores(&staging, None, "released");
    for host in [&staging, &production] {
        assert!(production.names(&production.store()).contains(&name));
        for _ in 0..3 {
            shared.back_up(host, "later");
        }
    }
    assert_eq!(production.names(&production.store()).len(), 4);
}

#[test]
fn clusters_that_choose_the_same_name_keep_their_backups_apart() {
    let (dir, production) = new_host();
    let repository = TestRepository::new(dir.path());
    let staging = host_of(STAGING, dir.path());
    production.write("data.img", "production");
    let mut opened = [&staging, &production].map(|host| {
        let mut store = repository.store(host);
        let catalog = host.operation().open_target(&mut store, <_>::default()).unwrap();
        (host, store, catalog)
    });
    let names =
        opened.each_mut().map(|(host, store, catalog)| host.operation().back_up(store, catalog).unwrap().entry.name);
    assert_eq!(names[0], names[1]);
    let shared = Shared { repository: Some(TestRepository::new(dir.path())), directory: production.target() };
    shared.assert_restores(&staging, Some(&format!("{}-11111111", names[0])), "production");
    for _ in 0..2 {
        shared.back_up(&production, "later");
    }
    shared.assert_restores(&staging, Some(&names[0]), "empty");
}

#[test]
fn backups_that_have_vanished_are_noted_until_the_target_has_one_again() {
    let (_dir, host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    let has_vanished = || !host.volumes.read_note("db-0").unwrap().backups.vanished.is_empty();
    host.back_up("monday", 2);
    assert!(!has_vanished());
    fs::remove_dir_all(host.target().join("db-0")).unwrap();
    host.operation().verify(&host.store(), BackupSelection::All).unwrap_err();
    assert!(has_vanished());
    let made = host.back_up_to(&mut host.store(), 2).unwrap();
    assert!(has_vanished() && made.warnings[0].contains("vanished"), "{made:?}");
    assert!(host.damage(&host.store()).is_empty() && !has_vanished());
}

/// Returns the warnings of a listing.
fn elsewhere(host: &Host) -> Vec<String> {
    let listed = host.operation().list(&host.store()).unwrap();
    host.operation().backups_elsewhere(&host.store(), listed.iter().map(|(entry, _)| entry))
}

/// Makes `host` another one, which has its volumes now.
fn move_to(host: &mut Host, name: &str) {
    host.peers = vec![std::mem::replace(&mut host.node, name.parse().unwrap())];
}

#[test]
fn after_a_move_a_listing_names_the_host_whose_directory_has_the_backups() {
    let (dir, mut host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    let name = host.back_up("monday", 2);
    assert_eq!(elsewhere(&host), [""; 0]);

    move_to(&mut host, "beta");
    fs::rename(host.target().join("db-0"), dir.path().join("on-alpha")).unwrap();
    let command = "`blixard volume backups db-0 --target directory --on alpha`";
    let latest = format!("the latest backup, {name}, is in the directory target of alpha; {command} lists it");
    assert_eq!(elsewhere(&host), [latest]);

    host.now.set(host.now.get() + 1000);
    host.back_up("tuesday", 2);
    assert_eq!(
        elsewhere(&host),
        [format!("earlier backups are in the directory target of alpha; {command} lists them")]
    );
    host.peers.clear();
    assert_eq!(elsewhere(&host), [""; 0], "alpha was removed");
}

#[test]
fn no_backups_are_elsewhere_if_the_hosts_share_their_directory() {
    let (_dir, mut host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    host.back_up("monday", 1);
    move_to(&mut host, "beta");
    assert_eq!(elsewhere(&host), [""; 0]);
    host.back_up("tuesday", 1);
    assert_eq!(elsewhere(&host), [""; 0]);
}

#[test]
fn the_loss_of_the_latest_backup_is_noted_until_a_later_one_is_found() {
    let (_dir, host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    host.write("data.img", "monday");
    let names = [(); 3].map(|()| host.back_up_to(&mut host.store(), 3).unwrap().entry.name);
    let history = || host.volumes.read_note("db-0").unwrap().backups;
    for (removed, noted) in [(&names[0], None), (&names[2], Some(names[2].as_str()))] {
        fs::remove_dir_all(host.target().join("db-0").join(removed)).unwrap();
        assert!(host.damage(&host.store()).is_empty());
        assert_eq!(history().vanished_latest(TargetKind::Directory), noted);
    }
    let made = host.back_up_to(&mut host.store(), 3).unwrap();
    assert!(made.warnings[0].contains(&format!("{}, has vanished", names[2])), "{made:?}");
    assert_eq!(history().vanished_latest(TargetKind::Directory), Some(names[2].as_str()));
    assert!(host.damage(&host.store()).is_empty());
    assert_eq!(history().vanished_latest(TargetKind::Directory), None);
}

#[test]
fn the_backups_of_volumes_that_a_new_cluster_has_taken_over_have_not_vanished() {
    let (_dir, mut host) = new_host();
    host.configured.set(Some(TargetKind::Directory));
    host.back_up("monday", 2);
    host.cluster = SUCCESSOR.parse().unwrap();
    assert!(host.damage(&host.store()).is_empty());
    assert!(host.volumes.read_note("db-0").unwrap().backups.vanished.is_empty());
}

#[test]
fn a_backup_that_names_no_cluster_stays_if_its_host_is_not_a_member() {
    let (_dir, mut host) = new_host();
    host.write("data.img", "released");
    let released = Operation { cluster: None, ..host.operation() };
    let mut store = host.store();
    let catalog = released.open_target(&mut store, <_>::default()).unwrap();
    released.back_up(&mut store, &catalog).unwrap();
    // Release 0.1.0 leaves no other trace of a restore into an empty directory of another cluster.
    host.node = "staging".parse().unwrap();
    host.back_up_to(&mut store, 1).unwrap();
    assert_eq!(host.names(&store).len(), 2);
}

#[test]
fn a_cluster_verifies_the_backups_of_another_only_until_it_has_its_own() {
    let (dir, production) = new_host();
    let shared = Shared { repository: None, directory: production.target() };
    let staging = host_of(STAGING, dir.path());
    let name = shared.back_up(&production, "monday");
    fs::write(shared.directory.join("db-0").join(name).join("data.img"), "short").unwrap();
    assert_eq!(staging.damage(&*shared.store(&staging)).len(), 1);
    shared.back_up(&staging, "a drill");
    assert_eq!(staging.damage(&*shared.store(&staging)).len(), 0);
}
