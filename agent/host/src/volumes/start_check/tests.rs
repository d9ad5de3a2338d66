use std::path::PathBuf;

use blixard_model::types::Timestamp;
use tempfile::TempDir;

use super::*;
use crate::runner::Runner;
use crate::runner::tests::{listing, runner_with, volume};
use crate::volumes::backup_history::BackupSchedule;
use crate::volumes::resize::resize;

struct Host(TempDir);

impl Host {
    /// Returns a host on which `db-0` has run with these images and mount points.
    fn after(volumes: &[(&str, &str)]) -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(host.path("")).unwrap();
        assert_eq!(host.start(volumes), "started");
        host
    }

    fn volumes(&self) -> VolumeDir {
        VolumeDir::new(self.0.path())
    }

    fn path(&self, image: &str) -> PathBuf {
        self.volumes().path("db-0").join(image)
    }

    fn scan(&self) -> Vec<u64> {
        let found = self.volumes().find(&BackupSchedule::default(), Timestamp(1)).unwrap();
        found.iter().map(|directory| directory.size_mib).collect()
    }

    /// Does what the agent, the launcher and the runner do. The runner writes each new image's first name into it.
    fn start(&self, volumes: &[(&str, &str)]) -> String {
        let declared: Vec<_> = volumes.iter().map(|(image, mount_point)| volume(image, 0, mount_point)).collect();
        let noted = match self.check(&listing(&declared)) {
            Ok(noted) => noted,
            Err(refusal) => return refusal,
        };
        assert!(resize(&self.path(""), &declared, &noted).is_empty());
        for (image, _) in volumes.iter().filter(|(image, _)| !self.path(image).exists()) {
            fs::create_dir_all(self.path(image).parent().unwrap()).unwrap();
            fs::write(self.path(image), image).unwrap();
        }
        self.scan();
        "started".to_owned()
    }

    fn check(&self, runner: &Runner) -> Result<BTreeSet<String>, String> {
        let db = "db-0".parse().unwrap();
        self.scan();
        let alone = self.volumes().verify(&db, runner).is_ok();
        let prepared = self.volumes().prepare(&db, Generation(1), false, runner);
        assert_eq!(alone, prepared.is_ok(), "the launcher and the agent agree");
        prepared.map_err(|error| error.to_string().replace(self.path("").to_str().unwrap(), ""))?;
        Ok(self.volumes().verify(&db, runner).expect("the launcher accepts what the agent has prepared"))
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn data(&self, image: &str) -> String {
        fs::read_to_string(self.path(image)).unwrap()
    }
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[test]
fn a_changed_name_waits_for_the_file_and_so_does_its_rollback() {
    let old = [("data.img", "/var")];
    let new = [("pg.img", "/var")];
    let host = Host::after(&old);
    assert_has(&host.start(&new), "run `mv data.img pg.img` on its host; for a new, empty volume, run `touch pg.img`");
    assert_eq!(host.start(&old), "started", "a refusal changes nothing");
    host.rename("data.img", "pg.img");
    assert_has(&host.start(&old), "`mv pg.img data.img` on its host; otherwise put it back");
    assert_eq!(host.start(&new), "started");
    assert_has(&host.start(&old), "`mv pg.img data.img`");
    host.rename("pg.img", "data.img");
    assert_eq!((host.start(&old), host.data("data.img")), ("started".to_owned(), "data.img".to_owned()));
}

#[test]
fn renamed_volumes_are_paired_by_mount_point() {
    let host = Host::after(&[("a.img", "/a"), ("sub/b.img", "/b")]);
    let renamed = [("y.img", "/b"), ("x.img", "/a")];
    assert_has(&host.start(&renamed), "`mv sub/b.img y.img`");
    host.rename("sub/b.img", "y.img");
    assert_has(&host.start(&renamed), "`mv a.img x.img`");
    host.rename("a.img", "x.img");
    assert_eq!(host.start(&renamed), "started");
    assert_eq!(host.start(&[("y.img", "/a"), ("x.img", "/b")]), "started", "swapped names leave no image unused");
}

#[test]
fn a_name_can_pass_to_a_new_volume() {
    let host = Host::after(&[("data.img", "/var")]);
    let next = [("data.img", "/new"), ("var.img", "/var")];
    assert_has(&host.start(&next), "`mv data.img var.img`");
    host.rename("data.img", "var.img");
    assert_eq!((host.start(&next), host.data("var.img")), ("started".to_owned(), "data.img".to_owned()));
}

#[test]
fn a_new_volume_needs_confirmation_only_beside_an_unused_image() {
    let host = Host::after(&[("a.img", "/a")]);
    assert_eq!(host.start(&[("a.img", "/a"), ("b.img", "/b")]), "started");
    let replaced = [("a.img", "/a"), ("c.img", "/c")];
    assert_has(&host.start(&replaced), "`touch c.img`");
    fs::write(host.path("c.img"), "").unwrap();
    assert_eq!(host.start(&replaced), "started");
    assert_eq!(["b.img", "c.img"].map(|image| host.data(image)), ["b.img", "c.img"]);
    fs::remove_file(host.path("b.img")).unwrap();
    assert_eq!(host.start(&[("a.img", "/a"), ("b.img", "/b"), ("c.img", "/c")]), "started", "b.img was cleaned up");
}

#[test]
fn a_new_root_volume_waits_only_for_an_earlier_root() {
    let host = Host::after(&[("a.img", "/a"), ("old.img", "/old"), ("older.img", "/older")]);
    assert_eq!(host.start(&[("a.img", "/a"), ("old.img", "/old")]), "started");
    assert_eq!(host.start(&[("a.img", "/a"), ("root.img", "/")]), "started");
    assert_has(&host.start(&[("a.img", "/a"), ("other.img", "/")]), "`mv root.img other.img`");
}

#[test]
fn a_declared_image_that_is_gone_or_emptied_blocks_the_start() {
    let volumes = [("a.img", "/a"), ("b", "/b")];
    let host = Host::after(&volumes);
    fs::write(host.path("b"), "").unwrap();
    assert_has(&host.start(&volumes), "b not found");
    fs::remove_file(host.path("b")).unwrap();
    assert_has(&host.start(&volumes), "b not found");
    assert_eq!(host.start(&volumes[..1]), "started");
}

#[test]
fn an_image_whose_formatting_never_began_is_created_again() {
    let host = Host(tempfile::tempdir().unwrap());
    fs::create_dir_all(host.path("")).unwrap();
    host.check(&listing(&[volume("data.img", 2, "/var")])).unwrap();
    fs::File::create(host.path("data.img")).unwrap().set_len(2 << 20).unwrap();
    assert_eq!(host.scan(), [0; 0]);
    assert_eq!((host.start(&[("data.img", "/var")]), host.data("data.img")), ("started".into(), "data.img".into()));
}

#[test]
fn a_renamed_file_does_not_block_a_prebuilt_runner_that_no_longer_uses_its_name() {
    let prebuilt = |image| runner_with("bin/microvm-run", &format!("exec qemu -drive file={image},if=none"));
    let host = Host(tempfile::tempdir().unwrap());
    fs::create_dir_all(host.path("")).unwrap();
    fs::write(host.path("data.img"), "customers").unwrap();
    host.check(&prebuilt("data.img")).unwrap();
    host.rename("data.img", "pgdata.img");
    host.volumes().verify(&"db-0".parse().unwrap(), &prebuilt("pgdata.img")).expect("no scan is needed");
    host.check(&prebuilt("pgdata.img")).unwrap();
    assert_has(&host.check(&prebuilt("data.img")).unwrap_err(), "`mv pgdata.img data.img`");
}

#[test]
fn the_size_is_apparent_for_an_instance_and_allocated_once_set_aside() {
    let host = Host::after(&[("data.img", "/var"), ("sub/more.img", "/more")]);
    for image in ["data.img", "sub/more.img"] {
        fs::File::options().write(true).open(host.path(image)).unwrap().set_len(32 << 20).unwrap();
    }
    fs::write(host.0.path().join("elsewhere"), vec![1; 2 << 20]).unwrap();
    std::os::unix::fs::symlink(host.0.path().join("elsewhere"), host.path("linked.img")).unwrap();
    assert_eq!(host.scan(), [64]);
    host.volumes().set_aside(&"db-0".parse().unwrap(), Generation(1)).unwrap();
    assert_eq!(host.scan(), [1]);
}

#[test]
fn a_file_that_the_runner_has_renamed_or_removed_is_not_a_missing_volume() {
    for consume in ["mv .new data.img", "cp .new data.img; rm .new"] {
        let host = Host::after(&[]);
        let script = format!("[ -e data.img ] || {{ truncate -s 2M .new; {consume}; }}\nexec qemu data.img\n");
        let runner = runner_with("bin/microvm-run", &script);
        host.check(&runner).unwrap();
        fs::write(host.path(".new"), vec![1; 2 << 20]).unwrap();
        host.scan();
        fs::rename(host.path(".new"), host.path("data.img")).unwrap();
        assert_eq!(Vec::from_iter(host.check(&runner).unwrap()), ["data.img"]);
        fs::remove_file(host.path("data.img")).unwrap();
        assert!(host.check(&runner).unwrap_err().contains("data.img not found"));
    }
}

#[test]
fn a_truncated_image_is_not_grown_back_until_an_operator_extends_it_or_declares_its_size() {
    let host = Host::after(&[("data.img", "/var")]);
    let set_mib = |mib: u64| fs::File::options().write(true).open(host.path("data.img")).unwrap().set_len(mib << 20);
    let start = |mib| host.check(&listing(&[volume("data.img", mib, "/var")]));
    set_mib(4).unwrap();
    start(4).unwrap();
    start(8).expect("the image is about to grow");

    set_mib(2).unwrap();
    assert_has(&start(4).unwrap_err(), "data.img has been truncated from 4194304 bytes");
    set_mib(4).unwrap();
    start(4).unwrap();
    set_mib(2).unwrap();
    start(2).unwrap();
}

#[test]
fn a_damaged_note_does_not_let_a_missing_image_start_empty() {
    let volumes = [("root.img", "/"), ("data.img", "/var")];
    let host = Host::after(&volumes);
    fs::remove_file(host.path("data.img")).unwrap();
    fs::write(host.volumes().note_path("db-0"), "").unwrap();
    assert_has(&host.start(&volumes), "data.img not found");
}
