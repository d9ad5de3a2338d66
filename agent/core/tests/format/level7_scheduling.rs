//! Golden encoding of level 7: placement rules and scheduling policies.

use blixard_model::format::level_of;
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, scheduling_samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-scheduling.txt");

#[test]
fn scheduling_encoding_is_stable() {
    assert_golden_encoding(GOLDEN, Level(7), 0, &scheduling_samples());
}

#[test]
fn only_a_manifest_with_rules_or_a_policy_requires_the_level() {
    let plain = Manifest::parse(MANIFEST.as_bytes()).unwrap();
    let mut with_rules = plain.clone();
    let mut with_policy = plain.clone();
    with_rules.vms.values_mut().for_each(|spec| spec.placement = Some(Box::default()));
    with_policy.cluster.scheduling.preemption = true;
    assert_eq!([plain, with_rules, with_policy].each_ref().map(level_of), [1, 7, 7].map(Level));
}
