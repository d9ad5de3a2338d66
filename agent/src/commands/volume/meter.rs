//! Shows the progress of a long operation on a terminal, and cancels it on a signal.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blixard_host::volumes::progress::{VolumeProgress, VolumeStep};
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_volume_job::{PreparedJob, progress_of};
use procfs::FromRead as _;
use procfs::process::Status;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;
use crate::output::volumes;

pub const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum length of the line, which must not wrap.
const MAX_LINE_CHARS: usize = 79;

/// A line on standard error that is overwritten by each update, if that is a terminal. Dropping it erases the line.
#[derive(Default)]
pub struct Meter {
    is_shown: bool,
}

impl Meter {
    pub fn show(&mut self, text: &str) {
        if io::stderr().is_terminal() {
            self.is_shown = true;
            // The terminal may have been closed.
            _ = write!(io::stderr(), "\r{}\u{1b}[K", escape(text).chars().take(MAX_LINE_CHARS).collect::<String>());
        }
    }

    pub fn erase(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            _ = write!(io::stderr(), "\r\u{1b}[K");
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.erase();
    }
}

/// Runs `work` on another thread, with a meter.
pub async fn with_meter<T: Send + 'static>(work: impl FnOnce(&VolumeProgress) -> T + Send + 'static) -> T {
    let progress = Arc::<VolumeProgress>::default();
    let own = Arc::clone(&progress);
    supervise(&progress, move || work(&own), || {}).await
}

/// Runs a volume job in this process, with a meter, and returns it when it has finished.
pub async fn run_job(PreparedJob { recorder, work }: PreparedJob) -> Result<proto::VolumeJob, CliError> {
    let result = supervise(&recorder.progress, work, || recorder.refresh()).await;
    recorder.finish(result).map_err(CliError::JobRecord)
}

/// Like [`with_meter`], for work that has its own `progress`. Calls `on_refresh` regularly.
async fn supervise<T: Send + 'static>(
    progress: &VolumeProgress,
    work: impl FnOnce() -> T + Send + 'static,
    on_refresh: impl Fn(),
) -> T {
    // Installing a handler for SIGHUP replaces the inherited disposition, so read that first.
    let survives_hangup = ignores_hangup();
    let [mut interrupt, mut terminate, mut hangup] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]
            .map(|kind| signal(kind).expect("these signals can be handled"));

    let mut work = tokio::task::spawn_blocking(work);
    let mut meter = Meter::default();
    loop {
        let is_signalled = tokio::select! {
            done = &mut work => return done.expect("a panic aborts the process"),
            () = tokio::time::sleep(REFRESH_INTERVAL) => false,
            _ = interrupt.recv() => true,
            _ = terminate.recv() => true,
            _ = hangup.recv() => !survives_hangup,
        };

        // A restart cannot be cancelled, and a second signal ends work that hangs, for example on a network share.
        if is_signalled && (progress.report().step == VolumeStep::Restarting || progress.check().is_err()) {
            drop(meter);
            _ = writeln!(io::stderr(), "interrupted; `blixard volume jobs` shows the outcome of a backup or restore");
            // The agent treats this like a killed job, which it completes or cleans up.
            std::process::exit(1);
        }
        if is_signalled {
            progress.cancel();
        }

        on_refresh();
        meter.show(&volumes::progress(&progress_of(progress.report())));
    }
}

/// Waits for `SIGINT` or `SIGTERM`.
pub async fn interrupted() {
    let [mut interrupt, mut terminate] = [SignalKind::interrupt(), SignalKind::terminate()]
        .map(|kind| signal(kind).expect("these signals can be handled"));
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Returns whether this process was started with `SIGHUP` ignored, as by `nohup`.
fn ignores_hangup() -> bool {
    static IGNORES: OnceLock<bool> = OnceLock::new();
    *IGNORES.get_or_init(|| Status::from_file("/proc/self/status").is_ok_and(|status| status.sigign & 1 != 0))
}
