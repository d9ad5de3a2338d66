//! A suggestion for an unknown command is never more destructive than what was typed.

use super::expect_error;

#[test]
fn an_unknown_command_suggests_its_closest_safe_equivalent() {
    for (typed, hint) in [
        ("reboot web", "did you mean `blixard vm restart`?"),
        ("restrat web", "did you mean `blixard vm restart`?"),
        ("statsu", "did you mean `blixard status`?"),
        ("nodes", "did you mean `blixard node`?"),
        ("drain alpha", "did you mean `blixard node drain`?"),
        ("host drian alpha", "did you mean `blixard node drain`?"),
        ("rm web", "did you mean `blixard vm rm` or `blixard task rm`?"),
        ("rollback web", "did you mean `blixard vm rollback`?"),
        ("vm restore web", "did you mean `blixard volume restore`?"),
        ("restor web", "run `blixard --help` to list the commands"),
        ("node resume alpha", "run `blixard node --help` to list the commands"),
        ("node restart alpha", "run `blixard node --help` to list the commands"),
    ] {
        let error = expect_error(&typed.split(' ').collect::<Vec<_>>(), 2);
        assert!(error.ends_with(&format!("\nhint: {hint}\n")), "{typed}: {error}");
    }
}

#[test]
fn a_destructive_option_is_not_suggested() {
    assert!(!expect_error(&["node", "remove", "alpha", "--read"], 2).contains("--dead"));
    assert!(expect_error(&["node", "remove", "alpha", "--nowait"], 2).contains("--no-wait"));
}
