use std::fs;

use super::*;

fn storage() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(ROOT)).unwrap();
    dir
}

#[test]
fn hosts_that_race_agree_on_one_id_and_leave_no_other_file() {
    let dir = storage();
    let ids = std::thread::scope(|scope| {
        [(); 8].map(|()| scope.spawn(|| read_or_create(dir.path()).unwrap())).map(|host| host.join().unwrap())
    });
    assert_eq!(ids, [ids[0]; 8]);
    assert_eq!(fs::read_dir(dir.path().join(ROOT)).unwrap().count(), 1);
}

#[test]
fn another_storage_is_refused_until_an_operator_gives_it_the_id() {
    let [first, other] = [storage(), storage()];
    let id = read_or_create(first.path()).unwrap();
    check(first.path(), id).unwrap();
    let is_foreign = || matches!(check(other.path(), id), Err(StorageError::Foreign { .. }));
    assert!(is_foreign(), "it has no id");
    assert_ne!(read_or_create(other.path()).unwrap(), id);
    assert!(is_foreign());
    fs::write(path(other.path()), "not an id").unwrap();
    assert!(is_foreign());
    fs::write(path(other.path()), format!("{id}\r\n")).unwrap();
    check(other.path(), id).unwrap();
}
