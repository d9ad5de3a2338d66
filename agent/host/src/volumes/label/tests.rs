use std::fs;
use std::process::Command;

use super::*;
use crate::runner::tests::runner_with;

fn run(program: &str, arguments: &[&str], image: &Path) -> String {
    let output = Command::new(program).args(arguments).arg(image).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn an_imported_file_system_gets_its_label_and_stays_intact() {
    let script =
        "mkfs.ext4 -L 'my data'   'data.img'\nmkfs.ext4 -L 'other'   'raw.img'\nmkfs.ext4 -L 'a' 'absent.img'\n";
    let runner = runner_with("bin/microvm-run", script);
    for features in ["metadata_csum", "^metadata_csum"] {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("data.img");
        File::create(&image).unwrap().set_len(8 << 20).unwrap();
        run("mke2fs", &["-q", "-t", "ext4", "-L", "an older label", "-O", features], &image);
        fs::write(dir.path().join("raw.img"), [7; 4096]).unwrap();
        assert!(label_images(dir.path(), &runner).is_empty());
        assert_eq!(run("e2label", &[], &image), "my data\n");
        run("e2fsck", &["-fn"], &image);
        assert_eq!(fs::read(dir.path().join("raw.img")).unwrap(), [7; 4096]);
    }
}
