//! Isolation for a test that the other tests of its process would disturb.
//!
//! A child that another test is spawning holds copies of all open descriptors, and so the space of deleted files. A
//! listing of the process's threads may skip some while another one exits.

use std::process::{Command, Stdio};
use std::{env, thread};

/// Runs the current test again in a process of its own, unless this is that process. Returns whether it is.
pub fn is_alone_after_rerun() -> bool {
    const ALONE: &str = "BLIXARD_TEST_ALONE";
    if env::var_os(ALONE).is_some() {
        return true;
    }
    let mut rerun = Command::new(env::current_exe().unwrap());
    rerun.args(["--exact", thread::current().name().unwrap()]).env(ALONE, "");
    // The test may report there that it was skipped.
    let output = rerun.stderr(Stdio::inherit()).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("1 passed"), "{report}");
    false
}
