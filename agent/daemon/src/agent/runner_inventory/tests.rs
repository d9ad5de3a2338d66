use super::*;

fn runner(name: &str) -> StorePath {
    format!("/nix/store/{}-{name}", "a".repeat(32)).parse().unwrap()
}

fn listing(wanted: &[&str], others: &[&str]) -> proto::ListGuestRunnersReply {
    let entry = |name: &&str| proto::InstanceRunner {
        instance: format!("{name}-0"),
        runner: runner(name).to_string(),
        is_wanted: wanted.contains(name),
        is_down: false,
        has_volumes: false,
        has_next_runner: *name == "outdated",
        is_unavailable: ["mail", "wiki"].contains(name),
    };
    proto::ListGuestRunnersReply { runners: wanted.iter().chain(others).map(entry).collect(), ..<_>::default() }
}

#[test]
fn only_a_runner_whose_fetch_has_failed_is_unavailable_also_after_a_restart_of_the_agent() {
    let listing = listing(&["db", "mail", "web", "wiki"], &[]);
    let absent =
        [(runner("db"), Some("no substituter".to_owned())), (runner("mail"), None), (runner("web"), None)].into();
    let missing = missing(&listing, &absent);
    let inventory = inventory(RunnersDigest(1), &missing);
    assert_eq!(inventory.unavailable, ["db", "mail"].map(runner).into());
    assert_eq!(inventory.absent, [runner("web")].into());
    let [problem, earlier] = problems(&"beta".parse().unwrap(), &missing).try_into().unwrap();
    assert!(earlier.message.starts_with("mail-0 cannot start on beta"), "{}", earlier.message);
    assert_eq!(problem.message, "db-0 cannot start on beta, which lacks its runner: no substituter");
    assert!(problem.hint.contains(&format!("nix-copy-closure --to beta {}", runner("db"))), "{}", problem.hint);
}

#[test]
fn wanted_runners_are_fetched_in_turn_with_a_growing_delay() {
    let listing = listing(&["db", "web"], &["unneeded"]);
    let absent = ["db", "web", "unneeded"].map(|name| (runner(name), None)).into();
    let missing = missing(&listing, &absent);
    let mut retries = Retries::default();
    let start = Instant::now();
    let mut fetched_after = |seconds| {
        let now = start + Duration::from_secs(seconds);
        let due = retries.due(&missing, now);
        retries.record(due.clone(), now);
        due
    };
    assert_eq!(fetched_after(0), ["db", "web"].map(runner));
    assert_eq!([9, 10, 29, 30].map(|seconds| fetched_after(seconds).len()), [0, 2, 0, 2]);
}

#[test]
fn a_runner_that_an_equivalent_one_replaces_is_not_missed() {
    let absent = [(runner("outdated"), Some("no substituter".to_owned()))].into();
    assert!(problems(&"beta".parse().unwrap(), &missing(&listing(&[], &["outdated"]), &absent)).is_empty());
}
