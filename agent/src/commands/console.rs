//! `blixard console`: attaches to the serial console of an instance.

use std::io::{self, Read as _};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use blixard_proto::api as proto;
use clap::Args;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::client::follow::{is_revoked, wait_for_removal};
use crate::client::lookup::only_instance;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::Socket;
use crate::output::stdout::write_verbatim;
use crate::output::terminal::control;

/// Ctrl-], as with telnet and virsh.
const DETACH_KEY: u8 = 0x1d;
/// Interval between attempts to reattach to an instance.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for further guest output after standard input has ended.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Name of an instance, such as web-0, or of a single-instance VM
    name: String,
    #[command(flatten)]
    socket: Socket,
}

/// The guest at the other end of a stream.
#[derive(Clone, Copy)]
pub enum StreamTarget<'a> {
    Instance(&'a str),
    /// The test copy of this job.
    Copy(&'a proto::VolumeJobRef),
}

/// Why a console session ended.
enum SessionEnd {
    /// The user detached.
    Detached,
    /// The instance exited, or its host went down.
    Closed,
    Refused(Status),
}

/// Runs until the user detaches. With piped input, detaches once the input has ended and the guest is idle.
pub async fn console(args: &ConsoleArgs) -> CliResult {
    let mut client = connect(&args.socket.socket).await.map_err(CliError::Connect)?;
    let instance = only_instance(&mut client, &args.name).await?.name;
    let mut terminal = Terminal::default();
    tokio::select! {
        removed = wait_for_removal(client.clone(), &instance, true) => removed?,
        left = stay_attached(&mut client, &instance, &mut terminal) => return left,
    }
    terminal.print(&format!("{instance} was removed"));
    Ok(ExitCode::SUCCESS)
}

/// Runs until the user detaches, or the copy ends.
pub async fn console_of_copy(client: &mut Client, job: &proto::VolumeJobRef) -> CliResult {
    match attach(client, StreamTarget::Copy(job), &mut read_keys(), &mut Terminal::default()).await? {
        SessionEnd::Detached | SessionEnd::Closed => Ok(ExitCode::SUCCESS),
        SessionEnd::Refused(status) => Err(CliError::Rpc(status)),
    }
}

/// Attaches to the instance, and on a terminal again after each restart.
async fn stay_attached(client: &mut Client, instance: &str, terminal: &mut Terminal) -> CliResult {
    let mut keys = read_keys();
    let mut last_notice = String::new();
    loop {
        let notice = match attach(client, StreamTarget::Instance(instance), &mut keys, terminal).await? {
            SessionEnd::Detached => return Ok(ExitCode::SUCCESS),
            SessionEnd::Closed if terminal.saved.is_none() => {
                terminal.print(&format!("the console of {instance} was closed"));
                return Ok(ExitCode::SUCCESS);
            }
            SessionEnd::Closed => format!("{instance} has exited; the console will reconnect when it restarts"),
            SessionEnd::Refused(status) if terminal.saved.is_none() || is_revoked(&status) => {
                return Err(CliError::Rpc(status));
            }
            // The instance may be moving to another host.
            SessionEnd::Refused(status) => status.message().to_owned(),
        };
        if notice != last_notice {
            terminal.print(&notice);
            last_notice = notice;
        }
        if detaches_within(RECONNECT_INTERVAL, &mut keys).await {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Connects the terminal to the instance until either side closes.
async fn attach(
    client: &mut Client,
    guest: StreamTarget<'_>,
    keys: &mut mpsc::Receiver<Vec<u8>>,
    terminal: &mut Terminal,
) -> Result<SessionEnd, CliError> {
    let (input, mut output) = match open(client, guest, 0).await {
        Ok(opened) => opened,
        Err(status) => return Ok(SessionEnd::Refused(status)),
    };
    terminal.open(guest);
    let mut input = Some(input);
    loop {
        tokio::select! {
            output = output.message() => match output {
                Ok(Some(proto::AttachReply { data })) => {
                    if write_verbatim(&data)?.is_break() {
                        return Ok(SessionEnd::Detached);
                    }
                }
                Err(status) if is_revoked(&status) => return Ok(SessionEnd::Refused(status)),
                Ok(None) | Err(_) => return Ok(SessionEnd::Closed),
            },
            data = keys.recv(), if input.is_some() => match data {
                Some(data) if data.contains(&DETACH_KEY) => return Ok(SessionEnd::Detached),
                Some(data) => {
                    // If the send fails, the output stream has also ended.
                    let _ = input.as_ref().expect("checked by the branch condition").send(data).await;
                }
                None => input = None,
            },
            () = tokio::time::sleep(IDLE_TIMEOUT), if input.is_none() => return Ok(SessionEnd::Detached),
        }
    }
}

/// Opens a stream to a guest's `port`, or to its console if `port` is 0. Returns the input and the output half.
pub async fn open(
    client: &mut Client,
    guest: StreamTarget<'_>,
    port: u16,
) -> Result<(mpsc::Sender<Vec<u8>>, Streaming<proto::AttachReply>), Status> {
    let (input, rest) = mpsc::channel(16);
    let rest = ReceiverStream::new(rest);
    let port = port.into();
    let output = match guest {
        StreamTarget::Instance(instance) => {
            let first = proto::AttachRequest { instance: instance.to_owned(), data: Vec::new(), port };
            let rest = rest.map(|data| proto::AttachRequest { data, ..<_>::default() });
            client.attach(tokio_stream::once(first).chain(rest)).await?
        }
        StreamTarget::Copy(proto::VolumeJobRef { host, id, .. }) => {
            let first = proto::AttachTrialRequest { host: host.clone(), id: id.clone(), data: Vec::new(), port };
            let rest = rest.map(|data| proto::AttachTrialRequest { data, ..<_>::default() });
            client.attach_trial(tokio_stream::once(first).chain(rest)).await?
        }
    };
    Ok((input, output.into_inner()))
}

/// Returns whether the user presses the detach key within `time`. Other keys are discarded.
async fn detaches_within(time: Duration, keys: &mut mpsc::Receiver<Vec<u8>>) -> bool {
    let left = async {
        while let Some(data) = keys.recv().await {
            if data.contains(&DETACH_KEY) {
                return;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::time::timeout(time, left).await.is_ok()
}

/// Reads standard input on a dedicated thread, which exits with the process.
pub fn read_keys() -> mpsc::Receiver<Vec<u8>> {
    let (keys, read) = mpsc::channel(16);
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = io::stdin().lock().read(&mut buffer) {
            if keys.blocking_send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    read
}

/// The user's terminal, whose settings are restored on drop.
#[derive(Default)]
struct Terminal {
    /// The original settings. `None` if standard input is not a terminal or the console has not been opened yet.
    saved: Option<Termios>,
}

impl Terminal {
    /// Switches to raw mode, so that all keys are forwarded, including Ctrl-C.
    fn open(&mut self, guest: StreamTarget<'_>) {
        if self.saved.is_some() {
            return;
        }
        let Ok(before) = tcgetattr(io::stdin()) else { return };
        let mut raw = before.clone();
        raw.make_raw();
        if tcsetattr(io::stdin(), OptionalActions::Now, &raw).is_ok() {
            self.saved = Some(before);
            self.print(&match guest {
                StreamTarget::Instance(instance) => {
                    format!("Connected to the console of {instance}. Press Ctrl-] to detach.")
                }
                StreamTarget::Copy(_) => {
                    "Connected to the console of the copy. Press Ctrl-] to delete the copy.".to_owned()
                }
            });
        }
    }

    fn print(&self, text: &str) {
        let end = if self.saved.is_some() { control("\r\n") } else { "\n".to_owned() };
        eprint!("{text}{end}");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(before) = &self.saved {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
            eprintln!();
        }
    }
}
