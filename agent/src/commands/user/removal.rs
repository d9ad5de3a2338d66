//! `blixard user rm`, which also names the credentials that outlast the user.

use std::fmt::Write as _;

use blixard_model::types::UserName;
use blixard_proto::api as proto;
use blixard_proto::state::TokenState;
use blixard_sys::wall_clock::now;
use serde_json::json;

use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::width;
use crate::output::wrap::fold;

/// All users and tokens of the cluster.
struct Credentials {
    users: Vec<proto::User>,
    tokens: Vec<proto::Token>,
}

pub async fn remove(name: &UserName, options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    // Admins who remove themselves can list nothing afterwards. The removal reports any lack of permission.
    let before = read(&mut client).await;
    client.remove_user(proto::RemoveUserRequest { name: name.to_string() }).await.map_err(CliError::Rpc)?;
    let all = read(&mut client).await.or(before);

    let name = name.to_string();
    let Ok(all) = all else {
        let text = format!("{name} is removed; `blixard user ls` and `blixard token ls` show what {name} has created");
        return options.output.print_message(&text);
    };
    let users: Vec<_> = all.users.iter().filter(|user| user.creator == name && user.name != name).collect();
    let tokens: Vec<_> = all.tokens.iter().filter(|token| token.creator == name && grants_access(token)).collect();

    let mut text = format!("{name} is removed");
    if !users.is_empty() || !tokens.is_empty() {
        let _ = write!(text, "\n{name} has created these, and may still have their credentials:");
    }
    for proto::User { name, role, .. } in &users {
        let _ = write!(text, "\n  user {name} ({role}): `blixard user rm {name}`");
    }
    for token in &tokens {
        let _ = write!(text, "\n  {}", token_line(token));
    }
    let unknown = all.without_creator(&name);
    if !unknown.is_empty() {
        let _ = write!(text, "\nThe cluster has no record of who created: {}", unknown.join(", "));
    }

    options.output.print_result(&fold(&text, width::stdout()), || {
        let users: Vec<_> = users.iter().map(|user| &user.name).collect();
        let tokens: Vec<_> = tokens.iter().map(|token| &token.id).collect();
        json!({ "message": format!("{name} is removed"), "createdUsers": users, "createdTokens": tokens })
    })
}

async fn read(client: &mut Client) -> Result<Credentials, tonic::Status> {
    let freshness = proto::Freshness::Linearizable.into();
    let users = client.list_users(proto::ListUsersRequest { freshness }).await?.into_inner().users;
    let tokens = client.list_tokens(proto::ListTokensRequest { freshness }).await?.into_inner().tokens;
    Ok(Credentials { users, tokens })
}

impl Credentials {
    /// Returns the users and tokens from before feature level 12, except for the `removed` user.
    fn without_creator(&self, removed: &str) -> Vec<String> {
        let users = self.users.iter().filter(|user| user.creator.is_empty() && user.name != removed);
        let tokens = self.tokens.iter().filter(|token| token.creator.is_empty() && grants_access(token));
        users
            .map(|user| format!("user {}", user.name))
            .chain(tokens.map(|token| format!("token {}", token.id)))
            .collect()
    }
}

/// Returns whether a host can join with the token, or has done so.
fn grants_access(token: &proto::Token) -> bool {
    match token.state() {
        Some(TokenState::Unused) => token.expires > now(),
        Some(TokenState::Revoked) => false,
        Some(TokenState::Used) | None => true,
    }
}

fn token_line(token @ proto::Token { id: token_id, node, .. }: &proto::Token) -> String {
    if token.state() == Some(TokenState::Used) {
        format!("token {token_id}: the host {node} has joined with it")
    } else {
        format!("token {token_id} (unused): `blixard token revoke {token_id}`")
    }
}
