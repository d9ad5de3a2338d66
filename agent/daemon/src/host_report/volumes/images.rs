//! The problems that the guest monitor has found with guests from disk images.

use blixard_host::guest_monitor::image::{self, ImageFault};
use blixard_host::import::boot::Mismatch;
use blixard_host::run_dir::RunDir;
use blixard_model::types::InstanceId;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

pub fn problems(run_dir: &RunDir, host: &str, id: &InstanceId) -> impl Iterator<Item = Problem> {
    image::faults(run_dir, id).into_iter().map(move |fault| problem(host, id, fault))
}

fn problem(host: &str, id: &InstanceId, fault: ImageFault) -> Problem {
    let (code, resource, message, hint) = match fault {
        ImageFault::Disk { image, mismatch } => {
            let code = match mismatch {
                Mismatch::NoBootLoader => ProblemCode::BootLoaderMissing,
                Mismatch::NeedsFirmware(_) | Mismatch::NeedsSectorBytes(_) => ProblemCode::DiskIncompatible,
            };
            (code, image.clone(), format!("the disk {image} of {id} {mismatch}"), mismatch.remedy())
        }
        ImageFault::UserData { path, defect } => (
            ProblemCode::UserDataIgnored,
            String::new(),
            format!("cloud-init ignores the user data of {id} in {path} on {host}: {defect}"),
            format!(
                "correct the file, and run `blixard vm restart {id}`; most keys apply only at a first boot, so start a \
                 new VM over with `blixard volume reseed {id} --restart` instead"
            ),
        ),
        ImageFault::UsbUnplugged { device } => (
            ProblemCode::UsbDeviceMissing,
            device.clone(),
            format!("the USB device {device} of {id} is not plugged into {host}"),
            format!(
                "plug it into any port of {host}, run `blixard vm move {id}` to use that of another host, or remove it \
                 from image.usb; until then, the VM cannot start on {host} after a stop"
            ),
        ),
        ImageFault::UsbRefused { device, reason } => (
            ProblemCode::UsbDeviceMissing,
            device.clone(),
            format!("cannot attach the USB device {device} to {id} on {host}: {reason}"),
            format!("check that services.blixard.usbDevices of {host} has its id, and plug it in again"),
        ),
    };
    Problem { resource, ..Problem::new(code, Subject::Instance(&id.to_string()), message, hint) }
}
