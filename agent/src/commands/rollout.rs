//! `blixard rollout`: rolling reboots of hosts.

use blixard_proto::api as proto;
use clap::Subcommand;

use crate::client::connect;
use crate::error::{AskError, Asked};
use crate::options::Changing;

#[derive(Subcommand, Debug)]
pub enum RolloutVerb {
    /// Reboot all hosts, or those that are named, one after the other
    ///
    /// Each host is emptied first, and the next one waits until it is back and the VMs run again. The command returns at
    /// once: the cluster goes on by itself, also when the host that leads it reboots. `blixard status` shows how far it is.
    #[command(after_long_help = "\
Examples:
  blixard rollout reboot
  blixard rollout reboot beta gamma
  blixard rollout end")]
    Reboot {
        /// Names of hosts [default: all]
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        changing: Changing,
    },
    /// Let no other host reboot
    ///
    /// A host that is still being emptied is opened again, and doesn't reboot.
    #[command(after_long_help = "\
Examples:
  blixard rollout end")]
    End {
        #[command(flatten)]
        changing: Changing,
    },
}

pub async fn ask(verb: RolloutVerb) -> Asked {
    match verb {
        RolloutVerb::Reboot { hosts, changing } => {
            let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
            let which = if hosts.is_empty() {
                "all hosts reboot".to_owned()
            } else {
                format!("to reboot: {}", hosts.join(", "))
            };
            client.begin_reboots(proto::BeginRebootsRequest { nodes: hosts }).await.map_err(AskError::Refused)?;
            changing.answer.say(&format!("{which}, one after the other: `blixard status` shows how far they are"))
        }
        RolloutVerb::End { changing } => {
            let mut client = connect(changing.path()).await.map_err(AskError::Connect)?;
            client.end_reboots(proto::EndRebootsRequest {}).await.map_err(AskError::Refused)?;
            changing.answer.say("no other host reboots")
        }
    }
}
