//! Archives of store paths, in the format of `nix-store --dump`, for another host.

use std::collections::BTreeSet;
use std::io::Read as _;

use blixard_core::types::StorePath;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use nix_nar::Encoder;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::program::Program;

/// Archives one behind the other, in parts, and behind them the reason why there are no more.
pub type Archives = BoxStream<'static, Result<Vec<u8>, String>>;
/// An answer that takes a while, or a reason for a person.
pub type Soon<T> = BoxFuture<'static, Result<T, String>>;

/// The bytes of a part, about.
const PART: usize = 64 << 10;
/// Parts that wait for a slow reader.
const WAITING: usize = 4;

type Sender = mpsc::Sender<Result<Vec<u8>, String>>;

/// Reads these paths, if this runner needs them, until nobody listens any more. The answer begins at once: the store may take
/// its time.
pub fn read(nix: Program, runner: StorePath, paths: Vec<String>) -> Archives {
    let (sender, archives) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        match check(&nix, &runner, &paths).await {
            Ok(()) => drop(tokio::task::spawn_blocking(move || send_all(&paths, &sender))),
            Err(reason) => drop(sender.send(Err(reason)).await),
        }
    });
    ReceiverStream::new(archives).boxed()
}

/// Whether this runner needs all of these paths. Others of the store are nobody's business.
async fn check(nix: &Program, runner: &StorePath, paths: &[String]) -> Result<(), String> {
    let needed = nix.requisites(runner.as_str()).await?;
    let needed: BTreeSet<_> = needed.lines().collect();
    match paths.iter().find(|path| !needed.contains(path.as_str())) {
        Some(foreign) => Err(format!("its {runner} doesn't need {foreign}")),
        None => Ok(()),
    }
}

fn send_all(paths: &[String], to: &Sender) {
    for path in paths {
        match send(path, to) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                let _ = to.blocking_send(Err(format!("cannot read {path}: {error}")));
                return;
            }
        }
    }
}

/// Sends the archive of a path. Returns whether somebody still listens.
fn send(path: &str, to: &Sender) -> Result<bool, String> {
    let mut encoder = Encoder::new(path).map_err(|error| error.to_string())?;
    let mut buffer = vec![0; PART];
    loop {
        let mut part = Vec::with_capacity(2 * PART);
        // The encoder returns each entry of a directory by itself.
        while part.len() < PART {
            match encoder.read(&mut buffer).map_err(|error| error.to_string())? {
                0 => break,
                read => part.extend_from_slice(&buffer[..read]),
            }
        }
        if part.is_empty() {
            return Ok(true);
        }
        if to.blocking_send(Ok(part)).is_err() {
            return Ok(false);
        }
    }
}
