//! The repository keeps the habits that a compiler can't check. Each rule also has a test that shows what it finds.
//!
//! A rule that depends on a particular file reports a finding if the file is missing, so a move cannot disable it.

mod addresses;
mod events;
mod habits;
mod layers;
mod levels;
mod pages;
mod source;
mod stored_text;

use std::path::Path;

use source::Source;

/// A rule: what it finds, one line each.
type Rule = fn(&[Source]) -> Vec<String>;

const RULES: &[Rule] = &[
    addresses::foreign_account,
    events::without_sentence,
    habits::orphans,
    habits::sleeping_tests,
    habits::unexplained,
    habits::switched_off,
    habits::packed_bindings,
    habits::double_borrows,
    layers::upward_imports,
    layers::runner_files,
    levels::outside_stored_data,
    pages::lost_links,
    pages::lost_references,
    pages::unlisted_pages,
    pages::unexplained_fields,
    pages::unsaid_messages,
    stored_text::without_golden_line,
];

#[test]
fn the_repository_is_tidy() {
    let mut sources = Vec::new();
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = folders.find(|folder| folder.join("flake.nix").exists()).expect("the repository has a flake.nix");
    read(root, "", &mut sources);
    assert!(sources.iter().any(|source| source.is("tidy/main.rs")), "{} was not read", root.display());
    let found: Vec<String> = RULES.iter().flat_map(|rule| rule(&sources)).collect();
    assert!(found.is_empty(), "{} are untidy:\n  {}\n", found.len(), found.join("\n  "));
}

/// All text below a folder, without what was built and what tools keep for themselves.
fn read(folder: &Path, path: &str, sources: &mut Vec<Source>) {
    let mut entries: Vec<_> = std::fs::read_dir(folder).expect("the folder is there").map(Result::unwrap).collect();
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        let kind = entry.file_type().expect("the directory entry exists");
        let is_foreign = name.starts_with('.') && !matches!(name.as_str(), ".ci" | ".github");
        let is_built =
            matches!(name.as_str(), "target" | "result" | "generated" | "__pycache__" | "Cargo.lock" | "flake.lock");
        if is_foreign || is_built || kind.is_symlink() {
            continue;
        }
        if kind.is_dir() {
            read(&entry.path(), &format!("{path}{name}/"), sources);
        } else if let Ok(text) = std::fs::read_to_string(entry.path()) {
            sources.push(Source::new(format!("{path}{name}"), text));
        } else {
            // A picture has no text, and links lead to it.
            sources.push(Source::new(format!("{path}{name}"), ""));
        }
    }
}
