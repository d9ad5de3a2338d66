//! Released metrics keep their names, types and labels: dashboards and alert rules depend on them.

use std::collections::BTreeSet;

use super::samples;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/cli/interfaces/metrics.txt");

/// Returns a line for each sample, such as `blixard_host_up: gauge, host`.
fn series(scrape: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut kind = "";
    for line in scrape.lines() {
        if let Some((_, of_family)) = line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' ')) {
            kind = of_family;
        } else if !line.starts_with('#') {
            let mut words = line.split(['{', ',', ' ']);
            let name = words.next().unwrap();
            let labels: BTreeSet<_> = words.filter_map(|word| Some(word.split_once('=')?.0)).collect();
            lines.insert(format!("{name}: {}", [kind].into_iter().chain(labels).collect::<Vec<_>>().join(", ")));
        }
    }
    lines
}

#[test]
fn a_released_metric_keeps_its_name_type_and_labels() {
    let released = std::fs::read_to_string(RELEASED).unwrap();
    let today = series(&(samples::host_scrape().encode() + &samples::cluster_scrape().encode()));
    let broken: Vec<_> = released.lines().filter(|line| !today.contains(*line)).collect();
    assert!(broken.is_empty(), "released metrics are gone or changed:\n  {}\n", broken.join("\n  "));
    if std::env::var_os("BLIXARD_RELEASE").is_some() {
        std::fs::write(RELEASED, today.into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
    }
}
