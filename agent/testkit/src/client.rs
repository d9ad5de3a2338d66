//! An API client for an agent's socket.

use std::path::Path;

use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{MAX_REPLY_BYTES, StatusReply, StatusRequest};
use tonic::transport::{Channel, Error};

use crate::channel::CALL_TIMEOUT;

pub type Client = ApiClient<Channel>;

pub async fn connect(socket: &Path) -> Result<Client, Error> {
    Ok(ApiClient::new(blixard_proto::client::connect_unix(socket).await?).max_decoding_message_size(MAX_REPLY_BYTES))
}

/// Returns the status from a linearizable read on a new connection, or the error message.
pub async fn status(socket: &Path) -> Result<StatusReply, String> {
    let read = async {
        let mut client = connect(socket).await.map_err(|error| blixard_sys::error_chain(&error))?;
        let status = client.status(StatusRequest::default()).await;
        status.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    };
    tokio::time::timeout(CALL_TIMEOUT, read).await.map_err(|_| "the status timed out")?
}
