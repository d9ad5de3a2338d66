//! The Nix declaration with which an adopted VM keeps its identity and its data.

use blixard_model::types::{NodeName, VmName};

use super::source::{AdoptedShare, AdoptionSource, PathChange};
use crate::runner::survey::GuestMachineId;

/// The longest value of the option `hostName`.
const MAX_HOST_NAME: usize = 63;

/// Returns the declaration of `source` as the VM `vm`, followed by the changes that its configuration needs.
pub fn declaration(source: &AdoptionSource, vm: &VmName, host: &NodeName) -> String {
    let old = source.name.as_str();
    let mut options = Vec::new();
    let mut guest = Vec::new();
    let mut steps = vec![if source.is_from_flake {
        format!("Remove {old} from microvm.vms and microvm.autostart, so that it does not start twice.")
    } else {
        format!("Remove microvm.vms.{}, so that it does not start twice.", attribute(old))
    }];
    if !source.pins.is_empty() {
        options.push(format!("host = \"{host}\"; # uses {}", source.pins.join(", ").escape_debug()));
    }

    // Under `microvm.vms`, the host name defaults to the VM's name.
    let host_name = source.runner.host_name.as_deref().unwrap_or(old);
    if is_label(host_name) {
        options.push(format!("hostName = \"{host_name}\";"));
        if host_name != vm.as_str() {
            guest.push(format!("networking.hostName = \"{host_name}\";"));
        }
    } else {
        steps.push(format!("Set hostName: {host_name:?} is not a DNS label, so the guest would be named {vm}-0."));
    }
    match &source.runner.machine_id {
        Some(GuestMachineId::Found(id)) => guest.push(machine_id(id)),
        Some(GuestMachineId::Assumed(id)) => {
            guest.push(machine_id(id));
            steps.push("Compare microvm.machineId with the guest's /etc/machine-id: it is an assumed default.".into());
        }
        None => {
            steps.push("Set microvm.machineId if the guest must keep its /etc/machine-id: its system has none.".into());
        }
    }

    if !source.runner.taps.is_empty() {
        options.push("keepInterfaceNames = true;".to_owned());
        steps.push(format!(
            "Blixard attaches the taps {} to its bridge. If this host routes or bridges them itself, set host and \
             unbridgedInterfaces.",
            source.runner.taps.join(", ").escape_debug()
        ));
    }
    for PathChange { option, from, to } in &source.path_changes {
        steps.push(format!("Change {option} = {from:?} to {option} = {to:?}."));
    }
    declare_converted_shares(source, &mut guest, &mut steps);
    guest.push(if source.is_from_flake {
        format!("imports = [ ]; # the modules of nixosConfigurations.{}, except microvm.nix's own", attribute(old))
    } else {
        format!("# the contents of microvm.vms.{}.config", attribute(old))
    });

    let indent = |lines: &[String], by: &str| lines.iter().flat_map(|line| [by, line, "\n"]).collect::<String>();
    format!(
        "  services.blixard.vms.{} = {{\n{}    config = {{\n{}    }};\n  }};\n\nBefore the switch:\n{}",
        attribute(vm.as_str()),
        indent(&options, "    "),
        indent(&guest, "      "),
        indent(&steps, "  - "),
    )
}

fn declare_converted_shares(source: &AdoptionSource, guest: &mut Vec<String>, steps: &mut Vec<String>) {
    let mut volumes = Vec::new();
    for AdoptedShare { declared, mount_point, image, size_mib, .. } in source.converted_shares() {
        steps.push(format!("Remove the share with source = {} from microvm.shares.", nix_string(declared)));
        if mount_point.is_none() {
            steps.push(format!("Set the mountPoint of {image} to that of the share."));
        }
        volumes.push(match size_mib {
            Some(size_mib) => format!("  {}", volume_declaration(image, mount_point.as_deref(), *size_mib)),
            None => format!("  # {image}, whose size is printed after the conversion"),
        });
    }
    if !volumes.is_empty() {
        guest.push("microvm.volumes = [ # in addition to the VM's other volumes".to_owned());
        guest.append(&mut volumes);
        guest.push("];".to_owned());
    }
}

/// Returns the element of `microvm.volumes` for an ext4 volume. An unknown mount point is left for the user to fill in.
pub fn volume_declaration(image: &str, mount_point: Option<&str>, size_mib: u64) -> String {
    let mount_point = mount_point.map_or_else(|| "MOUNT_POINT".to_owned(), nix_string);
    format!("{{ image = {}; mountPoint = {mount_point}; size = {size_mib}; }}", nix_string(image))
}

fn nix_string(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace("${", r"\${");
    format!("\"{}\"", escaped.replace(char::is_control, "\u{fffd}"))
}

fn machine_id(id: &str) -> String {
    format!("microvm.machineId = \"{}\";", [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-"))
}

fn is_label(name: &str) -> bool {
    let is_allowed = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_allowed && (1..=MAX_HOST_NAME).contains(&name.len()) && name.trim_matches('-') == name
}

/// Returns a VM's name as a Nix attribute, quoted unless it is an identifier.
fn attribute(name: &str) -> String {
    const KEYWORDS: [&str; 9] = ["assert", "else", "if", "in", "inherit", "let", "rec", "then", "with"];
    let is_identifier =
        name.starts_with(char::is_alphabetic) && !name.contains(['.', ':']) && !KEYWORDS.contains(&name);
    if is_identifier { name.to_owned() } else { format!("\"{name}\"") }
}
