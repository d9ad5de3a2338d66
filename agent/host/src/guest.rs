//! Guest provisioning and access: credentials, saved files, shares, cloud-init, vsock, SSH and the guest agent.

pub mod agent_exec;
pub(crate) mod cloud_init;
pub(crate) mod credentials;
pub mod directory_shares;
pub mod display;
pub mod exec;
pub mod login;
pub mod login_key;
pub mod network;
pub mod saved_files;
pub mod share_units;
pub(crate) mod shares;
pub mod socket_access;
pub mod store_share;
pub mod units;
pub mod usb;
pub mod user_data;
pub mod vsock;
pub mod vsock_client;
