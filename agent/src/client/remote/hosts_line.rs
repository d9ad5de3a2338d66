//! The `Hosts:` line of an identity file. Earlier releases neither write nor read it.

use std::path::Path;

use blixard_cluster::pki::user::UserError;
use blixard_model::limits;
use blixard_model::types::Address;
use blixard_proto::api as proto;
use blixard_sys::input;

use super::{RemoteError, address};

const PREFIX: &str = "Hosts:";
/// Keeps the file below the size limit of an identity file.
const MAX_LINE_BYTES: usize = limits::KEY_FILE.max / 2;

/// Returns `file` with a line that lists `reached`, then the servers, then the workers. All are given `port`.
pub fn insert(file: &str, reached: Option<&Address>, nodes: &[proto::Node], port: u16) -> String {
    let mut nodes: Vec<_> = nodes.iter().collect();
    nodes.sort_by_key(|node| (node.role == "worker", &node.name));
    let members = nodes.iter().filter_map(|node| Some(format!("{}:{port}", node.address.rsplit_once(':')?.0)));
    let mut line = PREFIX.to_owned();
    for host in reached.map(ToString::to_string).into_iter().chain(members) {
        if line.len() < MAX_LINE_BYTES && line.split(' ').all(|listed| listed != host) {
            line.extend([" ", &host]);
        }
    }
    file.replacen("-----BEGIN", &format!("{line}\n-----BEGIN"), 1)
}

/// Returns the hosts that the identity file at `path` lists, separated by spaces or commas.
pub fn read(path: &Path) -> Result<Vec<Address>, RemoteError> {
    let text = input::read_text(path, limits::KEY_FILE)
        .map_err(|source| RemoteError::Identity(UserError::Read { path: path.to_owned(), source }))?;
    let lists = text.split(['\r', '\n']).filter_map(|line| line.trim().strip_prefix(PREFIX));
    let words = lists.flat_map(|list| list.split([' ', '\t', ','])).filter(|word| !word.is_empty());
    let invalid = |word: &str, why| RemoteError::InvalidHost { identity: path.to_owned(), host: word.to_owned(), why };
    words.map(|word| address(word).map_err(|why| invalid(word, why))).collect()
}
