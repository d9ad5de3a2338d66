//! What the host gives to a guest, and how it reaches one: credentials, saved files, shares, vsock, SSH and live updates.

pub mod credentials;
pub mod exec;
pub mod live_update;
pub mod login;
pub mod login_key;
pub mod network;
pub mod saved_files;
pub mod shares;
pub mod store_share;
pub mod vsock;
pub mod vsock_client;
