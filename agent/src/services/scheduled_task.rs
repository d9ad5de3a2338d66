//! Submits a scheduled task. Every host's timer fires, and the cluster accepts the first submission per occurrence.
//!
//! A timer that fires does not prove that a run is due: systemd also fires it when its calendar was changed to a time
//! that has passed since it last fired. So the run is the latest occurrence after a [`horizon`], if there is one.

use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_core::state::is_in_future;
use blixard_host::systemd::timers::{TimerTimes, timer_times};
use blixard_model::types::{Hash, TaskName, Timestamp};
use blixard_proto::api as proto;
use blixard_sys::program::run_tool;
use clap::Args;

use crate::client::{Client, connect};
use crate::commands::task::TaskArgs;
use crate::error::{CliError, CliResult};
use crate::options::Socket;

/// How long after an occurrence a timer counts as having fired for it, if nothing else is known.
const MAX_TIMER_DELAY: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub struct ScheduledTaskArgs {
    /// Name of the task
    name: TaskName,
    /// Schedule, in the syntax of the timer's `OnCalendar=`
    #[arg(long, value_name = "TIMES")]
    calendar: String,
    /// Wait for the previous run to finish instead of skipping this run
    #[arg(long)]
    waits: bool,
    #[command(flatten)]
    task: TaskArgs,
    #[command(flatten)]
    socket: Socket,
}

/// The last occurrence that the cluster has accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LastRun {
    at: Duration,
    /// The hash of its calendar. It is unknown for a run that an early release has stored.
    calendar: Option<Hash>,
}

/// When this host's timer got its calendar at the latest: when it was started, or reloaded before it fired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TimerStart {
    age: Duration,
    /// Whether that was done by a configuration switch or by hand, and not during boot.
    is_after_boot: bool,
    /// The time since the timer was started, if that was after boot. A reload does not count.
    restart_age: Option<Duration>,
}

/// Submits the task, unless another host has already submitted this occurrence.
pub async fn submit(args: &ScheduledTaskArgs) -> CliResult {
    let ScheduledTaskArgs { name, calendar, waits, task, socket } = args;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let timer = timer_start(name).await;
    let hash = Hash::of(calendar.as_bytes());

    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let last = last_run(&mut client, name).await?;

    let next = |after| next(calendar, after);
    let occurrence = match horizon(last, hash, timer, now) {
        Some(horizon) => latest(next, horizon, now)?,
        None => match latest(next, now.saturating_sub(MAX_TIMER_DELAY), now)? {
            None => latest(next, Duration::ZERO, now)?.or(Some(now)),
            recent => recent,
        },
    };
    let Some(at) = occurrence else {
        println!("{name} is not due, or was already submitted, possibly by another host");
        return Ok(ExitCode::SUCCESS);
    };

    let known = last.map_or(0, |last| millis(last.at));
    let due = proto::Due { at: millis(at), waits: *waits, last: known, calendar: hash.to_string() };
    match client.run_task(task.request(name.to_string(), Some(due))).await {
        Ok(reply) => println!("{name} is submitted as {}", reply.into_inner().task),
        // The last run has changed, so another host was faster, and the refusal is not an error.
        Err(_) if last_run(&mut client, name).await? != last => {
            println!("{name} was submitted by another host");
        }
        Err(status) => return Err(CliError::Rpc(status)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the time after which an occurrence of the calendar with this `hash` is due, or `None` for a first run.
fn horizon(last: Option<LastRun>, hash: Hash, timer: Option<TimerStart>, now: Duration) -> Option<Duration> {
    let recently = now.saturating_sub(MAX_TIMER_DELAY);
    let declared = timer.map_or(recently, |timer| now.saturating_sub(timer.age));
    let may_have_changed = timer.is_some_and(|timer| timer.is_after_boot);
    let Some(last) = last else { return may_have_changed.then_some(declared) };
    let has_changed = last.calendar.map_or(may_have_changed, |known| known != hash);
    Some(match () {
        // A clock was wrong. The cluster refuses the run if it is this host's.
        () if is_in_future(Timestamp(millis(last.at)), Timestamp(millis(now))) => recently,
        () if has_changed => last.at.max(declared),
        // The calendar may have been changed and changed back, or removed and declared again, without a run between.
        () => last.at.max(timer.and_then(|timer| now.checked_sub(timer.restart_age?)).unwrap_or_default()),
    })
}

/// Returns the latest occurrence after `horizon` that is not after `now`, with few calls of `next`.
///
/// The result is always an occurrence. From any other time in the hour that daylight saving time repeats, `next` would
/// return the same local time again.
fn latest(
    next: impl Fn(Duration) -> Result<Option<Duration>, CliError>,
    horizon: Duration,
    now: Duration,
) -> Result<Option<Duration>, CliError> {
    let passed = |after| Ok::<_, CliError>(next(after)?.filter(|next| after < *next && *next <= now));
    let mut found = None;
    let mut upper = now;
    while let Some(occurrence) = passed(found.unwrap_or(horizon))? {
        let is_first = found.replace(occurrence).is_none();
        if !is_first {
            // Several occurrences were missed: bisect.
            let middle = occurrence + upper.saturating_sub(occurrence) / 2;
            match passed(middle)? {
                None => upper = middle,
                later => found = later,
            }
        }
    }
    Ok(found)
}

async fn last_run(client: &mut Client, name: &TaskName) -> Result<Option<LastRun>, CliError> {
    let freshness = proto::Freshness::Linearizable.into();
    let request = proto::ListTasksRequest { freshness, newest: 1, ..proto::ListTasksRequest::default() };
    let reply = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner();
    let calendar = reply.calendars.get(&name.to_string()).and_then(|hash| hash.parse().ok());
    Ok(reply.occasions.get(&name.to_string()).map(|at| LastRun { at: Duration::from_millis(*at), calendar }))
}

/// Returns the start of this host's timer for `name`, or `None` if it is inactive or systemd does not respond.
async fn timer_start(name: &TaskName) -> Option<TimerStart> {
    let times = timer_times(&format!("blixard-due-{name}.timer")).await.ok()??;
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().ok()?;
    start_of(times, now)
}

fn start_of(times: TimerTimes, monotonic_now: Duration) -> Option<TimerStart> {
    let TimerTimes { started, fired, reloaded, booted } = times;
    // A reload applies a new calendar, and can fire the timer before the switch restarts it.
    let since = if reloaded <= fired { started.max(reloaded) } else { started };

    let is_after_boot = |time: Duration| booted.is_some_and(|booted| booted < time);
    Some(TimerStart {
        age: monotonic_now.checked_sub(since)?,
        is_after_boot: is_after_boot(since),
        restart_age: if is_after_boot(started) { monotonic_now.checked_sub(started) } else { None },
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the first occurrence after `after`, if any. systemd evaluates `calendar`, so the result matches its timer.
fn next(calendar: &str, after: Duration) -> Result<Option<Duration>, CliError> {
    next_with(&mut Command::new("systemd-analyze"), calendar, after)
}

fn next_with(analyze: &mut Command, calendar: &str, after: Duration) -> Result<Option<Duration>, CliError> {
    analyze.args(["calendar", &format!("--base-time=@{}", after.as_secs()), "--", calendar]).env("LC_ALL", "C");
    Ok(parse_next_elapse(&run_tool(analyze, "").map_err(CliError::Calendar)?))
}

/// Parses the output of `systemd-analyze calendar`, which adds a UTC line if the host uses another time zone.
fn parse_next_elapse(output: &str) -> Option<Duration> {
    let line = |name: &str| output.lines().find_map(|line| line.trim().strip_prefix(name));
    let text = line("(in UTC):").or_else(|| line("Next elapse:"))?.trim();
    // A zone that always equals UTC, such as Iceland's, gets no such line but keeps its own name.
    let (text, _zone) = text.rsplit_once(' ')?;
    let time = jiff::civil::DateTime::strptime("%a %Y-%m-%d %H:%M:%S%.f", text).ok()?;
    let seconds = jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_second();
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_occurrence_is_parsed_from_systemd_output() {
        let output = "  Original form: *-*-* 03:00\nNormalized form: *-*-* 03:00:00\n";
        let at = Some(Duration::from_secs(1_766_372_400));
        let of = |rest: &str| parse_next_elapse(&format!("{output}{rest}"));
        assert_eq!(of("    Next elapse: Mon 2025-12-22 03:00:00 UTC\n       From now: 2h left\n"), at);
        assert_eq!(
            of("    Next elapse: Mon 2025-12-22 04:00:00 CET\n       (in UTC): Mon 2025-12-22 03:00:00 UTC\n"),
            at
        );
        assert_eq!(of("    Next elapse: Mon 2025-12-22 03:00:00.500000 UTC\n"), at);
        assert_eq!(of("    Next elapse: Mon 2025-12-22 03:00:00 GMT\n"), at);
        assert_eq!(of("    Next elapse: never\n"), None);
        assert_eq!(parse_next_elapse(""), None);
    }

    #[test]
    fn a_changed_schedule_catches_up_on_nothing_from_before_its_timer_started() {
        let seconds = Duration::from_secs;
        let hash = Hash::of(b"daily");
        let other = Hash::of(b"hourly");
        let last = |at, calendar| Some(LastRun { at: seconds(at), calendar });
        let [boot, reload, switch] = [(false, None), (true, None), (true, Some(seconds(5)))]
            .map(|(is_after_boot, restart_age)| Some(TimerStart { age: seconds(5), is_after_boot, restart_age }));
        for (row, (last, timer, expected)) in [
            (last(100, Some(hash)), boot, Some(100)),
            (last(100, Some(hash)), reload, Some(100)),
            (last(100, Some(hash)), switch, Some(995)),
            (last(999, Some(hash)), switch, Some(999)),
            (last(100, Some(other)), boot, Some(995)),
            (last(100, Some(other)), None, Some(940)),
            (last(999, Some(other)), switch, Some(999)),
            (last(100, None), boot, Some(100)),
            (last(100, None), switch, Some(995)),
            (last(1060, Some(hash)), boot, Some(1060)),
            (last(9000, Some(hash)), boot, Some(940)),
            (None, boot, None),
            (None, switch, Some(995)),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(horizon(last, hash, timer, seconds(1000)), expected.map(seconds), "row {row}");
        }
    }

    #[test]
    fn a_timer_gets_its_calendar_at_its_start_or_at_a_reload_before_it_fired() {
        let seconds = Duration::from_secs;
        let start = |booted: Option<u64>, reloaded| {
            let booted = booted.map(seconds);
            let times = TimerTimes { started: seconds(7), fired: seconds(90), reloaded: seconds(reloaded), booted };
            let start = start_of(times, seconds(100)).unwrap();
            (start.age.as_secs(), start.is_after_boot, start.restart_age.map(|age| age.as_secs()))
        };
        assert_eq!(start(Some(2), 0), (93, true, Some(93)));
        assert_eq!(start(Some(8), 0), (93, false, None));
        assert_eq!(start(None, 0), (93, false, None));
        assert_eq!(start(Some(8), 89), (11, true, None));
        assert_eq!(start(Some(8), 91), (93, false, None), "it fired before the reload");
    }

    #[test]
    fn the_latest_of_many_missed_occurrences_is_found_in_few_steps() {
        for (period, now) in [(1, 1_800_000_000), (7, 1_800_000_003), (86_400, 1_800_000_000), (86_400, 86_400)] {
            let calls = std::cell::Cell::new(0);
            let next = |after: Duration| {
                calls.set(calls.get() + 1);
                Ok(Some(Duration::from_secs((after.as_secs() / period + 1) * period)))
            };
            let found = latest(next, Duration::ZERO, Duration::from_secs(now)).unwrap();
            assert_eq!(found, Some(Duration::from_secs(now / period * period)));
            assert!(calls.get() < 70, "{} calls", calls.get());
        }
    }

    #[test]
    fn a_local_time_that_occurs_twice_runs_once_even_if_the_first_run_is_late() {
        // 02:30 in Berlin is at 00:30 and at 01:30 UTC on 2026-10-25.
        let first = Duration::from_secs(1_792_888_200);
        let minutes = |count: u64| Duration::from_secs(60 * count);
        // A POSIX rule, because a Nix builder has no time zone database.
        let berlin = "CET-1CEST,M3.5.0,M10.5.0/3";
        let next = |after| next_with(Command::new("systemd-analyze").env("TZ", berlin), "*-*-* 02:30", after);
        for late in [0, 40] {
            let mut last = first.saturating_sub(minutes(24 * 60));
            let mut runs = 0;
            for now in [late, 60, 61, 120].map(|after| first + minutes(after)) {
                if let Some(at) = latest(next, last, now).unwrap() {
                    last = at;
                    runs += 1;
                }
            }
            assert_eq!(runs, 1, "{late} minutes late");
        }
    }

    #[test]
    fn systemd_computes_the_next_occurrence_and_rejects_invalid_calendars() {
        let after = Duration::from_secs(1_766_372_400);
        let day = Duration::from_hours(24);
        assert_eq!(next("*-*-* 03:00 UTC", after).unwrap(), Some(after + day), "the base time is excluded");
        assert_eq!(next("2020-01-01", after).unwrap(), None);
        assert!(next("every day", after).is_err());
    }
}
