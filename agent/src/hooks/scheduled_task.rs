//! Submits a scheduled task. Every host's timer fires, and the cluster accepts the first submission per occurrence.

use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_core::types::TaskName;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::{Client, connect};
use crate::commands::task::TaskArgs;
use crate::error::{CliError, CliResult};
use crate::options::Socket;

/// Tolerated clock skew within which all hosts agree on an occurrence.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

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

/// Submits the task, unless another host has already submitted this occurrence.
pub async fn submit(args: &ScheduledTaskArgs) -> CliResult {
    let ScheduledTaskArgs { name, calendar, waits, task, socket } = args;
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let last = last_occurrence(&mut client, name).await?;
    let occurrence = match last {
        Some(last) => next(calendar, last)?.filter(|next| *next <= now),
        None => Some(now),
    };
    let Some(occurrence) = occurrence else {
        println!("{name} was already submitted, possibly by another host");
        return Ok(ExitCode::SUCCESS);
    };
    // If several occurrences were missed, run only the newest.
    let mut at = occurrence.max(now.saturating_sub(MAX_CLOCK_SKEW));
    while let Some(next) = next(calendar, at)?.filter(|next| *next <= now) {
        at = next;
    }
    let due = proto::Due { at: millis(at), waits: *waits, last: last.map_or(0, millis) };
    match client.run_task(task.request(name.to_string(), Some(due))).await {
        Ok(reply) => println!("{name} is submitted as {}", reply.into_inner().task),
        // Another host was faster.
        Err(_) if last_occurrence(&mut client, name).await? != last => {
            println!("{name} was submitted by another host");
        }
        Err(status) => return Err(CliError::Rpc(status)),
    }
    Ok(ExitCode::SUCCESS)
}

async fn last_occurrence(client: &mut Client, name: &TaskName) -> Result<Option<Duration>, CliError> {
    let freshness = proto::Freshness::Linearizable.into();
    let request = proto::ListTasksRequest { freshness, newest: 1, ..proto::ListTasksRequest::default() };
    let occasions = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner().occasions;
    Ok(occasions.get(&name.to_string()).map(|at| Duration::from_millis(*at)))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the first occurrence after `after`, if any. systemd evaluates `calendar`, so the result matches its timer.
fn next(calendar: &str, after: Duration) -> Result<Option<Duration>, CliError> {
    let output = Command::new("systemd-analyze")
        .args(["calendar", &format!("--base-time=@{}", after.as_secs()), "--", calendar])
        .env("LC_ALL", "C")
        .output()
        .map_err(CliError::Calendar)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(CliError::Calendar(std::io::Error::other(stderr)));
    }
    Ok(parse_next_elapse(&String::from_utf8_lossy(&output.stdout)))
}

/// Parses the output of `systemd-analyze calendar`, which adds a UTC line if the host uses another time zone.
fn parse_next_elapse(output: &str) -> Option<Duration> {
    let line = |name: &str| output.lines().find_map(|line| line.trim().strip_prefix(name));
    let text = line("(in UTC):").or_else(|| line("Next elapse:"))?.trim();
    // "Mon 2026-12-21 03:00:00 UTC", perhaps with a fraction of the second.
    let mut words = text.split(' ').skip(1);
    let (date, time) = (words.next()?, words.next()?);
    let numbers = |text: &str, by: char| -> Option<Vec<i32>> { text.split(by).map(|word| word.parse().ok()).collect() };
    let (date, time) = (numbers(date, '-')?, numbers(time.split('.').next()?, ':')?);
    let ([year, month, day], [hour, minute, second]) =
        (<[i32; 3]>::try_from(date).ok()?, <[i32; 3]>::try_from(time).ok()?);
    let month = time::Month::try_from(u8::try_from(month).ok()?).ok()?;
    let date = time::Date::from_calendar_date(year, month, u8::try_from(day).ok()?).ok()?;
    let seconds = date.midnight().assume_utc().unix_timestamp() + i64::from(hour * 3600 + minute * 60 + second);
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
        assert_eq!(of("    Next elapse: never\n"), None);
        assert_eq!(parse_next_elapse(""), None);
    }

    #[test]
    fn systemd_computes_the_next_occurrence_and_rejects_invalid_calendars() {
        let after = Duration::from_secs(1_766_372_400);
        let day = Duration::from_secs(24 * 3600);
        assert_eq!(next("*-*-* 03:00 UTC", after).unwrap(), Some(after + day), "the base time is excluded");
        assert_eq!(next("2020-01-01", after).unwrap(), None);
        assert!(next("every day", after).is_err());
    }
}
