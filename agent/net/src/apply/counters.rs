//! Reads what the rules have counted and recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use blixard_host::net::exchange::Forgery;
use blixard_host::net::link;
use blixard_model::types::VmName;
use serde_json::Value;

use super::background::BackgroundStep;
use super::nft;
use super::steps::Steps;
use crate::plan::antispoof::attempts::{SpoofingRecord, set_name};
use crate::plan::firewall::taps::OVERFLOW_PREFIX;
use crate::plan::ruleset::NftTable;
use crate::plan::services::COUNTER_PREFIX;

/// A client sends this many SYNs within three seconds. Fewer may be ordinary losses.
const MIN_ATTEMPTS: u64 = 3;
/// How long an overflow is reported after its last packet.
const OVERFLOW_MEMORY: Duration = Duration::from_mins(5);

#[derive(Clone, PartialEq, Eq, Default)]
pub struct Readings {
    /// By service.
    pub connections: BTreeMap<VmName, u64>,
    /// By the name of a firewall's counter.
    pub packets: BTreeMap<String, u64>,
    pub overflowing: BTreeSet<VmName>,
    pub forgeries: Vec<SpoofingRecord>,
    /// The replicas that had attempts but no response at the last two readings. At one, those may have been in flight.
    pub unresponsive: BTreeSet<SocketAddrV4>,
}

#[derive(Default)]
pub struct NftCounters {
    last: Readings,
    pending: BTreeSet<SocketAddrV4>,
    overflowed_at: BTreeMap<VmName, Instant>,
}

impl BackgroundStep for NftCounters {
    const NAME: &str = "counters";
    /// The tables that exist.
    type Input = BTreeSet<NftTable>;
    type Output = Readings;

    fn run(&mut self, tables: &Self::Input, steps: &mut Steps) -> Readings {
        let pending = steps.record("find unresponsive replicas", pending(tables)).unwrap_or_default();
        self.last.unresponsive = &self.pending & &pending;
        self.pending = pending;
        self.last.forgeries = steps.record("list the forged packets", forgeries(tables)).unwrap_or_default();
        _ = steps.record("read the counters of services and firewalls", self.read_counters(tables));
        self.overflowed_at.retain(|_, at| at.elapsed() < OVERFLOW_MEMORY);
        self.last.overflowing = self.overflowed_at.keys().cloned().collect();
        self.last.clone()
    }
}

impl NftCounters {
    fn read_counters(&mut self, tables: &BTreeSet<NftTable>) -> io::Result<()> {
        let has_counters = tables.contains(&NftTable::TranslatedServices) || tables.contains(&NftTable::TapFirewalls);
        let counters = if has_counters { nft::objects("counter", "--terse list counters")? } else { Vec::new() };
        self.last.connections = by_vm(&sums(&counters, NftTable::TranslatedServices), COUNTER_PREFIX);
        let before = by_vm(&self.last.packets, OVERFLOW_PREFIX);
        self.last.packets = sums(&counters, NftTable::TapFirewalls);
        for (vm, packets) in by_vm(&self.last.packets, OVERFLOW_PREFIX) {
            if before.get(&vm).is_some_and(|before| packets > *before) {
                self.overflowed_at.insert(vm, Instant::now());
            }
        }
        Ok(())
    }
}

/// Returns the packets of each counter, in `table` and in the table of the same name in another family.
fn sums(counters: &[Value], table: NftTable) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for counter in counters.iter().filter(|counter| counter["table"] == table.name()) {
        if let Some((name, packets)) = counter["name"].as_str().zip(counter["packets"].as_u64()) {
            *sums.entry(name.to_owned()).or_default() += packets;
        }
    }
    sums
}

fn by_vm(sums: &BTreeMap<String, u64>, prefix: &str) -> BTreeMap<VmName, u64> {
    sums.iter().filter_map(|(name, packets)| Some((name.strip_prefix(prefix)?.parse().ok()?, *packets))).collect()
}

fn pending(tables: &BTreeSet<NftTable>) -> io::Result<BTreeSet<SocketAddrV4>> {
    let pending = elements(tables, NftTable::Responses)?.into_iter().filter_map(|(_, element)| {
        let (ip, port) = serde_json::from_value(element["val"]["concat"].clone()).ok()?;
        (element["counter"]["packets"].as_u64()? >= MIN_ATTEMPTS).then_some(SocketAddrV4::new(ip, port))
    });
    Ok(pending.collect())
}

fn forgeries(tables: &BTreeSet<NftTable>) -> io::Result<Vec<SpoofingRecord>> {
    let records = elements(tables, NftTable::AntiSpoofing)?.into_iter().filter_map(|(set, element)| {
        let key = &element["val"]["concat"];
        Some(SpoofingRecord {
            forgery: Forgery::ALL.into_iter().find(|forgery| set.starts_with(set_name(*forgery)))?,
            // nftables shows the index of an existing link as its name.
            tap_index: link::index(key[0].as_str()?)?,
            ip: key[1].as_str()?.parse().ok()?,
        })
    });
    Ok(records.collect())
}

/// Returns the elements of a table's dynamic sets, each with the name of its set.
///
/// `nft list sets` would read those of all other tables too, which takes seconds with many flows.
fn elements(present: &BTreeSet<NftTable>, table: NftTable) -> io::Result<Vec<(String, Value)>> {
    let mut elements = Vec::new();
    if present.contains(&table) {
        for set in nft::objects("set", &format!("list table {table}"))? {
            let name = set["name"].as_str().unwrap_or_default();
            let own = set["elem"].as_array().into_iter().flatten().filter_map(|element| element.get("elem"));
            elements.extend(own.map(|element| (name.to_owned(), element.clone())));
        }
    }
    Ok(elements)
}
