//! `blixard token`: join tokens.

use std::time::Duration;

use blixard_model::types::{NodeRole, TokenId};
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
    /// Create and print a single-use join token
    ///
    /// A host with a token does not need the cluster secret. Save the token on that host, in the file specified by
    /// `services.blixard.clusterTokenFile`. The token cannot be displayed again.
    #[command(after_long_help = "\
Examples:
  blixard token create
  blixard token create --ttl 2d --role worker")]
    Create {
        /// Time until the token expires, such as 30m, 1h or 7d; at most 30d
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration, allow_hyphen_values = true)]
        ttl: Duration,
        /// Role of the joining host; overrides its configuration
        #[arg(long, value_parser = one_of::<NodeRole>(["auto", "server", "worker"]))]
        role: Option<NodeRole>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// List join tokens and the hosts that used them
    #[command(after_long_help = "\
Examples:
  blixard token ls")]
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Revoke a join token
    #[command(after_long_help = "\
Examples:
  blixard token ls            # list the IDs
  blixard token revoke 3f9a1c2e7b40d865")]
    #[command(aliases = ["rm", "remove", "delete"])]
    Revoke {
        /// Token ID, as shown by `blixard token ls`
        id: TokenId,
        #[command(flatten)]
        options: WriteOptions,
    },
}

pub async fn run(command: TokenCommand) -> CliResult {
    match command {
        TokenCommand::Create { ttl, role, options } => create(ttl, role, &options).await,
        TokenCommand::Ls { options } => list(&options).await,
        TokenCommand::Revoke { id, options } => revoke(id, &options).await,
    }
}

/// Creates a join token, and prints it.
async fn create(ttl: Duration, role: Option<NodeRole>, options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::CreateTokenRequest {
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        role: role.map_or_else(String::new, |role| role.to_string()),
    };
    let reply = client.create_token(request).await.map_err(CliError::Rpc)?.into_inner();
    options.output.print_result(&reply.token, || serde_json::json!({ "token": reply.token }))
}

/// Prints the join tokens, and the hosts that have used them.
async fn list(options: &ReadOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListTokensRequest { freshness: options.freshness().into() };
    let reply = client.list_tokens(request).await.map_err(CliError::Rpc)?.into_inner();
    print(&if options.output.json { json::tokens(reply.tokens) } else { text::tokens(&reply, current_style()) })
}

/// Revokes a join token.
async fn revoke(id: TokenId, options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    client.revoke_token(proto::RevokeTokenRequest { id: id.to_string() }).await.map_err(CliError::Rpc)?;
    options.output.print_message(&format!("{id} is revoked: no host can join with it"))
}
