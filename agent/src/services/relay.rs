//! `blixard relay`, which `blixard-relay.service` runs.

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use blixard_daemon::config::Config;
use blixard_host::account::AccountIds;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_relay::qemu::UnitHypervisors;
use blixard_relay::{Relay, RelaySettings, STALL_TIMEOUT};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;

const CONFIG_INTERVAL: Duration = Duration::from_secs(2);
/// `EX_TEMPFAIL` from `sysexits.h`, after which systemd starts the relay again.
const EXIT_RESTART: u8 = 75;

/// Runs the relay on the socket that is its standard input, until it is idle or receives SIGTERM.
pub fn run(path: &Path) -> Result<ExitCode, CliError> {
    let config = Config::load(path).map_err(CliError::Config)?;
    blixard_daemon::telemetry::start();
    serve(&config, path).map_err(CliError::Relay)
}

fn serve(config: &Config, path: &Path) -> io::Result<ExitCode> {
    let volumes = VolumeDir::new(&config.node.data_dir);
    let relay = Relay::new(RelaySettings {
        run_dir: RunDir::new(&config.node.run_dir),
        hypervisors: Arc::new(UnitHypervisors(volumes.clone())),
        volumes,
        owner: AccountIds::lookup(&config.vm_account(), None).map_err(io::Error::other)?,
        listen: config.relay_listen(),
        bandwidth_mib: config.relay.bandwidth_mib,
        migration_bandwidth_mib: config.relay.migration_bandwidth_mib,
        compare_interval: config.relay.compare_interval(),
        stall_timeout: STALL_TIMEOUT,
    })?;
    let control = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    let stopped = relay.clone();
    std::thread::spawn(move || {
        runtime.block_on(terminate.recv());
        stopped.stop();
    });

    sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
    let changed = restart_on_new_settings(&relay, config, path);
    relay.run(&control)?;
    Ok(if changed.try_recv().is_ok() { ExitCode::from(EXIT_RESTART) } else { ExitCode::SUCCESS })
}

/// Stops the relay once its own settings have changed, because a switch leaves it running.
fn restart_on_new_settings(relay: &Relay, config: &Config, path: &Path) -> mpsc::Receiver<()> {
    let settings = |config: &Config| (config.relay_listen(), config.relay.clone());
    let relay = relay.clone();
    let path = path.to_owned();
    let current = settings(config);
    let (sender, changed) = mpsc::channel();
    std::thread::spawn(move || {
        while !Config::load(&path).is_ok_and(|config| settings(&config) != current) {
            std::thread::sleep(CONFIG_INTERVAL);
        }
        _ = sender.send(());
        relay.stop();
    });
    changed
}
