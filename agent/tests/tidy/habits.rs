//! Habits of all files: no unused or disabled code, and no tests that sleep.

use std::collections::BTreeSet;

use super::source::{Source, numbered};

/// Files whose tests may sleep, and why: each looks again until a condition holds or its time is up. A file is
/// identified by the end of its path.
const MAY_SLEEP: &[(&str, &str)] = &[
    (
        "tests/scenarios/maintenance/a_host_that_goes_down_kills_no_guest/scenario.py",
        "its guests take time to shut down",
    ),
    ("consensus/slow.rs", "the sleep simulates a slow disk"),
    ("testkit/src/machine_load.rs", "a bench measures for a while, and looks again until a condition holds"),
    ("benches/volumes/process.rs", "waits until a server listens or a relay has reported"),
    ("volumes/interleaved.rs", "the sleep chooses the moment of a kill"),
    ("measure/memory.py", "the hosts are idle for a fixed time before the measurement"),
    ("measure/worker_memory.py", "the same"),
    ("measure/usage.py", "it measures the CPU time of fixed periods"),
    ("measure/migration.py", "its guest writes to its memory ten times a second"),
    ("measure/directory.py", "waits until a name resolves"),
    ("measure/slow_hosts.py", "it writes to the log and samples the leases at fixed rates"),
    ("a_private_network_spans_subnets/scenario.py", "its guest inserts three rows a second"),
    ("a_firewall_follows_its_vm/scenario.py", "its guest sends ten lines a second"),
    ("a_service_loses_no_request/scenario.py", "its guests send five lines a second"),
    (
        "a_service_that_has_not_started_is_not_ready/scenario.py",
        "its services fail too slowly for systemd's start limit",
    ),
    ("a_postgresql_upgrade_is_rehearsed/scenario.py", "the same"),
    ("measure/service_failure.py", "waits until a request has the expected result"),
    ("rig/services.py", "samples the holders of an address"),
    ("prelude.py", "wait_for, which scenarios wait by"),
    ("rig/driver.py", "retry, which the NixOS test driver gives a script"),
    ("rig/demo.py", "waits until guests answer, and shows what it waits for"),
    ("rig/guests/qemu_agent.py", "waits until a command has exited"),
    ("an_appliance_fails_over_with_its_usb_device/scenario.py", "its guest polls, and sends 20 packets a second"),
    ("rig/host.py", "waits until a host has booted or is frozen"),
    ("rig/image_vms.py", "waits until the UEFI shell responds"),
    ("rig/machine.py", "waits for the conditions that a scenario names"),
    ("rig/isolation.py", "waits until a cgroup is empty"),
    ("rig/ledger.py", "limits the rate at which a guest writes"),
    ("rig/power.py", "waits until a loop device is released"),
    ("rig/guests/qmp.py", "waits until QEMU listens"),
    ("a_failed_move_loses_nothing/scenario.py", "its guest writes five times a second, until it has been shut down"),
    ("the_fence_needs_nobody/scenario.py", "what runs there writes down when it does, fifty times a second"),
];

/// A `.rs` file that no `mod` reaches, so that nothing compiles it.
pub fn orphans(sources: &[Source]) -> Vec<String> {
    let is_rust = |source: &&Source| source.has_extension("rs");
    let is_root = |path: &str| {
        path.ends_with("src/lib.rs")
            || path.ends_with("src/main.rs")
            || path.ends_with("build.rs")
            // Each is a program of the fuzzer's, named in its Cargo.toml.
            || path.contains("fuzz/targets/")
            || ["src/bin/", "tests/", "benches/", "examples/"].iter().find_map(|kind| path.split_once(kind)).is_some_and(
                |(before, test)| {
                    !before.contains("src/")
                        && (!test.contains('/') || test.matches('/').count() == 1 && test.ends_with("/main.rs"))
                },
            )
    };
    let mut reached = BTreeSet::new();
    let mut waiting: Vec<&Source> = sources.iter().filter(is_rust).filter(|source| is_root(&source.path)).collect();
    while let Some(source) = waiting.pop() {
        if !reached.insert(source.path.as_str()) {
            continue;
        }
        let (folder, file) = source.path.rsplit_once('/').unwrap_or(("", &source.path));
        let own = file.trim_end_matches(".rs");
        let folder = if own == "mod" || is_root(&source.path) { folder.to_owned() } else { format!("{folder}/{own}") };
        let tokens = source.tokens();
        for name in tokens.windows(3).filter(|three| three[0].1 == "mod" && three[2].1 == ";").map(|three| three[1].1) {
            let wanted = [format!("{folder}/{name}.rs"), format!("{folder}/{name}/mod.rs")];
            waiting.extend(sources.iter().filter(|other| wanted.contains(&other.path)));
        }
        let elsewhere = source.text.lines().filter_map(|line| line.trim().strip_circumfix("#[path = \"", "\"]"));
        for path in elsewhere {
            let ups = path.matches("../").count();
            let folder = source.path.rsplitn(ups + 2, '/').last().unwrap_or("");
            let wanted = format!("{folder}/{}", path.trim_start_matches("../"));
            waiting.extend(sources.iter().filter(|other| other.path == wanted));
        }
    }
    let orphans = sources.iter().filter(is_rust).filter(|source| !reached.contains(source.path.as_str()));
    orphans.map(|source| source.at(1, "no `mod` reaches this file")).collect()
}

/// A test that sleeps instead of waiting for a condition.
pub fn sleeping_tests(sources: &[Source]) -> Vec<String> {
    let mut found = unused(MAY_SLEEP, |path| sources.iter().any(|source| source.is(path) && sleeps(&source.code)));
    for source in sources.iter().filter(|source| !MAY_SLEEP.iter().any(|(path, _)| source.is(path))) {
        if !source.has_extension("rs") && !source.has_extension("py") {
            continue;
        }
        let asleep = numbered(&source.code).filter(|(number, line)| sleeps(line) && source.is_test(*number));
        found.extend(asleep.map(|(number, _)| source.at(number, "a test waits for a condition, it does not sleep")));
    }
    found
}

fn sleeps(text: &str) -> bool {
    let called = text.match_indices("sleep").any(|(at, word)| text[at + word.len()..].starts_with('('));
    // In a shell: `sleep 5`.
    called
        || text
            .match_indices("sleep ")
            .any(|(at, word)| text[at + word.len()..].starts_with(|c: char| c.is_ascii_digit()))
}

/// A statement that borrows a watch channel twice. It deadlocks if a sender requests the lock in between.
pub fn double_borrows(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.has_extension("rs")) {
        let mut borrowed = BTreeSet::new();
        for three in source.tokens().windows(3) {
            match *three {
                [(_, ";" | "fn" | "if"), ..] => borrowed.clear(),
                [(line, name), (_, "."), (_, "borrow" | "borrow_and_update")] if !borrowed.insert(name) => {
                    found.push(source.at(line, format!("`{name}` is borrowed twice in one statement")));
                }
                _ => {}
            }
        }
    }
    found
}

/// Exceptions that nothing needs any more.
fn unused(exceptions: &[(&str, &str)], needed: impl Fn(&str) -> bool) -> Vec<String> {
    let unneeded = exceptions.iter().filter(|(path, _)| !needed(path));
    unneeded.map(|(path, why)| format!("{path}: no exception is needed any more ({why})")).collect()
}

/// A mark for later work that doesn't say why it waits.
pub fn unexplained(sources: &[Source]) -> Vec<String> {
    let marks = [concat!("TO", "DO"), concat!("FIX", "ME")];
    let mut found = Vec::new();
    // The web UI's libraries are unmodified copies.
    for source in sources.iter().filter(|source| source.below("agent/daemon/ui/vendor/").is_none()) {
        for (number, line) in numbered(&source.text) {
            for (at, mark) in marks.iter().filter_map(|mark| line.find(mark).map(|at| (at, mark))) {
                let reason = line[at + mark.len()..].strip_prefix(": ");
                if reason.is_none_or(|reason| reason.split_whitespace().count() < 4) {
                    found.push(
                        source.at(number, format_args!("{mark} without a reason: `{mark}: what, and why not yet`")),
                    );
                }
            }
        }
    }
    found
}

/// A test that isn't run, code that nothing calls, code in a comment.
pub fn switched_off(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources {
        let attributes = if source.has_extension("rs") { source.code.as_str() } else { "" };
        for (number, line) in numbered(attributes) {
            let attribute: String = line.split_whitespace().collect();
            if attribute.contains("#[ignore") {
                found.push(source.at(number, "an ignored test: fix it or remove it"));
            }
            if attribute.contains("[allow(dead_code") || attribute.contains("[expect(dead_code") {
                found.push(source.at(number, "code that nothing calls: remove it"));
            }
        }
        // The template's example offers a choice as a commented line, which `check_parts.py` evaluates.
        let is_example = source.path == "hosts/web.nix" || source.path.ends_with("/template/web.nix");
        let comments = if is_example { "" } else { source.comments.as_str() };
        for (number, line) in numbered(comments) {
            if is_code(line.trim_start().trim_start_matches('/').trim()) {
                found.push(source.at(number, "code in a comment: remove it"));
            }
        }
    }
    found
}

/// Several bindings in one `let`, each with a value of its own.
pub fn packed_bindings(sources: &[Source]) -> Vec<String> {
    let is_packed = |line: &str| {
        let value = line.trim().strip_prefix("let (").and_then(|rest| rest.split_once(") = ("));
        // `(1..).zip(all)` is no tuple.
        value.is_some_and(|(_, value)| value.contains(", ") && !value.contains("..).") || value.is_empty())
    };
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.has_extension("rs")) {
        let packed = numbered(&source.code).filter(|(_, line)| is_packed(line));
        found.extend(packed.map(|(number, _)| source.at(number, "use one `let` for each binding")));
    }
    found
}

/// Prose ends with a full stop, or with a word; code with what closes it.
fn is_code(comment: &str) -> bool {
    let ends = [";", "{", "}", "),", "};", "],"];
    let begins = ["let ", "use crate", "pub fn ", "def ", "import ", "#[", "assert"];
    // `{ modules } → a manifest` tells what is in an argument.
    !comment.starts_with('{') && ends.iter().any(|end| comment.ends_with(end))
        || begins.iter().any(|begin| comment.starts_with(begin))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(path: &str, text: &str) -> Vec<Source> {
        vec![Source::new(path, text)]
    }

    /// The findings of a rule in one file, without those about exceptions that such a small repository doesn't need.
    fn unexcused(rule: fn(&[Source]) -> Vec<String>, path: &str, text: &str) -> usize {
        rule(&of(path, text)).iter().filter(|line| !line.contains("no exception is needed")).count()
    }

    #[test]
    fn a_file_that_no_mod_reaches_is_found() {
        let tree = |root: &str| {
            vec![
                Source::new("agent/src/lib.rs", root),
                Source::new("agent/src/node.rs", "mod apply;"),
                Source::new("agent/src/node/apply.rs", ""),
                Source::new("agent/tests/log/main.rs", "mod power;\n#[path = \"../support/mod.rs\"]\nmod support;"),
                Source::new("agent/tests/support/mod.rs", "mod units;"),
                Source::new("agent/tests/support/units.rs", ""),
                Source::new("agent/tests/log/power.rs", ""),
                Source::new("agent/host/tests/fence.rs", ""),
                Source::new("agent/testkit/src/bin/scale.rs", ""),
                Source::new("agent/testkit/src/bin/load/main.rs", "mod api;"),
                Source::new("agent/testkit/src/bin/load/api.rs", ""),
            ]
        };
        assert!(orphans(&tree("pub mod node;")).is_empty());
        assert_eq!(orphans(&tree("// mod node;")).len(), 2);
    }

    #[test]
    fn a_test_that_sleeps_is_found() {
        let sleeping = |path: &str, text: &str| unexcused(sleeping_tests, path, text);
        let sleep = "    tokio::time::sleep(PAUSE).await;\n";
        assert_eq!(sleeping("agent/tests/log/main.rs", sleep), 1);
        assert_eq!(sleeping("agent/src/node/tests.rs", sleep), 1);
        assert_eq!(sleeping("agent/testkit/src/cluster.rs", sleep), 1);
        assert_eq!(sleeping("agent/src/node.rs", sleep), 0);
        assert_eq!(sleeping("agent/src/node.rs", &format!("{sleep}#[cfg(test)]\n{sleep}")), 1);
        assert_eq!(sleeping("tests/scenarios/lifecycle/a_vm_runs/scenario.py", "alpha.succeed(\"sleep 5\")"), 1);
        assert_eq!(sleeping("tests/prelude.py", "time.sleep(0.1)"), 0);
        assert!(sleeping_tests(&[]).len() == MAY_SLEEP.len(), "an exception for a file that doesn't sleep");
    }

    #[test]
    fn a_second_borrow_in_one_statement_is_found() {
        let codes = ["f(a.borrow().x, a.borrow().y);", "f(a.borrow().x, b.borrow().y); g(a.borrow().y);"];
        assert_eq!(codes.map(|code| double_borrows(&of("a.rs", code)).len()), [1, 0]);
    }

    #[test]
    fn a_mark_without_a_reason_is_found() {
        let mark = concat!("TO", "DO");
        assert_eq!(unexplained(&of("a.nix", &format!("# {mark}"))).len(), 1);
        assert_eq!(unexplained(&of("a.rs", &format!("// {mark}: later"))).len(), 1);
        assert!(unexplained(&of("a.rs", &format!("// {mark}: remove it once systemd 258 is everywhere"))).is_empty());
    }

    #[test]
    fn a_packed_binding_is_found() {
        let packed = |code: &str| packed_bindings(&of("a.rs", code)).len();
        assert_eq!(
            ["let (a, b) = (1, 2);", "let (a, b) = pair();", "let (a, b) = (1..).zip(c, d);"].map(packed),
            [1, 0, 0]
        );
    }

    #[test]
    fn what_is_switched_off_is_found() {
        for code in ["#[ignore = \"slow\"]", "#![allow(dead_code)]", "# [ expect(dead_code, reason = \"\") ]"] {
            assert_eq!(switched_off(&of("a.rs", code)).len(), 1, "{code}");
        }
        assert_eq!(switched_off(&of("a.rs", "// units.stop(vm).await?;")).len(), 1);
        assert_eq!(switched_off(&of("a.nix", "  # enable = true;")).len(), 1);
        assert_eq!(switched_off(&of("a.py", "# import json")).len(), 1);
        assert!(switched_off(&of("a.rs", "// Why it is so.\n/// let doc = true;\nlet s = \"#[ignore]\";")).is_empty());
    }
}
