//! `blixard whoami`.

use blixard_proto::api as proto;
use serde_json::json;

use super::events::format_time;
use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::width;
use crate::output::wrap::hang;

pub async fn whoami(options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let reply = client.who_am_i(proto::WhoAmIRequest {}).await.map_err(CliError::Rpc)?;
    let proto::WhoAmIReply { user, host } = reply.into_inner();
    let proto::User { name, role, expires, vms, .. } = user.unwrap_or_default();
    let expires = Some(expires).filter(|expires| *expires > 0);
    let limit = if vms.is_empty() { "all".to_owned() } else { vms.join(", ") };
    let expiry = expires.map_or_else(|| "never".to_owned(), format_time);
    let fields = [("user", &name), ("role", &role), ("VMs", &limit), ("expires", &expiry), ("host", &host)];
    let text = fields.map(|(label, value)| hang(&format!("{label:<9}"), value, width::stdout())).join("\n");
    options
        .output
        .print_result(&text, || json!({ "name": name, "role": role, "vms": vms, "expires": expires, "node": host }))
}
