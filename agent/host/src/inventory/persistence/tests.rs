use super::*;

#[test]
fn a_root_is_ephemeral_only_if_the_state_of_nixos_is_kept_elsewhere() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let elsewhere = Path::new("/proc");
    assert!(is_left_on_root(root, root, elsewhere));
    assert!(!is_left_on_root(elsewhere, root, elsewhere), "the directory is persisted too");
    assert!(!is_left_on_root(root, root, root) && !is_left_on_root(root, root, &root.join("absent")));
}
