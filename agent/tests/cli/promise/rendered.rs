//! The output of a released NixOS module: later agents accept it, and the same declaration keeps its manifest.

use std::path::{Path, PathBuf};

use blixard::cli::Cli;
use blixard_daemon::config::Config;
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use clap::Parser as _;

/// The hosts of `tests/upgrade/nodes.nix`, with the hash and level that the released agent gave their manifests.
const HOSTS: [(&str, &str, Level); 3] =
    [("alpha", "dc2604978f00", Level(5)), ("beta", "d5754584b597", Level(1)), ("gamma", "9185aab9b281", Level(1))];

fn released(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/6/module").join(path)
}

fn manifest(path: &Path) -> Manifest {
    let json = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    Manifest::parse(&json).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn the_files_of_a_released_module_are_accepted_and_keep_their_hash() {
    for (host, hash, level) in HOSTS {
        let config = Config::check(&released(&format!("{host}/config.toml"))).unwrap();
        assert_eq!(config.name().as_str(), host);
        let manifest = manifest(&released(&format!("{host}/manifest.json")));
        assert_eq!((manifest.hash().short().as_str(), format::level_of(&manifest)), (hash, level), "{host}");
    }
}

/// A different hash replaces the current manifest, and a higher feature level waits until all hosts are upgraded.
#[test]
fn an_unchanged_declaration_keeps_its_manifest() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/rendered/scenarios/upgrade.json");
    let rendered: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    for (host, ..) in HOSTS {
        // A manifest that all hosts share is stored once.
        let json = rendered["hosts"][host].get("manifest").unwrap_or(&rendered["common"]["manifest"]).to_string();
        let today = Manifest::parse(json.as_bytes()).unwrap_or_else(|error| panic!("{host}: {error}"));
        let then = manifest(&released(&format!("{host}/manifest.json")));
        assert_eq!(today, then, "{host}: the module must leave a new option out of the manifest while it is unset");
    }
}

/// Includes hidden commands, because a unit can be older than the agent in `services.blixard.package`.
#[test]
fn the_command_lines_of_a_released_module_are_accepted() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/11/module/commands.jsonl");
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let arguments: Vec<String> = serde_json::from_str(line).unwrap();
        Cli::try_parse_from(arguments).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}
