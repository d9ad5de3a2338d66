use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use tar::{EntryType, Header};

use super::*;

pub fn shell(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Copies from a guest whose home is `root/guest` to `root/DESTINATION`, and returns the warnings.
fn copy(root: &Path, source: &str, destination: &str) -> Vec<String> {
    let download = Download { source: Selection::in_guest(source).unwrap(), destination: root.join(destination) };
    download.receive(&shell(&root.join("guest"), &download.source.command())[..]).unwrap()
}

pub fn listing(directory: &Path) -> String {
    String::from_utf8(shell(directory, "find . -printf '%p %y %m %U %G %Ts %n %l\\n' | sort")).unwrap()
}

#[test]
fn as_root_a_directory_keeps_its_owners_modes_times_and_links() {
    let root = tempfile::tempdir().unwrap();
    let long = "n".repeat(200);
    let files = format!(
        "mkdir -p guest/real/sealed; cd guest; ln -s real data; cd real; echo text > 'a b'; ln 'a b' sealed/{long}; \
         ln -s 'a b' near; ln -s /nix/store/gone far; chmod 664 'a b'; chmod 2775 .; chmod 500 sealed; \
         chown -h 71:72 'a b' far sealed; find . -exec touch -h -d 2020-01-02 {{}} +"
    );
    shell(root.path(), &files);

    assert_eq!(copy(root.path(), "data", "copy"), [""; 0]);
    assert_eq!(listing(&root.path().join("copy")), listing(&root.path().join("guest/real")));
    assert_eq!(fs::read_to_string(root.path().join("copy/near")).unwrap(), "text\n");

    shell(root.path(), "mkdir matches");
    copy(root.path(), "data/*ar", "matches");
    assert_eq!(shell(root.path(), "readlink matches/far matches/near"), b"/nix/store/gone\na b\n");
    shell(root.path(), "chmod -R u+w .");
}

#[test]
fn sources_and_destinations_mean_what_they_do_for_scp() {
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "mkdir -p guest/d/e \"guest/it's \\$(x)\" out/d; touch guest/d/a.txt guest/d/b.txt out/d/kept");
    shell(root.path(), "mkdir -m 700 contents matches; ln -s contents link");

    copy(root.path(), "~/d/", "out");
    copy(root.path(), "it's $(x)", "out");
    copy(root.path(), "d/.", "link");
    copy(root.path(), "d/*.txt", "matches");
    copy(root.path(), "d/a.txt", "file");

    let found = shell(root.path(), "find contents file matches out | LC_ALL=C sort | tr '\\n' ' '");
    let expected = "contents contents/a.txt contents/b.txt contents/e file matches matches/a.txt matches/b.txt \
                    out out/d out/d/a.txt out/d/b.txt out/d/e out/d/kept out/it's $(x) ";
    assert_eq!(String::from_utf8(found).unwrap(), expected);
    assert_eq!(root.path().join("contents").metadata().unwrap().mode() & 0o777, 0o700);
}

#[test]
fn unusual_paths_are_left_to_scp() {
    for source in ["/", "/data/..", "~maria/mail", r"/data/a\ b"] {
        assert!(Download::new(source, Path::new("new")).is_none(), "{source}");
    }
    assert!(Download::new("/data", Path::new("/dev/null")).is_none());
    for source in ["", "~", "~/mail", "/data/", "/data/."] {
        assert!(Download::new(source, Path::new("/")).is_some(), "{source}");
    }
}

#[test]
fn a_setuid_bit_and_a_special_file_are_left_out_with_a_warning() {
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "mkdir -p guest/d; mkfifo guest/d/pipe");
    assert!(copy(root.path(), "d", "copy")[0].contains("copy/pipe was left out"));

    let download = Download { source: Selection::in_guest("d").unwrap(), destination: root.path().join("program") };
    assert!(download.receive(&output("d", &[(EntryType::Regular, "d", "")])[..]).unwrap()[0].contains("setuid"));
    assert_eq!(root.path().join("program").metadata().unwrap().mode() & 0o7777, 0o777);
}

/// Returns what a guest sends for a name and an archive of these types, paths and link targets.
fn output(name: &str, entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut output = [name.as_bytes(), b"\0"].concat();
    for (kind, path, link) in entries {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o6777);
        header.set_uid(7);
        header.set_gid(7);
        header.set_size(0);
        header.set_cksum();
        output.extend(header.as_bytes());
    }
    [output, vec![0; 1024]].concat()
}

#[test]
fn no_archive_changes_anything_outside_its_target() {
    let mut random = fastrand::Rng::with_seed(1);
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "mkdir -p outside/in host; touch outside/file host/file");
    let outside = root.path().join("outside");
    let before = listing(&outside);

    let kinds = [EntryType::Directory, EntryType::Regular, EntryType::Symlink, EntryType::Link];
    let paths = ["d", "d/a", "d/a/file", "d/a/in", "d/b", "d/../file", "file", "d/../../outside/file", "/file", "."];
    let links = ["../../outside", "../../outside/file", "../outside", "d/a", "d/a/file", "file", ".."];
    let mut accepted = 0;
    for _ in 0..3000 {
        let mut entries = vec![(EntryType::Directory, "d", ""); random.usize(..2)];
        for _ in 0..random.u8(1..4) {
            entries.push((random.choice(kinds).unwrap(), random.choice(paths).unwrap(), random.choice(links).unwrap()));
        }
        let name = random.choice(["d", "d", "d", "d", "file", "..", "../outside", "."]).unwrap();
        let source = random.choice(["/data/d", "/data/d*"]).unwrap().to_owned();
        let download =
            Download { source: Selection::in_guest(&source).unwrap(), destination: root.path().join("host") };
        accepted += u32::from(download.receive(&output(name, &entries)[..]).is_ok());

        // What one archive leaves is there for some of the next ones.
        if random.u8(..8) == 0 {
            _ = fs::remove_dir_all(root.path().join("host/d")).or_else(|_| fs::remove_file(root.path().join("host/d")));
        }
    }

    assert!(accepted > 30, "{accepted}");
    assert_eq!(listing(&outside), before);
    let beside = root.path().join("host/file").metadata().unwrap();
    assert_eq!((beside.nlink(), beside.mode() & 0o111, beside.mtime() > 0), (1, 0, true));
}

#[test]
fn a_wildcard_admits_neither_a_hidden_file_nor_another_kind() {
    let download = Download { source: Selection::in_guest("/data/log-*.txt").unwrap(), destination: PathBuf::new() };
    assert_eq!(
        ["log-1.txt", "log-1.sh", "a.txt"].map(|name| download.source.may_have(Path::new(name))),
        [true, false, false]
    );
    let download = Download { source: Selection::in_guest("/data/*").unwrap(), ..download };
    assert_eq!(["a", ".bashrc", "a/b"].map(|name| download.source.may_have(Path::new(name))), [true, false, false]);
}

#[test]
fn a_truncated_archive_is_an_error() {
    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "mkdir guest; head -c 5000 /dev/zero > guest/file");
    let download = Download { source: Selection::in_guest("file").unwrap(), destination: root.path().join("copy") };
    let whole = shell(&root.path().join("guest"), &download.source.command());
    download.receive(&whole[..2000]).unwrap_err();
}
