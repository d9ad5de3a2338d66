//! Shell completion of the names of VMs, instances and hosts.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use super::agent_commands::Fixture;
use super::{decode_output, run};

/// Returns bash's completions for the last word of `typed`, which is the text after `blixard`.
fn complete(scripts: &Path, typed: &str) -> String {
    let script = "source \"$1/blixard.bash\"; shift; COMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1))
        _blixard \"$1\" \"${COMP_WORDS[-1]}\" \"${COMP_WORDS[-2]}\"; echo \"${COMPREPLY[*]}\"";
    let mut bash = Command::new("bash");
    bash.env_remove("BLIXARD_HOST").args(["-c", script, "bash"]).arg(scripts).arg(env!("CARGO_BIN_EXE_blixard"));
    let (_, out, err) = decode_output(&bash.args(typed.split(' ')).output().expect("bash can be started"));
    assert_eq!(err, "", "{typed}");
    out.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn bash_completes_the_names_that_an_argument_accepts() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", ""), ("db", "")])]);
    let scripts = fixture.host.dir.path().join("manual");
    assert_eq!(run(&["manual", &scripts.display().to_string()]).0, 0);
    let socket = fixture.host.dir.path().join("run/api.sock").display().to_string();
    for (command, rest, expected) in [
        ("logs", "", "db db-0 web web-0"),
        ("logs", "-f -n 5 w", "web web-0"),
        ("logs", "--fo", "--follow"),
        ("explain", "d", "db db-0"),
        ("events", "--vm = w", "web web-0"),
        ("events", "--node ", "alpha"),
        ("console", "", "db-0 web-0"),
        ("exec", "admin@w", "admin@web-0"),
        ("ssh", "web-0 w", ""),
        ("vm update", "", "db web"),
        ("vm restart", "w", "web web-0"),
        ("vm move", "w", "web-0"),
        ("vm move", "web-0 --to a", "alpha"),
        ("vm create", "w", ""),
        ("vm create", "new --host a", "alpha"),
        ("volume backup", "db w", "web web-0"),
        ("host info", "", "alpha"),
        ("node drain", "", "alpha"),
        ("rollout reboot", "beta a", "alpha"),
        ("user rm", "a", ""),
    ] {
        assert_eq!(complete(&scripts, &format!("{command} --socket {socket} {rest}")), expected, "{command} {rest}");
    }
    assert_eq!(complete(&scripts, "comp"), "", "hidden commands are not offered");
}

#[test]
fn completion_prints_nothing_if_the_agent_is_absent_or_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let _hanging = UnixListener::bind(dir.path().join("hanging")).unwrap();
    for name in ["absent", "hanging"] {
        let socket = dir.path().join(name).display().to_string();
        assert_eq!(run(&["complete-names", "--", "logs", "--socket", &socket, ""]), (0, String::new(), String::new()));
    }
}
