//! `blixard console`: attaches to the serial console of an instance.

use std::io::{self, Read as _, Write as _};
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

use crate::client::follow::{is_revoked, removal};
use crate::client::lookup::only_instance;
use crate::client::{Client, connect};
use crate::error::{AskError, Asked};
use crate::options::Socket;

/// Ctrl-], as with telnet and virsh.
const LEAVE: u8 = 0x1d;
/// Interval between attempts to reattach to an instance.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// Timeout for further guest output after standard input has ended.
const QUIET: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Name of an instance, such as web-0, or of a VM that has one instance
    name: String,
    #[command(flatten)]
    socket: Socket,
}

/// Why a console session ended.
enum End {
    /// The user detached.
    Left,
    /// The instance exited, or its host went down.
    Ended,
    Refused(Status),
}

/// Runs until the user detaches. With piped input, detaches once the input has ended and the guest is idle.
pub async fn console(args: &ConsoleArgs) -> Asked {
    let mut client = connect(&args.socket.socket).await.map_err(AskError::Connect)?;
    let instance = only_instance(&mut client, &args.name).await?.name;
    let mut terminal = Terminal::default();
    tokio::select! {
        removed = removal(client.clone(), &instance, true) => removed?,
        left = stay_attached(&mut client, &instance, &mut terminal) => return left,
    }
    terminal.say(&format!("{instance} was removed"));
    Ok(ExitCode::SUCCESS)
}

/// Attaches to the instance, and on a terminal again after each restart.
async fn stay_attached(client: &mut Client, instance: &str, terminal: &mut Terminal) -> Asked {
    let mut keys = read_keys();
    let mut said = String::new();
    loop {
        let news = match attach(client, instance, &mut keys, terminal).await? {
            End::Left => return Ok(ExitCode::SUCCESS),
            End::Ended if terminal.before.is_none() => {
                terminal.say(&format!("the console of {instance} was closed"));
                return Ok(ExitCode::SUCCESS);
            }
            End::Ended => format!("{instance} has ended; its console goes on when it starts again"),
            End::Refused(status) if terminal.before.is_none() || is_revoked(&status) => {
                return Err(AskError::Refused(status));
            }
            // The instance may be moving to another host.
            End::Refused(status) => status.message().to_owned(),
        };
        if news != said {
            terminal.say(&news);
            said = news;
        }
        if is_left_within(TRY_AGAIN, &mut keys).await {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Connects the terminal to the instance until either side closes.
async fn attach(
    client: &mut Client,
    instance: &str,
    keys: &mut mpsc::Receiver<Vec<u8>>,
    terminal: &mut Terminal,
) -> Result<End, AskError> {
    let (typed, mut output) = match open(client, instance, 0).await {
        Ok(opened) => opened,
        Err(status) => return Ok(End::Refused(status)),
    };
    terminal.open(instance);
    let mut typed = Some(typed);
    loop {
        tokio::select! {
            output = output.message() => match output {
                Ok(Some(proto::AttachReply { data })) => {
                    let mut screen = io::stdout().lock();
                    match screen.write_all(&data).and_then(|()| screen.flush()) {
                        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(End::Left),
                        written => written.map_err(AskError::Print)?,
                    }
                }
                Err(status) if is_revoked(&status) => return Ok(End::Refused(status)),
                Ok(None) | Err(_) => return Ok(End::Ended),
            },
            data = keys.recv(), if typed.is_some() => match data {
                Some(data) if data.contains(&LEAVE) => return Ok(End::Left),
                Some(data) => {
                    let data = proto::AttachRequest { data, ..proto::AttachRequest::default() };
                    // If the send fails, the output stream has also ended.
                    let _ = typed.as_ref().expect("asked above").send(data).await;
                }
                None => typed = None,
            },
            () = tokio::time::sleep(QUIET), if typed.is_none() => return Ok(End::Left),
        }
    }
}

/// Opens a stream to a guest's `port`, or to its console if `port` is 0. Returns the input and the output half.
pub async fn open(
    client: &mut Client,
    instance: &str,
    port: u16,
) -> Result<(mpsc::Sender<proto::AttachRequest>, Streaming<proto::AttachReply>), Status> {
    let (typed, request) = mpsc::channel(16);
    let first = proto::AttachRequest { instance: instance.to_owned(), data: Vec::new(), port: port.into() };
    let request = tokio_stream::once(first).chain(ReceiverStream::new(request));
    Ok((typed, client.attach(request).await?.into_inner()))
}

/// Returns whether the user presses the detach key within `time`. Other keys are discarded.
async fn is_left_within(time: Duration, keys: &mut mpsc::Receiver<Vec<u8>>) -> bool {
    let left = async {
        while let Some(data) = keys.recv().await {
            if data.contains(&LEAVE) {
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
    before: Option<Termios>,
}

impl Terminal {
    /// Switches to raw mode, so that all keys are forwarded, including Ctrl-C.
    fn open(&mut self, instance: &str) {
        if self.before.is_some() {
            return;
        }
        let Ok(before) = tcgetattr(io::stdin()) else { return };
        let mut raw = before.clone();
        raw.make_raw();
        if tcsetattr(io::stdin(), OptionalActions::Now, &raw).is_ok() {
            self.before = Some(before);
            self.say(&format!("This is the console of {instance}. Ctrl-] leaves it."));
        }
    }

    fn say(&self, text: &str) {
        let end = if self.before.is_some() { "\r\n" } else { "\n" };
        eprint!("{text}{end}");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
            eprintln!();
        }
    }
}
