//! Starts and stops a VM, alternately as the agent does and with `systemctl`, and prints the milliseconds until systemd
//! reports the unit as active: `start_vm CONFIG INSTANCE RUNNER TIMES`.
//!
//! Requires a host whose agent is stopped and whose fence is waiting to be armed. See `tests/measure/start.py`.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use blixard_daemon::agent::systemd;
use blixard_daemon::config::Config;
use blixard_host::systemd::{HostUnits, call_fence, vm_unit};
use blixard_model::fence::{FenceReply, FenceRequest, FenceStage, FenceStatus};
use blixard_model::types::{Failover, Generation, LeaseTerms, NodeEpoch};
use blixard_model::unit::{UnitChange, VmUnit};
use blixard_sys::boot_time;
use rustix::time::{ClockId, clock_gettime};

const EPOCH: NodeEpoch = NodeEpoch(1);

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [config, instance, runner, times] = &arguments[..] else {
        return Err("usage: start_vm CONFIG INSTANCE RUNNER TIMES".into());
    };
    let config = Config::load(Path::new(config))?;
    let run_dir = config.node.run_dir.clone();
    let units = systemd(config).await?;
    let mut vm =
        VmUnit { failover: Failover::Automatic, memory_max_mib: 64, ..VmUnit::new(instance.parse()?, runner.parse()?) };
    let unit = vm_unit(&vm.instance, vm.failover);
    arm(&run_dir).await?;
    for _ in 0..times.parse()? {
        for side in ["agent", "systemctl"] {
            send_to_fence(&run_dir, FenceRequest::Renewed { epoch: EPOCH, sent: boot_time::now() }).await?;
            // A stopped VM never restarts with the same generation.
            vm.generation = Generation(vm.generation.0 + 1);
            let begun = if side == "agent" {
                let begun = clock_gettime(ClockId::Monotonic);
                units.perform(&UnitChange::StartVm(vm.clone(), EPOCH, None)).await?;
                begun
            } else {
                units.perform(&UnitChange::UpdateVm(vm.clone(), EPOCH)).await?;
                let begun = clock_gettime(ClockId::Monotonic);
                if !Command::new("systemctl").args(["start", &unit]).status()?.success() {
                    return Err(format!("{unit} failed to start").into());
                }
                begun
            };
            let took = active_since(&unit)?
                .checked_sub(begun.try_into()?)
                .ok_or("the unit has not started after the request")?;
            println!("{side} {:.3}", took.as_secs_f64() * 1e3);
            units.perform(&UnitChange::StopVm(vm.instance.clone())).await?;
        }
    }
    Ok(())
}

/// Returns the monotonic time at which the unit became active.
fn active_since(unit: &str) -> Result<Duration, Box<dyn Error>> {
    let show = ["show", "--property=ActiveEnterTimestampMonotonic", "--value", unit];
    let output = Command::new("systemctl").args(show).output()?;
    Ok(Duration::from_micros(String::from_utf8(output.stdout)?.trim().parse()?))
}

/// Arms the host's fence with the longest lease.
async fn arm(run_dir: &Path) -> Result<(), Box<dyn Error>> {
    match call_fence(run_dir, FenceRequest::Status).await? {
        FenceReply::Status(FenceStatus { stage: FenceStage::Idle { nonce }, .. }) => {
            send_to_fence(run_dir, FenceRequest::Arm { nonce, epoch: EPOCH, terms: LeaseTerms::RELAXED }).await
        }
        other => Err(format!("the fence is not waiting to be armed: {other:?}").into()),
    }
}

async fn send_to_fence(run_dir: &Path, request: FenceRequest) -> Result<(), Box<dyn Error>> {
    match call_fence(run_dir, request).await? {
        FenceReply::Done => Ok(()),
        other => Err(format!("the fence refused the request: {other:?}").into()),
    }
}
