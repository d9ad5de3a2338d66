//! Reads when a timer was started, reloaded and last fired.

use std::time::Duration;

use zbus::{OwnedObjectPath, OwnedVariant};

use super::UNIT_INTERFACE;
use super::bus::{Bus, BusError};

const TIMER_INTERFACE: &str = "org.freedesktop.systemd1.Timer";

/// The times that concern an active timer, on the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct TimerTimes {
    pub started: Duration,
    /// It is zero if the timer has not fired since boot.
    pub fired: Duration,
    /// When systemd last loaded its units.
    pub reloaded: Duration,
    /// When `timers.target` was reached, which is after the timers of a boot have started.
    pub booted: Option<Duration>,
}

/// Returns the times of the unit `timer`, or `None` if it is not active. This needs no privileges.
///
/// # Errors
/// Fails if systemd does not respond.
pub async fn timer_times(timer: &str) -> Result<Option<TimerTimes>, BusError> {
    let bus = Bus::connect(&[]).await?;
    let timer: OwnedObjectPath = bus.manager("LoadUnit", &(timer,)).await?;
    let target: OwnedObjectPath = bus.manager("LoadUnit", &("timers.target",)).await?;

    let Some(started) = active_since(&bus, &timer).await? else { return Ok(None) };
    Ok(Some(TimerTimes {
        started,
        fired: microseconds(&bus.property(&timer, TIMER_INTERFACE, "LastTriggerUSecMonotonic").await?),
        reloaded: microseconds(&bus.manager_property("UnitsLoadTimestampMonotonic").await?),
        booted: active_since(&bus, &target).await?,
    }))
}

async fn active_since(bus: &Bus, unit: &OwnedObjectPath) -> Result<Option<Duration>, BusError> {
    let state = bus.property(unit, UNIT_INTERFACE, "ActiveState").await?;
    if !matches!(<&str>::try_from(&*state), Ok("active")) {
        return Ok(None);
    }
    Ok(Some(microseconds(&bus.property(unit, UNIT_INTERFACE, "ActiveEnterTimestampMonotonic").await?)))
}

fn microseconds(value: &OwnedVariant) -> Duration {
    Duration::from_micros(u64::try_from(&**value).unwrap_or(0))
}
