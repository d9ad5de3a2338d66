use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};

use super::*;

#[test]
fn a_socket_is_not_reached_through_a_symlink() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("run/real.sock");
    fs::create_dir(dir.path().join("run")).unwrap();
    let _listener = UnixListener::bind(&socket).unwrap();
    symlink("run/real.sock", dir.path().join("link.sock")).unwrap();
    symlink("run", dir.path().join("linked")).unwrap();
    let connects = |name: &str| {
        Pinned::socket(dir.path(), Path::new(name)).and_then(|pinned| UnixStream::connect(pinned.path())).is_ok()
    };
    assert!(connects("run/real.sock") && connects("./run/real.sock") && connects(socket.to_str().unwrap()));
    assert!(!connects("link.sock") && !connects("linked/real.sock"));
}

#[test]
fn a_pinned_directory_stays_the_same_after_it_is_replaced_with_a_symlink() {
    let dir = tempfile::tempdir().unwrap();
    let share = dir.path().join("share");
    fs::create_dir(&share).unwrap();
    let pinned = Pinned::open(&share).unwrap();
    fs::rename(&share, dir.path().join("moved")).unwrap();
    symlink("/", &share).unwrap();
    assert_eq!(fs::read_dir(pinned.path()).unwrap().count(), 0);
}
