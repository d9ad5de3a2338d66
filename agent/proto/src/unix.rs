//! Connects to an agent's API socket.

use std::path::Path;

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Error};

/// Returns a channel to the Unix socket at `path`. The channel reconnects after the agent restarts.
///
/// # Errors
/// The first connection failed.
pub async fn connect(path: &Path) -> Result<Channel, Error> {
    let path = path.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(path).await?)) }
    });
    // The URI is a placeholder: the connector uses `path`.
    Endpoint::from_static("http://agent").connect_with_connector(connector).await
}
