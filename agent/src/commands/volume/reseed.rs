//! `blixard volume reseed`: replaces a disk with a new copy of its source.

use blixard_host::import::BOOT_DISK;
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::request::{Place, only};
use crate::confirm::ConfirmOptions;
use crate::error::CliResult;
use crate::options::{WaitByDefault, WriteOptions};

#[derive(Args, Debug)]
pub struct ReseedArgs {
    /// Name of a VM or an instance, such as legacy or legacy-0
    name: String,
    /// Disk to replace, such as disk1.img; efivars.img resets the firmware variables
    #[arg(long, value_name = "NAME", default_value = BOOT_DISK)]
    image: String,
    /// Restart the instance with the new disk, or start it if it is stopped
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn reseed(args: &ReseedArgs) -> CliResult {
    let ReseedArgs { name, image, restart, wait, confirm, options } = args;
    let place = Place::Units(None, String::new());
    let requests = place.requests(VolumeOperation::Reseed, std::slice::from_ref(name), options).await?;
    let mut request = only(requests, name)?;
    request.spec.name.clone_from(image);
    request.spec.restart = *restart;
    let what = format!("reseed {image} of {name}");
    place.replace(vec![request], &what, *confirm, *wait, options).await
}
