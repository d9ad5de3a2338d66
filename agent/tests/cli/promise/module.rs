//! Compatibility of the NixOS module's options and the flake's outputs.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use blixard_testkit::skip::report_skipped;
use serde::Deserialize;

use super::{Interface, assert_compatible, is_release};

#[derive(Deserialize)]
struct InterfaceItem {
    name: String,
    facts: Vec<String>,
}

/// This test only evaluates Nix code, so it needs no store, network or nixpkgs.
#[test]
fn released_module_options_and_flake_outputs_are_compatible() {
    let agent = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut nix = Command::new("nix-instantiate");
    nix.args(["--eval", "--strict", "--json", "--readonly-mode", "--store", "dummy://"]);
    nix.arg(agent.join("tests/cli/promise/module.nix")).args(["--arg", "root"]).arg(agent.parent().unwrap());
    let output = match nix.output() {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_release() => {
            return report_skipped("the compatibility test of the module's options", "there is no nix-instantiate");
        }
        output => output.unwrap(),
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let items: Vec<InterfaceItem> = serde_json::from_slice(&output.stdout).unwrap();
    assert_compatible("module.txt", &items.into_iter().map(|item| (item.name, item.facts)).collect::<Interface>());
}
