//! The verb that opens the serial console of an instance.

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
/// How long it takes until an instance that has ended is tried again.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// How long the guest may be silent after the last key of a script.
const QUIET: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Name of an instance, such as web-0, or of a VM that has one instance
    name: String,
    #[command(flatten)]
    socket: Socket,
}

/// The end of one connection to a console.
enum End {
    /// The person has left.
    Left,
    /// The instance has ended, or its host.
    Ended,
    Refused(Status),
}

/// Goes on until the person leaves. A script leaves once it has typed all, and the guest has fallen silent.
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
            // It may be on its way to another host.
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

/// Connects the terminal with the instance until one of both ends.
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
                    // Where it fails, the output has ended, too.
                    let _ = typed.as_ref().expect("asked above").send(data).await;
                }
                None => typed = None,
            },
            () = tokio::time::sleep(QUIET), if typed.is_none() => return Ok(End::Left),
        }
    }
}

/// Opens the way into an instance, to a port of its guest or, with 0, to its console: for what is typed, and the output.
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

/// Whether the person leaves in that time. Other keys have nobody to go to.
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

/// Reads standard input on a thread of its own, which ends with the process.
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

/// The person's terminal, which gets its settings back in the end.
#[derive(Default)]
struct Terminal {
    /// Nothing where standard input is none, or the console hasn't been open yet.
    before: Option<Termios>,
}

impl Terminal {
    /// Passes all keys on from now on, Ctrl-C, too.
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
