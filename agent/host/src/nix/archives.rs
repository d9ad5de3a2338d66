//! Streams store paths to another host as NAR archives (the format of `nix-store --dump`).

use std::collections::BTreeSet;
use std::io::Read as _;

use blixard_model::types::StorePath;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use nix_nar::Encoder;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::program::NixProgram;

/// Concatenated archives in chunks. An error is the last item.
pub type Archives = BoxStream<'static, Result<Vec<u8>, String>>;
/// A pending response from a peer. The error is a user-facing message.
pub type PeerFuture<T> = BoxFuture<'static, Result<T, String>>;

/// Approximate size of a chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of chunks buffered for a slow reader.
const MAX_QUEUED_CHUNKS: usize = 4;

type Sender = mpsc::Sender<Result<Vec<u8>, String>>;

/// Streams `paths`, which must be in the closure of `runner`, until the receiver is dropped. Returns immediately,
/// because the store may be slow.
pub fn read(nix: NixProgram, runner: StorePath, paths: Vec<String>) -> Archives {
    let (sender, archives) = mpsc::channel(MAX_QUEUED_CHUNKS);
    tokio::spawn(async move {
        match check(&nix, &runner, &paths).await {
            Ok(()) => drop(tokio::task::spawn_blocking(move || send_all(&paths, &sender))),
            Err(reason) => drop(sender.send(Err(reason)).await),
        }
    });
    ReceiverStream::new(archives).boxed()
}

/// Checks that all `paths` are in the closure of `runner`. Peers may not read any other store path.
async fn check(nix: &NixProgram, runner: &StorePath, paths: &[String]) -> Result<(), String> {
    let needed = nix.requisites(runner.as_str()).await?;
    let needed: BTreeSet<_> = needed.lines().collect();
    match paths.iter().find(|path| !needed.contains(path.as_str())) {
        Some(foreign) => Err(format!("{foreign} is not in the closure of {runner}")),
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

/// Sends the archive of a path. Returns whether the receiver is still open.
fn send(path: &str, to: &Sender) -> Result<bool, String> {
    let mut encoder = Encoder::new(path).map_err(|error| error.to_string())?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let mut chunk = Vec::with_capacity(2 * CHUNK_BYTES);
        // The encoder returns each directory entry in a separate read.
        while chunk.len() < CHUNK_BYTES {
            match encoder.read(&mut buffer).map_err(|error| error.to_string())? {
                0 => break,
                read => chunk.extend_from_slice(&buffer[..read]),
            }
        }
        if chunk.is_empty() {
            return Ok(true);
        }
        if to.blocking_send(Ok(chunk)).is_err() {
            return Ok(false);
        }
    }
}
