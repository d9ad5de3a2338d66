//! The man pages and shell completions that the Nix package installs.

use std::path::Path;
use std::process::Command;

use super::{expect_error, run, write};

#[test]
fn each_visible_command_has_a_man_page_and_completions() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("pages");
    assert_eq!(run(&["manual", &pages.display().to_string()]), (0, String::new(), String::new()));
    let read = |name: &str| std::fs::read_to_string(pages.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));

    let page = read("blixard-vm-create.1");
    for part in [".SH NAME\nblixard\\-vm\\-create \\- Create a VM", "\\-\\-memory", ".SH EXAMPLES\n.nf\n"] {
        assert!(page.contains(part), "{part:?} is not in {page}");
    }
    assert!(read("blixard.1").contains("blixard\\-node(1)"));

    assert_eq!(completions(&pages, "nod"), "node");
    assert_eq!(completions(&pages, "node dr"), "drain");
    assert_eq!(completions(&pages, "vm create --restart on"), "on-failure");
    for script in ["blixard.bash", "blixard.fish", "_blixard"] {
        let script = read(script);
        assert!(script.contains("confirm-dead") && !script.contains("going-down"), "{script}");
    }
    assert!(!pages.join("blixard-gate.1").exists(), "hidden commands have no man page");
}

/// Returns bash's completions for the last word of `typed`, which is the text after `blixard`.
fn completions(pages: &Path, typed: &str) -> String {
    let script = "source \"$1/blixard.bash\"; shift; COMP_WORDS=(blixard \"$@\"); COMP_CWORD=$#
        _blixard blixard \"${COMP_WORDS[-1]}\" \"${COMP_WORDS[-2]}\"; echo \"${COMPREPLY[*]}\"";
    let output = Command::new("bash").args(["-c", script, "bash"]).arg(pages).args(typed.split(' ')).output();
    let output = output.expect("bash can be started");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn the_error_for_an_unwritable_directory_names_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "file", "");
    assert!(
        expect_error(&["manual", &file], 1)
            .contains(&format!("cannot write the man pages and shell completions to {file}"))
    );
}
