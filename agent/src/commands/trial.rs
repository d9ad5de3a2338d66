//! `blixard vm try`, and `blixard cp` from a backup or snapshot: sessions in a test copy, which ends with them.

mod job;
mod narrator;
pub mod test;

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_daemon::history::choice::When;
use blixard_daemon::volume_jobs::JobId;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::types::{NodeName, StorePath};
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, Readiness, VolumeOperation, copy_date};
use clap::Args;
use clap::builder::PossibleValuesParser;
use job::{PlannedJob, TrialJob};

use super::console::console_of_copy;
use super::cp::Transfer;
use super::ssh::session::{CopyLogin, SshSession};
use super::volume::meter::{Meter, REFRESH_INTERVAL, interrupted};
use super::volume::request::{Access, Place, VolumeJobRequest, Wait, failure, only};
use crate::client::lookup::only_instance;
use crate::client::{Client, connect};
use crate::commands::when;
use crate::error::code::ErrorCode;
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, Socket, WriteOptions};
use crate::output::error::ErrorReport;
use crate::output::terminal::control;
use crate::values::duration;

/// How long a login waits for the SSH server of a guest that has a verdict, or for the verdict of one that listens.
const LOGIN_WAIT: Duration = Duration::from_secs(120);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long ssh gets to restore the terminal after the copy has ended.
const EXIT_GRACE: Duration = Duration::from_secs(2);
const SSH_PORT: u16 = 22;
/// The exit status of a shell after `SIGINT`.
const INTERRUPTED: u8 = 130;
/// The exit status of ssh if it cannot connect, or loses its connection.
const SSH_FAILED: u8 = 255;

/// The options that select the data of a copy.
#[derive(Args, Debug)]
pub struct SourceArgs {
    /// Use a backup, by default the latest
    #[arg(long, group = "stored")]
    backup: bool,
    /// Use a snapshot, by default the latest
    #[arg(long, group = "stored")]
    snapshot: bool,
    /// Name of the backup or snapshot, or a time such as 13:00 for the latest one until then
    #[arg(long, value_name = "WHEN", requires = "stored", value_parser = when::parse)]
    at: Option<When>,
    /// Configured target of the backup [default: the directory if the host has one, else restic]
    #[arg(long, value_name = "KIND", requires = "stored", conflicts_with = "snapshot", value_parser = PossibleValuesParser::new(TargetKind::ALL.map(TargetKind::as_str)))]
    target: Option<String>,
    /// Host that boots the backup or snapshot [default: the host that has the volumes, unless it is full]
    #[arg(long, value_name = "HOST", requires = "stored")]
    on: Option<NodeName>,
}

#[derive(Args, Debug)]
pub struct TryArgs {
    /// Name of an instance, such as db-0, or of a single-instance VM
    name: String,
    #[command(flatten)]
    source: SourceArgs,
    /// Store path of the runner to boot [default: the VM's current one]
    #[arg(long, value_name = "PATH")]
    runner: Option<StorePath>,
    /// Open the serial console instead of a shell
    #[arg(long, conflicts_with = "command")]
    console: bool,
    /// End the copy after this time, at most 1d
    #[arg(long, value_name = "TIME", value_parser = time_limit, default_value = "1h")]
    timeout: Duration,
    #[command(flatten)]
    socket: Socket,
    /// Command to run in the copy instead of a login shell; as with ssh, the guest's shell interprets it
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

fn time_limit(text: &str) -> Result<Duration, String> {
    duration(text).and_then(|limit| if limit.is_zero() { Err("expected at least 1s".to_owned()) } else { Ok(limit) })
}

impl SourceArgs {
    pub const fn is_stored(&self) -> bool {
        self.backup || self.snapshot
    }

    /// Returns the job for a copy of `instance`, and its parameters.
    async fn plan(&self, instance: &str, socket: &Path) -> Result<(VolumeJobRequest, proto::TrialSpec), CliError> {
        let options = WriteOptions { output: OutputFormat::TEXT, socket: Socket { socket: socket.to_owned() } };
        let PlannedJob { mut request, trial, spare_host } = job::plan_one(instance, &options).await?;
        if self.is_stored() {
            let operation = if self.backup { VolumeOperation::TryBackup } else { VolumeOperation::TrySnapshot };
            let place = Place::Units(self.on.clone(), self.target.clone().unwrap_or_default());
            request = only(place.requests_for_backups(operation, instance, Access::Copy, &options).await?, instance)?;
            when::select(&mut request.spec, self.at.as_ref());

            if self.on.is_none()
                && let Some(spare_host) = spare_host
                && self.has_same_source(&request, &spare_host, &options).await
            {
                print_lines([format!("{} has no room for the copy, so it runs on {spare_host}", request.host)]);
                request.host = spare_host;
            }
        }
        Ok((request, proto::TrialSpec { control: None, ..trial }))
    }

    /// Returns whether `other` lists the same backups or snapshots as the host of `request`. Each may have a directory of its own.
    async fn has_same_source(&self, request: &VolumeJobRequest, other: &str, options: &WriteOptions) -> bool {
        let operation = if self.backup { VolumeOperation::ListBackups } else { VolumeOperation::ListSnapshots };
        let mut listings = Vec::new();
        for host in [&request.host, other] {
            let spec =
                proto::VolumeJobSpec { operation: operation.to_string(), name: String::new(), ..request.spec.clone() };
            let listing = VolumeJobRequest { host: host.to_owned(), id: JobId::random(), spec };
            let place = Place::Units(host.parse().ok(), String::new());
            let jobs = place.run(vec![listing], Wait::UntilFinished, options, |_| Ok(())).await.unwrap_or_default();
            listings.push(jobs.into_iter().flat_map(|job| job.backups).map(|backup| backup.name).collect::<Vec<_>>());
        }
        !listings[0].is_empty() && listings[0] == listings[1]
    }
}

/// What the user does in a copy.
#[derive(Clone, Copy)]
enum Work<'a> {
    Console,
    /// A login shell, or the console if the host cannot log in.
    Shell(&'a SshSession<'a>, &'a [String]),
    /// A command, with the arguments of ssh.
    Command(&'a SshSession<'a>, &'a [String]),
    Copy(&'a SshSession<'a>, &'a Transfer<'a>),
}

impl Work<'_> {
    async fn perform(self, mut client: Client, login: &CopyLogin) -> CliResult {
        let copy = Some(login);
        match self {
            Self::Console => console_of_copy(&mut client, &login.job).await,
            Self::Shell(session, arguments) | Self::Command(session, arguments) => {
                SshSession { copy, ..*session }.run(client, "ssh", arguments).await
            }
            Self::Copy(session, transfer) => Box::pin(transfer.run(&SshSession { copy, ..*session }, client)).await,
        }
    }
}

pub async fn try_copy(args: &TryArgs) -> CliResult {
    let socket = &args.socket.socket;
    let instance = only_instance(&mut connect(socket).await.map_err(CliError::Connect)?, &args.name).await?.name;
    let (request, mut trial) = args.source.plan(&instance, socket).await?;
    trial.timeout_seconds = args.timeout.as_secs();
    if let Some((system, runner)) = trial.system.as_mut().zip(args.runner.as_ref()) {
        system.runner = runner.to_string();
    }
    let session = SshSession { socket, user: "root", instance: &instance, port: SSH_PORT, copy: None };
    let arguments = [&["-l", "root", "--", &instance].map(str::to_owned), &args.command[..]].concat();
    let work = match (args.console, args.command.is_empty()) {
        (true, _) => Work::Console,
        (false, true) => Work::Shell(&session, &arguments),
        (false, false) => Work::Command(&session, &arguments),
    };
    run(socket, request, trial, work).await
}

/// Copies files out of a copy of the session's instance.
pub async fn copy_files(source: &SourceArgs, session: &SshSession<'_>, transfer: &Transfer<'_>) -> CliResult {
    let (request, trial) = source.plan(session.instance, session.socket).await?;
    run(session.socket, request, trial, Work::Copy(session, transfer)).await
}

async fn run(socket: &Path, request: VolumeJobRequest, trial: proto::TrialSpec, work: Work<'_>) -> CliResult {
    let mut copy = TrialJob::start(socket, request, trial).await?;
    let result = tokio::select! {
        result = work_in(&mut copy, socket, work) => result,
        () = interrupted() => Ok(ExitCode::from(INTERRUPTED)),
    };
    copy.end().await;

    let has_status = |status: u8| result.as_ref().is_ok_and(|own| *own == ExitCode::from(status));
    match copy.job.state() {
        Some(JobState::Failed) => {}
        Some(JobState::Cancelled) if !has_status(INTERRUPTED) => {}
        Some(JobState::Succeeded) if has_status(SSH_FAILED) || matches!(work, Work::Console | Work::Shell(..)) => {
            print_lines(["the copy was deleted, with everything that was done in it".to_owned()]);
            return result;
        }
        _ => return result,
    }

    // If the copy is running but unready, its log was already printed with the verdict.
    if !copy.status.is_running {
        print_lines(copy.status.log.iter().map(|line| format!("  {line}")));
    }
    let mut error = failure(&copy.job);
    if copy.status.readiness().is_none() {
        error.message = format!("cannot start a {}: {}", copy.job.title(), error.message);
    }
    ErrorReport::new(ErrorCode::Aborted, error).print(OutputFormat::TEXT);
    Ok(ExitCode::FAILURE)
}

/// Waits until the copy can be used, and does the work. Returns early if the job ends.
async fn work_in(copy: &mut TrialJob<'_>, socket: &Path, work: Work<'_>) -> CliResult {
    let mut announcer = Announcer::default();
    wait_until(copy, &mut announcer, |status| status.is_running).await;

    let login = CopyLogin { job: copy.reference(), private_key: copy.private_key.clone() };
    let work = match work {
        Work::Shell(..) if !copy.status.has_network || login.private_key.is_none() => Work::Console,
        work => work,
    };
    let logs_in = !matches!(work, Work::Console);
    if logs_in && !copy.status.has_network && !copy.job.is_finished() {
        return Err(CliError::Aborted(
            "cannot log in to the copy: the VM has no interface of type \"tap\" or \"bridge\"\nhint: use `blixard vm try` \
             without a command, which opens the console"
                .to_owned(),
        ));
    }

    if logs_in {
        wait_until(copy, &mut announcer, |status| status.has_ssh || has_verdict(status)).await;
        let began = Instant::now();
        wait_until(copy, &mut announcer, |status| {
            status.has_ssh && has_verdict(status) || began.elapsed() > LOGIN_WAIT
        })
        .await;
    } else if !io::stdin().is_terminal() {
        // Piped input is meant for the booted guest, so wait for the boot before sending it.
        wait_until(copy, &mut announcer, has_verdict).await;
    }
    if copy.job.is_finished() {
        return Ok(ExitCode::FAILURE);
    }
    if logs_in && !has_verdict(&copy.status) {
        print_lines([format!("the copy is not ready yet: {}", copy.status.reason)]);
    }

    let client = connect(socket).await.map_err(CliError::Connect)?;
    let mut session = pin!(work.perform(client, &login));
    let keep_alive = async {
        while !copy.job.is_finished() {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            copy.renew().await;
            announcer.announce(copy, &mut Meter::default());
        }
        tokio::time::sleep(EXIT_GRACE).await;
    };
    tokio::select! {
        result = &mut session => result,
        () = keep_alive => Ok(ExitCode::FAILURE),
    }
}

fn has_verdict(status: &proto::TrialStatus) -> bool {
    status.readiness().is_some_and(|readiness| readiness != Readiness::Starting)
}

/// Shows the progress until `is_reached`, or until the job has ended.
async fn wait_until(
    copy: &mut TrialJob<'_>,
    announcer: &mut Announcer,
    is_reached: impl Fn(&proto::TrialStatus) -> bool,
) {
    let mut meter = Meter::default();
    while !copy.job.is_finished() && !is_reached(&copy.status) {
        meter.show(&copy.progress());
        tokio::time::sleep(REFRESH_INTERVAL).await;
        copy.renew().await;
        announcer.announce(copy, &mut meter);
    }
}

/// Prints the start of a copy and its readiness, each once.
#[derive(Default)]
struct Announcer {
    has_shown_start: bool,
    has_shown_verdict: bool,
}

impl Announcer {
    fn announce(&mut self, TrialJob { job, status, .. }: &TrialJob<'_>, meter: &mut Meter) {
        let mut lines = Vec::new();
        if status.is_running && !std::mem::replace(&mut self.has_shown_start, true) {
            let data = match job.backups.first() {
                Some(backup) if backup.created_at == 0 => backup.name.clone(),
                Some(backup) => format!("{}, made at {}", backup.name, copy_date(backup.created_at)),
                None => "its present data".to_owned(),
            };
            lines.push(format!("started an isolated {} on {}, from {data}", job.title(), job.host));
            lines.extend(job.warnings.iter().map(|warning| format!("warning: {warning}")));
        }
        if status.is_running && has_verdict(status) && !std::mem::replace(&mut self.has_shown_verdict, true) {
            lines.push(match status.readiness() {
                Some(Readiness::Ready) => "the copy is ready".to_owned(),
                Some(Readiness::Unchecked) => "the VM has no readiness check".to_owned(),
                _ => format!("the copy is not ready: {}", status.reason),
            });
            lines.extend(status.log.iter().map(|line| format!("  {line}")));
        }
        if !lines.is_empty() {
            meter.erase();
            print_lines(lines);
        }
    }
}

/// Prints to standard error, which may be a terminal in raw mode.
fn print_lines(lines: impl IntoIterator<Item = String>) {
    let end = if io::stderr().is_terminal() { control("\r\n") } else { "\n".to_owned() };
    for line in lines {
        eprint!("{}{end}", escape(&line));
    }
}
