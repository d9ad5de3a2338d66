//! Runners for the tests of this crate, and the tests of how their files are read.

use std::fs;
use std::ops::Deref;

use super::declared_volumes::DeclaredVolume;
use super::*;

/// A runner in a temporary directory.
pub struct TestRunner {
    runner: Runner,
    _directory: tempfile::TempDir,
}

impl TestRunner {
    pub fn with(files: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let runner = Self { runner: Runner::new(directory.path()), _directory: directory };
        for (file, text) in files {
            runner.write(file, text);
        }
        runner
    }

    pub fn write(&self, file: &str, text: &str) {
        let path = self.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

impl Deref for TestRunner {
    type Target = Runner;

    fn deref(&self) -> &Runner {
        &self.runner
    }
}

pub fn runner_with(file: &str, text: &str) -> TestRunner {
    TestRunner::with(&[(file, text)])
}

/// Returns a runner that lists these volumes.
pub fn listing(volumes: &[DeclaredVolume]) -> TestRunner {
    let lines = volumes.iter().map(|volume| ["#: volume ", &serde_json::to_string(volume).unwrap()].concat());
    runner_with("bin/blixard-volumes", &lines.collect::<Vec<_>>().join("\n"))
}

/// Returns a volume with the defaults of the NixOS module.
pub fn volume(image: &str, size_mib: u64, mount_point: &str) -> DeclaredVolume {
    DeclaredVolume {
        image: image.to_owned(),
        size_mib: Some(size_mib),
        auto_create: true,
        mount_point: Some(mount_point.to_owned()),
        auto_resize: true,
        ..DeclaredVolume::default()
    }
}

#[test]
fn the_list_of_the_module_is_read_and_a_damaged_one_counts_as_absent() {
    let line = r#"{"autoCreate":true,"autoResize":true,"image":"./my data","later":1,"mountPoint":"/var","sizeMiB":8}"#;
    let parsed = |text: &str| runner_with("bin/blixard-volumes", text).declared_volumes();
    assert_eq!(parsed(&format!("#!/bin/sh\n#: volume {line}\n")), Some(vec![volume("my data", 8, "/var")]));
    assert_eq!(parsed(&format!("#: volume {line}\n#: volume {{")), None);
    assert_eq!(parsed(&format!("#: volume {line}\n{}", "#".repeat(limits::RUNNER_FILE.max))), None);
    assert_eq!(runner_with(RUN_PROGRAM, "").declared_volumes(), None);
}

#[test]
fn a_fifo_is_unreadable_and_does_not_block() {
    let runner = runner_with(RUN_PROGRAM, "");
    for list in ["bin/blixard-bridges", "bin/blixard-shared-storage"] {
        rustix::fs::mkfifoat(rustix::fs::CWD, runner.path().join(list), 0o600.into()).unwrap();
    }
    assert!(runner.bridges().unwrap_err().to_string().contains("blixard-bridges"));
    assert_eq!(runner.shared_storage_json().as_deref(), Some(""), "the storage's checks must not be skipped");
}

#[test]
fn a_list_that_is_not_utf_8_is_unreadable() {
    let runner = runner_with(RUN_PROGRAM, "");
    fs::write(runner.path().join(SHARED_STORAGE), b"#: storage {\"mountPoint\":\"/\xff\"}").unwrap();
    assert_eq!(runner.shared_storage_json().as_deref(), Some(""));
}

#[test]
fn the_contract_names_every_file_that_is_read() {
    let contract = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/runner-contract.md");
    let contract = fs::read_to_string(contract).unwrap();
    let source = [include_str!("../runner.rs"), include_str!("metadata.rs"), include_str!("extensions.rs")].concat();
    let files: Vec<_> =
        source.split('"').filter(|text| text.starts_with("bin/") || text.starts_with("share/")).collect();
    assert!(files.contains(&RUN_PROGRAM));
    for file in files {
        assert!(contract.contains(&format!("`{file}")), "{file}");
    }
}
