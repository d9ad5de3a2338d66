//! Guest provisioning and access: credentials, saved files, shares, vsock, SSH and live updates.

pub(crate) mod credentials;
pub mod directory_shares;
pub mod exec;
pub mod login;
pub mod login_key;
pub mod network;
pub mod saved_files;
pub mod share_units;
pub(crate) mod shares;
pub mod store_share;
pub mod vsock;
pub mod vsock_client;
