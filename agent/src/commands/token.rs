//! `blixard token`: join tokens.

use std::time::Duration;

use blixard_core::types::{NodeRole, TokenId};
use blixard_proto::api as proto;
use clap::Subcommand;

use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::{json, text};
use crate::values::{duration, one_of};

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create a token with which one host can join, and print it
    ///
    /// The host needs no cluster secret then. Put the token into the file that `services.blixard.clusterTokenFile`
    /// names there. It works once, and can't be shown again.
    #[command(after_long_help = "\
Examples:
  blixard token create
  blixard token create --ttl 2d --role worker")]
    Create {
        /// Time until it expires, such as 30m, 1h or 7d; 30 days at most
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration, allow_hyphen_values = true)]
        ttl: Duration,
        /// Role of the host, whatever its configuration says
        #[arg(long, value_parser = one_of::<NodeRole>(["auto", "server", "worker"]))]
        role: Option<NodeRole>,
        #[command(flatten)]
        changing: WriteOptions,
    },
    /// List tokens, and which host has joined with each
    #[command(after_long_help = "\
Examples:
  blixard token ls")]
    Ls {
        #[command(flatten)]
        reading: ReadOptions,
    },
    /// Revoke a token, so that no host can join with it
    #[command(after_long_help = "\
Examples:
  blixard token ls            # shows the IDs
  blixard token revoke 3f9a1c2e7b40d865")]
    Revoke {
        /// ID of the token, as `blixard token ls` shows it
        id: TokenId,
        #[command(flatten)]
        changing: WriteOptions,
    },
}

pub async fn run(command: TokenCommand) -> CliResult {
    match command {
        TokenCommand::Create { ttl, role, changing } => {
            let mut client = connect(changing.path()).await.map_err(CliError::Connect)?;
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            let request =
                proto::CreateTokenRequest { ttl_ms, role: role.map_or_else(String::new, |role| role.to_string()) };
            let reply = client.create_token(request).await.map_err(CliError::Rpc)?.into_inner();
            changing.answer.print_result(&reply.token, || serde_json::json!({ "token": reply.token }))
        }
        TokenCommand::Ls { reading } => {
            let mut client = connect(reading.path()).await.map_err(CliError::Connect)?;
            let request = proto::ListTokensRequest { freshness: reading.freshness().into() };
            let reply = client.list_tokens(request).await.map_err(CliError::Rpc)?.into_inner();
            print(&if reading.answer.json { json::tokens(reply.tokens) } else { text::tokens(&reply, current_style()) })
        }
        TokenCommand::Revoke { id, changing } => {
            let mut client = connect(changing.path()).await.map_err(CliError::Connect)?;
            let request = proto::RevokeTokenRequest { id: id.to_string() };
            client.revoke_token(request).await.map_err(CliError::Rpc)?;
            changing.answer.print_message(&format!("{id} is revoked: no host can join with it"))
        }
    }
}
