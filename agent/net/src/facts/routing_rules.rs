//! The host's IPv4 routing rules that select a table by the source address or by the mark.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use blixard_host::net::netlink;
use ipnet::Ipv4Net;
use netlink_packet_core::{DefaultMessage, parse_u32};

/// `struct fib_rule_hdr` for `AF_INET`.
const REQUEST: [u8; 12] = [2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const FR_ACT_TO_TBL: u8 = 1;
const FIB_RULE_INVERT: u32 = 2;
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_PROTOCOL: u16 = 21;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RoutingRule {
    pub priority: u32,
    pub selector: Selector,
    /// The remaining arguments of `ip rule`, such as `table 5`.
    pub lookup: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Selector {
    Source(Ipv4Net),
    Mark(u32),
}

/// Returns the rules in the kernel's order. A kernel without policy routing has none.
pub(super) fn read() -> Vec<RoutingRule> {
    let request = DefaultMessage::new(libc::RTM_GETRULE, REQUEST.into());
    netlink::dump(None, request).unwrap_or_default().iter().filter_map(parse).collect()
}

/// Returns `None` for a rule with a condition or an action that [`RoutingRule`] cannot express.
fn parse(message: &DefaultMessage) -> Option<RoutingRule> {
    let (header, attributes) = netlink::split::<{ REQUEST.len() }>(message)?;
    let [_family, destination_prefix, prefix, tos, _table, _, _, action, flags @ ..] = *header;
    let mut attributes: BTreeMap<_, _> = attributes.map(|attribute| (attribute.kind(), attribute.value())).collect();
    let mut take = |kind: u16| parse_u32(attributes.remove(&kind)?).ok();

    let selector = match (take(FRA_SRC), take(FRA_FWMARK), take(FRA_FWMASK)) {
        (Some(source), None, None) => Selector::Source(Ipv4Net::new(source.to_ne_bytes().into(), prefix).ok()?),
        (None, Some(mark), Some(u32::MAX)) => Selector::Mark(mark),
        _ => return None,
    };
    let priority = take(FRA_PRIORITY).unwrap_or(0);

    let mut lookup = format!("table {}", take(FRA_TABLE)?);
    if let Some(destination) = take(FRA_DST) {
        _ = write!(lookup, " to {}/{destination_prefix}", Ipv4Addr::from(destination.to_ne_bytes()));
    }
    if let Some(length) = take(FRA_SUPPRESS_PREFIXLEN).filter(|length| *length != u32::MAX) {
        _ = write!(lookup, " suppress_prefixlength {length}");
    }

    // `iif lo` selects what the host itself sends.
    attributes.retain(|kind, value| !matches!((*kind, *value), (FRA_PROTOCOL, _) | (FRA_IIFNAME, b"lo\0")));
    let is_plain = attributes.is_empty() && tos == 0 && u32::from_ne_bytes(flags) & FIB_RULE_INVERT == 0;
    (is_plain && action == FR_ACT_TO_TBL).then_some(RoutingRule { priority, selector, lookup })
}
