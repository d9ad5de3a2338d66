//! A private SSH server on the loopback interface, with temporary keys.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use blixard_testkit::address::free_address;
use tempfile::TempDir;

use crate::image::IMAGE;
use crate::process::{Process, run};

pub struct Server {
    _process: Process,
    directory: TempDir,
}

impl Server {
    pub fn start(sshd: &Path) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let address = free_address();
        let path = directory.path().display();
        let ip = address.ip();
        let port = address.port();
        for key in ["host", "user"] {
            run(Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(directory.path().join(key)));
        }
        let server = format!(
            "ListenAddress {address}\nHostKey {path}/host\nAuthorizedKeysFile {path}/user.pub\nStrictModes no\n\
             AuthenticationMethods publickey\nPidFile none\nLogLevel FATAL\n"
        );
        let client = format!(
            "HostName {ip}\nPort {port}\nIdentityFile {path}/user\nIdentitiesOnly yes\nIdentityAgent none\nBatchMode yes\n\
             UserKnownHostsFile {path}/known\nStrictHostKeyChecking accept-new\nLogLevel ERROR\n"
        );
        for (name, text) in [("server.conf", server), ("client.conf", client)] {
            fs::write(directory.path().join(name), text).expect("the directory is writable");
        }
        let mut process = Process::start(Command::new(sshd).args(["-D", "-e", "-f", &format!("{path}/server.conf")]));
        process.wait_for(|| TcpStream::connect(address).ok());
        Self { _process: process, directory }
    }

    /// Copies the image from one directory to another with `tar -S | ssh`.
    pub fn copy(&self, source: &Path, target: &Path) {
        let script = r#"tar -S -C "$1" -c "$2" | ssh -F "$3" target "tar -x -C '$4'""#;
        let config = self.directory.path().join("client.conf");
        run(Command::new("sh").args(["-c", script, "sh"]).args([source, Path::new(IMAGE), &config, target]));
    }
}
