//! vsock, which connects a host to its guest without a network (`microvm.vsock.cid`).
//!
//! Most hypervisors use the host kernel's vsock, which addresses each guest by its CID. Cloud Hypervisor and
//! Firecracker instead create one Unix socket for all of a guest's ports.

use std::path::{Path, PathBuf};

use crate::runner::Runner;

/// The lowest CID that a guest can have.
const MIN_GUEST_CID: u32 = 3;
/// The name that microvm.nix gives the Unix socket in the VM's working directory.
pub(super) const SOCKET: &str = "notify.vsock";

/// The host-side endpoint of a guest's vsock.
#[derive(PartialEq, Debug)]
pub enum VsockEndpoint {
    Kernel(u32),
    Socket(PathBuf),
}

/// Returns the vsock endpoint of the guest that `runner` starts in `work_dir`, if the guest has one.
pub fn endpoint(runner: &Runner, work_dir: &Path) -> Option<VsockEndpoint> {
    let cid = runner.vsock_cid().filter(|cid| *cid >= MIN_GUEST_CID)?;
    match runner.hypervisor()?.as_str() {
        "cloud-hypervisor" | "firecracker" => Some(VsockEndpoint::Socket(work_dir.join(SOCKET))),
        _ => Some(VsockEndpoint::Kernel(cid)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn the_endpoint_type_depends_on_the_hypervisor() {
        let runner = TestRunner::with(&[]);
        let of = |hypervisor: &str, cid: &str| {
            runner.write("share/microvm/hypervisor", &format!("{hypervisor}\n"));
            runner.write("share/microvm/vsock-cid", &format!("{cid}\n"));
            endpoint(&runner, Path::new("/web-0"))
        };
        assert_eq!(of("qemu", "10"), Some(VsockEndpoint::Kernel(10)));
        assert_eq!(of("firecracker", "10"), Some(VsockEndpoint::Socket("/web-0/notify.vsock".into())));
        assert_eq!(["2", "", "-1"].map(|cid| of("qemu", cid)), [None, None, None], "2 is this host itself");
        assert_eq!(endpoint(&Runner::new("/nowhere"), Path::new("/web-0")), None);
    }
}
