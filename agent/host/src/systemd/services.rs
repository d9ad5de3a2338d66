//! Operations on a single systemd unit: limits, start, stop and state.

use std::fs;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use blixard_model::types::InstanceId;
use blixard_model::unit::UnitPhase;
use blixard_sys::ignore_missing;
use zbus::{OwnedObjectPath, Variant};

use super::bus::{Bus, BusError, SystemdJob};
use super::observe;
use super::{UNIT_INTERFACE, UnitsError, stop_unit};

/// Timeout for a task's cleanup, after which its exit record is read anyway.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct SystemdServices {
    pub bus: Bus,
    /// The directory of systemd's runtime settings.
    pub control_dir: PathBuf,
}

impl SystemdServices {
    /// Queues a unit's start job after `installed` has written the launcher's files. Returns the job and the result of
    /// setting the limits. If that failed, the caller must stop the unit.
    ///
    /// systemd handles requests in order, so they are pipelined: it loads the unit and sets the limits while the files
    /// are written. Without a reference, systemd would unload the unit and its cgroups after each call, and reloading
    /// takes as long as the start itself.
    pub async fn begin_start(
        &self,
        unit: &str,
        cpus: u32,
        memory_max_mib: u64,
        installed: impl Future<Output = Result<(), UnitsError>>,
    ) -> Result<(SystemdJob, Result<(), UnitsError>), UnitsError> {
        let begun = async {
            installed.await?;
            // Mode "fail" keeps the start from replacing a stop in progress.
            Ok(self.bus.begin_job("StartUnit", &(unit, "fail")).await)
        };
        let limited = self.set_limits(unit, cpus, memory_max_mib);
        let (used, limited, begun) = tokio::join!(biased; self.bus.ref_unit(unit), limited, begun);
        let limited = used.map_err(|source| UnitsError::SetLimits { unit: unit.to_owned(), source }).and(limited);
        match begun {
            Ok(Ok(job)) => Ok((job, limited)),
            // If both fail, for example without the template, the limits error gives the cause.
            Ok(Err(source)) => limited.and(Err(UnitsError::Start { unit: unit.to_owned(), source })),
            Err(error) => limited.and(self.remove_limits(unit)).and(Err(error)),
        }
    }

    /// Sets a unit's CPU and memory limits. This works before the unit is loaded: systemd stores them in `/run`, and
    /// they apply from the first instruction.
    pub async fn set_limits(&self, unit: &str, cpus: u32, memory_max_mib: u64) -> Result<(), UnitsError> {
        let properties = [
            ("MemoryMax", Variant::from(memory_max_mib.saturating_mul(1 << 20))),
            ("CPUQuotaPerSecUSec", Variant::from(u64::from(cpus) * 1_000_000)),
        ];
        let set = self.bus.manager("SetUnitProperties", &(unit, true, &properties[..])).await;
        set.map_err(|source| UnitsError::SetLimits { unit: unit.to_owned(), source })
    }

    fn remove_limits(&self, unit: &str) -> Result<(), UnitsError> {
        let path = self.control_dir.join(format!("{unit}.d"));
        ignore_missing(fs::remove_dir_all(&path)).map_err(|source| UnitsError::RemoveLimits {
            unit: unit.to_owned(),
            path,
            source,
        })
    }

    /// Requests a guest's shutdown and waits for it, if `should_request` accepts the unit's phase. The subsequent stop
    /// of the unit determines the outcome.
    pub async fn request_shutdown(
        &self,
        unit: &str,
        instance: &InstanceId,
        should_request: impl FnOnce(UnitPhase) -> bool,
    ) -> Result<(), UnitsError> {
        let failed = |source| UnitsError::Stop { unit: unit.to_owned(), source };
        if !should_request(self.phase(unit).await.map_err(failed)?) {
            return Ok(());
        }
        match self.bus.job("StartUnit", &(&*stop_unit(instance), "replace")).await {
            Ok(result) if result == "done" => Ok(()),
            Ok(result) => {
                tracing::warn!(unit, result, "guest shutdown request failed; stopping the unit");
                Ok(())
            }
            Err(source) => Err(failed(source)),
        }
    }

    /// Stops a unit, then awaits `prevent_restart` once it has no processes. Fails if the unit was started in between.
    pub async fn stop(
        &self,
        unit: &str,
        prevent_restart: impl Future<Output = Result<(), UnitsError>>,
    ) -> Result<(), UnitsError> {
        let failed = |source| UnitsError::Stop { unit: unit.to_owned(), source };
        // During host shutdown, the unit already has a stop job, which waits until the host is drained.
        let result = match self.bus.job("StopUnit", &(unit, "ignore-dependencies")).await {
            Err(error) if error.is_no_such_unit() => "not loaded".to_owned(),
            result => result.map_err(failed)?,
        };
        let confirm = async || match self.phase(unit).await.map_err(failed)? {
            UnitPhase::Inactive => Ok(()),
            phase => Err(UnitsError::StopFailed { unit: unit.to_owned(), result: result.clone(), phase }),
        };
        confirm().await?;
        prevent_restart.await?;
        confirm().await?;
        self.reset_failed(unit).await.map_err(failed)?;
        self.remove_limits(unit)
    }

    /// Resets a unit's failed state and restart counter, whether or not it is running.
    pub async fn reset_failed(&self, unit: &str) -> Result<(), BusError> {
        match self.bus.manager::<_, ()>("ResetFailedUnit", &(unit,)).await {
            Err(error) if !error.is_no_such_unit() => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until a unit is neither starting nor stopping, for at most `SETTLE_TIMEOUT`.
    pub async fn settle(&self, unit: &str) -> Result<(), BusError> {
        let mut changes = self.bus.changes();
        let settled = async {
            while matches!(self.phase(unit).await?, UnitPhase::Starting | UnitPhase::Stopping) {
                if changes.changed().await.is_err() {
                    return Err(BusError::Disconnected);
                }
            }
            Ok(())
        };
        tokio::time::timeout(SETTLE_TIMEOUT, settled).await.unwrap_or(Ok(()))
    }

    /// Sends a signal to `whom` in a unit: its main process, or all.
    pub async fn signal(&self, unit: &str, whom: &str, signal: i32) -> Result<(), UnitsError> {
        let sent = self.bus.manager("KillUnit", &(unit, whom, signal)).await;
        sent.map_err(|source| UnitsError::Signal { unit: unit.to_owned(), source })
    }

    /// Sends `SIGTERM` to a unit's main process, and waits until it has exited. A stop job would send the unit's own
    /// signal, which may be `SIGKILL`.
    pub async fn terminate(&self, unit: &str) -> Result<(), BusError> {
        self.bus.manager::<_, ()>("KillUnit", &(unit, "main", rustix::process::Signal::TERM.as_raw())).await?;
        let Some(path) = self.find(unit).await? else { return Ok(()) };
        // The state of a unit that is already starting or stopping does not show the exit.
        loop {
            let pid = self.bus.property(&path, observe::SERVICE_INTERFACE, "MainPID").await?;
            if u32::try_from(&*pid).unwrap_or(0) == 0 {
                return Ok(());
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    async fn phase(&self, unit: &str) -> Result<UnitPhase, BusError> {
        let Some(path) = self.find(unit).await? else { return Ok(UnitPhase::Inactive) };
        let state = self.bus.property(&path, UNIT_INTERFACE, "ActiveState").await?;
        observe::phase_of(&self.bus, &path, <&str>::try_from(&*state).unwrap_or_default(), "").await
    }

    /// Returns the unit's object path, or `None` if the unit is not loaded.
    async fn find(&self, unit: &str) -> Result<Option<OwnedObjectPath>, BusError> {
        match self.bus.manager("GetUnit", &(unit,)).await {
            Err(error) if error.is_no_such_unit() => Ok(None),
            path => path.map(Some),
        }
    }
}

/// Waits for a unit's start job to finish.
pub async fn wait_for_start(unit: String, job: SystemdJob) -> Result<(), UnitsError> {
    match job.wait().await {
        Ok(result) if result == "done" => Ok(()),
        Ok(result) => Err(UnitsError::StartFailed { unit, result }),
        Err(source) => Err(UnitsError::Start { unit, source }),
    }
}
