//! Connects to the VNC server of a guest's display, which QEMU serves on a socket in the working directory.

use std::io;
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;
use blixard_model::unit::VmUnit;
use tokio::net::UnixStream;

use super::exec::GuestStream;
use crate::files::pinned::Pinned;
use crate::runner::{Runner, VNC_SOCKET};

#[derive(Debug, thiserror::Error)]
pub enum DisplayError {
    #[error("{0} has no display, because it is not declared with `image`\nhint: use `blixard console {0}`")]
    NoDisplay(InstanceId),
    #[error("cannot connect to the display of {instance}\nhint: check with `blixard status` that it is running")]
    Connect { instance: InstanceId, source: io::Error },
}

/// # Errors
/// The guest has no display, or is not running.
pub async fn connect(vm: &VmUnit, work_dir: PathBuf) -> Result<GuestStream, DisplayError> {
    if !Runner::of(&vm.runner).has_display() {
        return Err(DisplayError::NoDisplay(vm.instance.clone()));
    }
    let connect = async {
        // The disk of the volumes may hang.
        let pinned = tokio::task::spawn_blocking(move || Pinned::socket(&work_dir, Path::new(VNC_SOCKET)));
        let socket = pinned.await.map_err(io::Error::other)??;
        UnixStream::connect(socket.path()).await
    };
    let stream = connect.await.map_err(|source| DisplayError::Connect { instance: vm.instance.clone(), source })?;
    Ok(Box::new(stream))
}
