use std::fs;

use super::*;
use crate::commands::cp::download::tests::{listing, shell};

fn upload(source: &str, destination: &str) -> Upload {
    let source = Selection::in_guest(source).unwrap();
    Upload { source, destination: destination.to_owned(), is_recursive: true }
}

/// Copies from a guest whose home is `root/from` to one whose home is `root/to`.
fn copy(root: &Path, upload: &Upload) -> Result<Vec<String>, ExtractError> {
    let is_into_directory = root.join("to").join(&upload.destination).is_dir();
    let mut archive = Vec::new();
    let archives = shell(&root.join("from"), &upload.source.command());
    let warnings = upload.repack(&archives[..], &mut archive, is_into_directory)?.warnings;
    fs::write(root.join("archive"), archive).unwrap();
    shell(&root.join("to"), &format!("{} < ../archive", upload.extraction(is_into_directory)));
    Ok(warnings)
}

#[test]
fn as_root_files_keep_their_owners_modes_times_and_links_under_a_new_name() {
    let root = tempfile::tempdir().unwrap();
    let long = "n".repeat(200);
    let files = format!(
        "mkdir -p to from/data/sealed; cd from/data; echo text > 'a b'; ln 'a b' sealed/{long}; ln -s 'a b' near; \
         ln -s /nix/store/{long} far; chown -h 71:72 'a b' far sealed; chmod 4750 'a b'; chmod 500 sealed; \
         find . -exec touch -h -d 2020-01-02 {{}} +"
    );
    shell(root.path(), &files);

    assert_eq!(copy(root.path(), &upload("data", "copy")).unwrap(), [""; 0]);
    assert_eq!(listing(&root.path().join("to/copy")), listing(&root.path().join("from/data")));
}

#[test]
fn a_directory_behind_a_link_gets_the_files_and_keeps_its_other_files_and_its_mode() {
    let root = tempfile::tempdir().unwrap();
    shell(
        root.path(),
        "mkdir -p from/app to/private/app; touch from/app/lost to/private/app/kept; ln -s private/app to/app",
    );
    shell(root.path(), "mkdir -m 700 to/contents");

    copy(root.path(), &upload("app", "")).unwrap();
    copy(root.path(), &upload("app/.", "contents")).unwrap();
    assert_eq!(
        shell(root.path(), "ls to/private/app; ls to/contents; stat -c %a to/contents"),
        b"kept\nlost\nlost\n700\n"
    );
}

#[test]
fn a_directory_needs_the_option_and_several_files_need_a_directory() {
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "mkdir -p from/d to; touch from/d/a from/d/b");
    let plain = Upload { is_recursive: false, ..upload("d", "") };
    assert!(matches!(copy(root.path(), &plain), Err(ExtractError::NotRecursive(_))));
    assert!(matches!(copy(root.path(), &upload("d/*", "file")), Err(ExtractError::NoDirectory(_))));
}

#[test]
fn a_source_can_neither_leave_its_name_nor_end_within_a_file() {
    let mut top = TopName { stored: None, new: "new".into() };
    assert_eq!(top.rename("./old/a".as_ref()).unwrap(), Path::new("new/a"));
    for path in ["other/a", "old/../a", "/old", "."] {
        assert!(matches!(top.rename(path.as_ref()), Err(ExtractError::Unexpected(_))), "{path}");
    }

    let root = tempfile::tempdir().unwrap();
    let upload = upload("file", "");
    let archives = shell(root.path(), &format!("head -c 5000 /dev/zero > file; {}", upload.source.command()));
    assert!(matches!(upload.repack(&archives[..2000], io::sink(), true), Err(ExtractError::Read(_))));
}
