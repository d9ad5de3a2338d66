//! An API client for an agent's socket.

use std::path::Path;

use blixard_proto::api::MAX_REPLY_BYTES;
use blixard_proto::api::api_client::ApiClient;
use tonic::transport::{Channel, Error};

pub type Client = ApiClient<Channel>;

pub async fn connect(socket: &Path) -> Result<Client, Error> {
    Ok(ApiClient::new(blixard_proto::client::connect_unix(socket).await?).max_decoding_message_size(MAX_REPLY_BYTES))
}
