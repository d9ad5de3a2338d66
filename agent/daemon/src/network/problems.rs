//! The problems in the status of the network service.

use std::net::Ipv4Addr;

use blixard_host::net::exchange::{
    Forgery, NOT_RUNNING, NetworkStatus, ProviderRoute, ServiceFault, SpoofingAttempt, Unenforceable, route_unit,
};
use blixard_host::net::tap::NO_BRIDGE;
use blixard_model::network::{Directory, Network};
use blixard_model::types::{NetworkName, NodeName, VmName};
use blixard_net::facts::{is_forwarding_off, lacks_ipv4_route, routes};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::boot_time;

/// Returns the problems of this host's private networks, services and floating addresses, and of spoofing guests.
pub fn of(host: &NodeName, status: &NetworkStatus, directory: &Directory) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, network) in &directory.networks {
        problems.extend(of_network(host, name, network, status));
    }
    problems.extend(without_route(host, directory));
    if let Some(error) = &status.filter_error {
        problems.push(of_spoofing_filter(host, error));
    }
    if let Some(error) = &status.forwarding_error {
        problems.push(of_forwarding_filter(host, error));
    }
    problems.extend(of_guards(host, status));

    if status.is_expired(boot_time::now()) {
        // The network service has stopped, which affects every service. What it last found is outdated.
        let fault = ServiceFault::Failed(NOT_RUNNING.to_owned());
        problems.extend(directory.services.by_vm.keys().map(|vm| of_service(host, vm, &fault)));
    } else {
        for vm in directory.services.by_vm.keys() {
            problems.extend(status.service_faults.get(vm).map(|fault| of_service(host, vm, fault)));
        }
        problems.extend(of_floating_addresses(host, status));
    }

    // The attempts of a tap start with the most serious one, which is the only one reported.
    let mut forged: Vec<_> = status.attempts.iter().map(|attempt| of_attempt(attempt, directory)).collect();
    forged.dedup_by_key(|problem| problem.subject.clone());
    problems.extend(forged);
    problems
}

/// Returns the most serious problem of one private network.
fn of_network(host: &NodeName, name: &NetworkName, network: &Network, status: &NetworkStatus) -> Option<Problem> {
    let (message, hint) = match (status.network(name)?, &status.dns_error) {
        (Err(cause), _) => (
            format!("the private network {name} does not work on {host}: {cause}"),
            format!("remove the cause; see `journalctl -u blixard-taps` on {host}"),
        ),
        (Ok(()), Some(cause)) => (
            format!("the DNS and DHCP server of the private network {name} does not work on {host}: {cause}"),
            format!("remove the cause; see `journalctl -u blixard-taps -u blixard-dns` on {host}"),
        ),
        (Ok(()), None) if network.settings.nat && is_forwarding_off(name) => (
            format!("the private network {name} does not reach the outside from {host}: IPv4 forwarding is off"),
            format!("run `sysctl net.ipv4.ip_forward=1` on {host}, and remove what has turned it off"),
        ),
        (Ok(()), None) => {
            let routes = routes::read();
            let overlap = routes::overlap(&routes, network.settings.subnet)?;
            (
                format!("the private network {name} overlaps {overlap} of {host}"),
                format!("remove that route or its address, or change networks.{name}.private.subnet"),
            )
        }
    };
    let problem = Problem::new(ProblemCode::NetworkUnavailable, Subject::Host(host.as_str()), message, hint);
    Some(Problem { resource: name.to_string(), ..problem })
}

fn of_spoofing_filter(host: &NodeName, error: &str) -> Problem {
    Problem::new(
        ProblemCode::AntiSpoofingFailed,
        Subject::Host(host.as_str()),
        format!("{host} cannot install its anti-spoofing rules, so a guest could take a host's address: {error}"),
        format!("see `journalctl -u blixard-taps` on {host}"),
    )
}

fn of_forwarding_filter(host: &NodeName, error: &str) -> Problem {
    Problem::new(
        ProblemCode::FirewallNotEnforced,
        Subject::Host(host.as_str()),
        format!("{host} cannot install its forwarding filter, so it routes between its links for any machine: {error}"),
        format!("see `journalctl -u blixard-taps` on {host}"),
    )
}

/// Returns the problems of the rules for login ports and for user networking.
fn of_guards(host: &NodeName, status: &NetworkStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (guard, purpose) in [
        (&status.login_ports, "close the login ports of its guests to other machines"),
        (&status.loopback, "close its own ports to guests with user networking"),
    ] {
        let Some(error) = &guard.error else { continue };
        let message = format!("{host} cannot {purpose}, so it starts no such guest: {error}");
        let hint = format!("see `journalctl -u blixard-taps` on {host}");
        problems.push(Problem::new(ProblemCode::FirewallNotEnforced, Subject::Host(host.as_str()), message, hint));
    }
    problems
}

/// Returns the problems of the floating addresses that another machine uses, or that the provider does not route here.
fn of_floating_addresses(host: &NodeName, status: &NetworkStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (ip, mac) in &status.address_conflicts {
        let message =
            format!("another machine on the LAN of {host}, with the MAC address {mac}, uses the floating address {ip}");
        let hint = format!("give that machine another address and exclude {ip} from DHCP, or change service.publish");
        let problem = Problem::new(ProblemCode::ServiceDegraded, Subject::Host(host.as_str()), message, hint);
        problems.push(Problem { resource: ip.to_string(), ..problem });
    }

    for (ip, path) in &status.missing_credentials {
        let message =
            format!("{host} cannot ask its provider for the floating address {ip}: {} does not exist", path.display());
        let hint = format!("create that file on {host}, or correct its services.blixard.providerAddresses");
        let problem = Problem::new(ProblemCode::ServiceDegraded, Subject::Host(host.as_str()), message, hint);
        problems.push(Problem { resource: path.display().to_string(), ..problem });
    }

    for (ip, route) in &status.provider_routes {
        problems.extend(of_provider_route(host, *ip, route));
    }
    problems
}

fn without_route(host: &NodeName, directory: &Directory) -> Option<Problem> {
    let (name, _) = directory.networks.iter().find(|(_, network)| network.settings.nat)?;
    lacks_ipv4_route().then(|| {
        let message = format!(
            "{host} has no IPv4 default route, so guests on the private network {name} \
             cannot reach the internet from there"
        );
        let hint = format!("give {host} one; if the guests need no outside, set networks.{name}.private.nat = false");
        Problem::new(ProblemCode::NoIpv4Route, Subject::Host(host.as_str()), message, hint)
    })
}

fn of_provider_route(host: &NodeName, ip: Ipv4Addr, route: &ProviderRoute) -> Option<Problem> {
    let message = match (&route.error, route.is_routed) {
        (None, true) => return None,
        (None, false) => format!("{host} is asking its provider for the floating address {ip}"),
        (Some(error), false) => format!("{host} cannot get the floating address {ip} from its provider: {error}"),
        (Some(error), true) => format!("{host} cannot confirm the floating address {ip} with its provider: {error}"),
    };
    let code = if route.is_routed { ProblemCode::ServiceDegraded } else { ProblemCode::FloatingAddressDown };
    let hint = format!("it retries by itself; see `journalctl -u {}` on {host}", route_unit(ip));
    Some(Problem { resource: ip.to_string(), ..Problem::new(code, Subject::Host(host.as_str()), message, hint) })
}

pub fn of_firewalls(host: &NodeName, status: &NetworkStatus, error: Option<String>) -> Vec<Problem> {
    let code = ProblemCode::FirewallNotEnforced;
    let of_host = error.map(|error| {
        let message =
            format!("{host} cannot install the VMs' firewalls, so its guests may have earlier rules or none: {error}");
        Problem::new(code, Subject::Host(host.as_str()), message, format!("see `journalctl -u blixard-taps` on {host}"))
    });
    let gaps = status.firewalls.gaps.iter().map(|(id, gap)| {
        let message = format!("the firewall of {id} cannot be enforced: {gap}");
        Problem::new(code, Subject::Instance(&id.to_string()), message, Unenforceable::HINT.to_owned())
    });
    let overflows = status.firewalls.overflowing.iter().map(|vm| {
        let message =
            format!("{vm} has more UDP flows on {host} than its firewall tracks, so responses may be dropped");
        let hint =
            format!("add a rule that allows the responses to vms.{vm}.firewall, or stop the source of the flows");
        let problem = Problem::new(ProblemCode::FirewallFlowsFull, Subject::Host(host.as_str()), message, hint);
        Problem { resource: vm.to_string(), ..problem }
    });
    of_host.into_iter().chain(gaps).chain(overflows).collect()
}

fn of_service(host: &NodeName, vm: &VmName, fault: &ServiceFault) -> Problem {
    let sysctl = |setting| format!("run `sysctl {setting}` on {host}, and add that to boot.kernel.sysctl");
    let (cause, hint) = match fault {
        ServiceFault::Failed(error) => (error.clone(), format!("see `journalctl -u blixard-taps` on {host}")),
        ServiceFault::ForwardingOff => ("IPv4 forwarding is off".to_owned(), sysctl("net.ipv4.ip_forward=1")),
        ServiceFault::BridgeNetfilter(bridge) => (
            format!("br_netfilter drops the connections that it forwards to other hosts on {bridge}"),
            format!("{}; or give {vm} a private network", sysctl("net.bridge.bridge-nf-call-iptables=0")),
        ),
        ServiceFault::Unresponsive(replica) => (
            format!("the ready replica at {replica} does not respond, or refuses connections"),
            format!(
                "check that the guest serves that port and opens it in its firewall; then run `blixard doctor`, and check the path from {host}"
            ),
        ),
        ServiceFault::PortInUse(port) => (
            format!(
                "another program listens on port {}/{}{}",
                port.port,
                port.protocol,
                port.address.map_or_default(|ip| format!(" of {ip}"))
            ),
            format!("publish another port, or stop that program; `ss -lnp sport = {}` on {host} names it", port.port),
        ),
    };
    let message = format!("{host} cannot forward all connections of the service {vm}: {cause}");
    Problem {
        resource: vm.to_string(),
        ..Problem::new(ProblemCode::ServiceDegraded, Subject::Host(host.as_str()), message, hint)
    }
}

fn of_attempt(
    SpoofingAttempt { instance, forgery, ip, lan, is_dropped, .. }: &SpoofingAttempt,
    directory: &Directory,
) -> Problem {
    let owner = directory
        .host_addresses
        .get(ip)
        .map_or_else(|| "is not its own".to_owned(), |host| format!("belongs to host {host}"));
    let action = match forgery {
        Forgery::HostAddress => format!("has claimed the address {ip}, which {owner}"),
        Forgery::ForeignAddress => format!("has sent from the address {ip}, which {owner}"),
        Forgery::DhcpReply => "has acted as a DHCP server".to_owned(),
        Forgery::RouterAdvertisement => "has sent router advertisements".to_owned(),
    };
    let code =
        if *forgery == Forgery::HostAddress { ProblemCode::HostAddressClaimed } else { ProblemCode::SpoofingDetected };

    let correct = format!("correct the guest's network settings, and run `blixard vm restart {instance}`");
    let hint = match lan {
        None => correct,
        Some(_) if *forgery == Forgery::HostAddress => correct,
        Some(_)
            if *forgery == Forgery::ForeignAddress
                && !directory.host_addresses.contains_key(ip)
                && directory.firewalls.policies.contains_key(&instance.vm) =>
        {
            format!("if the address is its own, add it to vms.{}.firewall.addresses; otherwise {correct}", instance.vm)
        }
        Some(lan) => {
            let otherwise = if *is_dropped {
                correct
            } else if lan == NO_BRIDGE {
                "give it a firewall to drop them".to_owned()
            } else {
                format!("set networks.{lan}.antiSpoofing to drop them")
            };
            format!("if that is its job, set vms.{}.router; otherwise {otherwise}", instance.vm)
        }
    };

    let message =
        format!("{instance} {action}; such packets are {}", if *is_dropped { "dropped" } else { "delivered" });
    Problem::new(code, Subject::Instance(&instance.to_string()), message, hint)
}
