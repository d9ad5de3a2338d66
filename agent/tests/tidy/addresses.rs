//! Addresses that the repository must not send users to.

use super::source::{Source, numbered};

/// The GitHub account with the project's name belongs to someone else, who could supply code that hosts run as root.
const ACCOUNT: &str = "blixard";
const PREFIXES: [&str; 4] = ["github:", "github.com/", "github.com:", "githubusercontent.com/"];

/// Finds references to that account.
pub fn foreign_account(sources: &[Source]) -> Vec<String> {
    let addresses = PREFIXES.map(|prefix| format!("{prefix}{ACCOUNT}/"));
    let mut found = Vec::new();
    for source in sources {
        let text = source.text.to_ascii_lowercase();
        let lines = numbered(&text).filter(|(_, line)| addresses.iter().any(|address| line.contains(address)));
        found.extend(lines.map(|(number, _)| source.at(number, "this GitHub account does not belong to the project")));
    }
    found
}

#[test]
fn only_the_foreign_account_is_found() {
    let text = format!("github:{ACCOUNT}/x\nhttps://GitHub.com/{ACCOUNT}/x\ngithub:NixOS/nixpkgs\n/run/{ACCOUNT}/x");
    assert_eq!(foreign_account(&[Source::new("README.md", text)]).len(), 2);
}
