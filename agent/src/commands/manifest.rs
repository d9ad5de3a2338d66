//! `blixard manifest`, `blixard apply` and `blixard plan`.

use std::path::Path;

use blixard_proto::api as proto;
use clap::Subcommand;

use crate::client::connect;
use crate::error::{AskError, Asked};
use crate::manifest_file::read_manifest;
use crate::options::{Answer, Changing, Reading};
use crate::output::stdout::print;
use crate::output::text::look;
use crate::output::{json, text};

#[derive(Subcommand, Debug)]
pub enum ManifestVerb {
    /// List the manifests that were applied, the newest last, and those that are held
    ///
    /// The cluster runs the newest one: the head. It holds back a manifest that was head before, if a host brings it
    /// again, until a person accepts it.
    #[command(after_long_help = "\
Examples:
  blixard manifest ls
  blixard manifest ls --json | jq '.held'")]
    Ls {
        #[command(flatten)]
        reading: Reading,
    },
    /// Apply a manifest that is held
    #[command(after_long_help = "\
Examples:
  blixard manifest ls             # says which are held
  blixard manifest accept gamma")]
    Accept {
        /// Host that brought the manifest; needed if more than one is held
        #[arg(value_name = "HOST")]
        node: Option<String>,
        #[command(flatten)]
        changing: Changing,
    },
    /// Apply the manifest that was the head before this one
    #[command(after_long_help = "\
Examples:
  blixard manifest rollback")]
    Rollback {
        #[command(flatten)]
        changing: Changing,
    },
}

pub async fn ask(verb: ManifestVerb) -> Asked {
    match verb {
        ManifestVerb::Ls { reading } => {
            let mut client = connect(reading.path()).await.map_err(AskError::Connect)?;
            let request = proto::ListManifestsRequest { freshness: reading.freshness().into() };
            let reply = client.list_manifests(request).await.map_err(AskError::Refused)?.into_inner();
            print(&if reading.answer.json { json::manifests(reply) } else { text::manifests(&reply, look()) })
        }
        ManifestVerb::Accept { node, changing } => {
            let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
            let request = proto::AcceptManifestRequest { node: node.unwrap_or_default() };
            let reply = client.accept_manifest(request).await.map_err(AskError::Refused)?;
            applied(changing.answer, reply.get_ref())
        }
        ManifestVerb::Rollback { changing } => {
            let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
            let request = proto::RollBackManifestRequest { from: who() };
            let reply = client.roll_back_manifest(request).await.map_err(AskError::Refused)?;
            applied(changing.answer, reply.get_ref())
        }
    }
}

pub async fn apply(changing: &Changing, file: &Path) -> Asked {
    let (json, _) = read_manifest(file)?;
    let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
    let request = proto::ManifestRequest { json, from: who() };
    let reply = client.apply(request).await.map_err(AskError::Refused)?;
    applied(changing.answer, reply.get_ref())
}

pub async fn plan(changing: &Changing, file: &Path) -> Asked {
    let (json, _) = read_manifest(file)?;
    let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
    let request = proto::ManifestRequest { json, from: who() };
    let reply = client.plan(request).await.map_err(AskError::Refused)?.into_inner();
    print(&if changing.answer.json { json::plan(reply) } else { text::plan(&reply, look()) })
}

fn applied(answer: Answer, reply: &proto::ApplyReply) -> Asked {
    let short = reply.hash.get(..12).unwrap_or(&reply.hash);
    let was_head = reply.result == "equal";
    let text = format!("manifest {short} {}", if was_head { "was the head already" } else { "is the head now" });
    answer.give(&text, || serde_json::json!({ "hash": reply.hash, "changed": !was_head }))
}

/// Returns `USER at HOST` for the manifest history.
fn who() -> String {
    let user = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER")).unwrap_or_else(|_| "root".to_owned());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{user} at {host}")
}
