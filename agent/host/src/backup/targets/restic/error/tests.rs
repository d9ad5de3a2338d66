//! The messages are those of restic 0.14, 0.18 and 0.19.

use super::*;

fn error(message: &str) -> ResticError {
    ResticError::of("dump", message.to_owned())
}

#[test]
fn a_lock_names_its_holder_and_expires() {
    let ages = [("704.8133ms", false), ("29m59.1s", false), ("-2h0m0s", false), ("30m0.5s", true), ("1h2m3s", true)];
    for (age, expected) in ages {
        let message = format!(
            "unable to create lock in backend: repository is already locked exclusively by PID 50 on beta by root (UID 0, \
             GID 0) lock was created at 2026-12-29 03:55:13 ({age} ago) storage ID fa522a79"
        );
        let ResticError::Locked { holder, is_expired } = error(&message) else { panic!("{message}") };
        assert_eq!((&*holder, is_expired), ("PID 50 on beta by root", expected), "{age}");
    }
}

#[test]
fn an_unreachable_server_is_neither_damage_nor_a_missing_repository() {
    for message in [
        "Fatal: unable to open config file: Head \"http://a/config\": dial tcp: connect: connection refused Is there a \
         repository at the following location?",
        "Stat(<config/>) returned error, retrying after 1.1s: dial tcp: lookup s3.example.org: no such host",
        "Stat(<config/>) returned error: The Access Key Id you provided does not exist in our records.",
        "Fatal: cannot dump file: ReadFull(<data/c67af79a13>): unexpected EOF",
        "Fatal: cannot dump file: ReadFull(<data/c67af79a13>): unexpected HTTP response (503): 503 Service Unavailable",
    ] {
        assert!(matches!(error(message), ResticError::Failed { .. }) && !error(message).suggests_damage(), "{message}");
    }
}

#[test]
fn absent_and_corrupt_files_are_recognised() {
    for message in [
        "Fatal: cannot dump file: decrypting blob <data/0f26763d> from c67af79a failed: ciphertext verification failed",
        "Fatal: cannot dump file: ReadFull(<data/c67af79a13>): file is too short",
        "Fatal: cannot dump file: ReadFull(<data/c67af79a13>): open r/data/c6/c67a: no such file or directory",
        "ReadFull(<data/c67af79a13>): unexpected HTTP response (416): partial out of bounds read",
        "ReadFull(<data/c67af79a13>): InvalidRange",
        "Fatal: loading tree for snapshot \"b467\" failed: id d546 not found in repository",
    ] {
        assert!(error(message).suggests_damage(), "{message}");
    }
    for message in [
        "Fatal: unable to open config file: stat nope/config: no such file or directory",
        "Stat(<config/>) returned error, retrying after 1.1s: Stat: The specified bucket does not exist",
    ] {
        assert!(matches!(error(message), ResticError::Missing { .. }), "{message}");
    }
}
