//! Sends a JSON request to a host's fence, as the agent does: `ask_fence /run/blixard/fence.sock '"Status"'`.
//!
//! `tests/scenarios/failover/the_fence_needs_nobody` uses it in place of an agent.

use std::error::Error;
use std::path::Path;

use blixard_model::fence::FenceRequest;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [socket, request] = &arguments[..] else { return Err("usage: ask_fence SOCKET REQUEST".into()) };
    let request: FenceRequest = serde_json::from_str(request)?;
    let reply = blixard_host::fence::send_request(Path::new(socket), &request)?;
    println!("{}", serde_json::to_string(&reply)?);
    Ok(())
}
