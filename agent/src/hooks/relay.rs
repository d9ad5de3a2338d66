//! `blixard relay`, which `blixard-relay.service` runs.

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use blixard_daemon::config::Config;
use blixard_host::launcher::account::AccountIds;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_relay::qemu::Units;
use blixard_relay::{Relay, STALL_TIMEOUT, Settings};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;

/// Runs the relay on the socket that is its standard input, until it is idle or receives SIGTERM.
pub fn run(config: &Path) -> Result<ExitCode, CliError> {
    let config = Config::load(config).map_err(CliError::Config)?;
    blixard_daemon::telemetry::start();
    // The next process continues from the stored state, which a thread that has panicked would no longer follow.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::abort();
    }));
    serve(&config).map(|()| ExitCode::SUCCESS).map_err(CliError::Relay)
}

fn serve(config: &Config) -> io::Result<()> {
    let volumes = VolumeDir::new(&config.node.data_dir);
    let relay = Relay::new(Settings {
        run_dir: RunDir::new(&config.node.run_dir),
        hypervisors: Arc::new(Units(volumes.clone())),
        volumes,
        owner: AccountIds::lookup(&config.vm_account(), None).map_err(io::Error::other)?,
        listen: config.relay_listen(),
        bandwidth_mib: config.relay.bandwidth_mib,
        stall_timeout: STALL_TIMEOUT,
    })?;
    let control = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut terminate, stopped) = (runtime.block_on(async { signal(SignalKind::terminate()) })?, relay.clone());
    std::thread::spawn(move || {
        runtime.block_on(terminate.recv());
        stopped.stop();
    });
    sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
    relay.run(&control)
}
