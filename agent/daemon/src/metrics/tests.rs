use std::collections::BTreeSet;

use super::*;

mod released;

#[test]
fn the_docs_list_every_metric_and_rules_and_dashboard_use_no_other() {
    let mut scrape = Scrape::default();
    host::agent(&mut scrape, "alpha", None, true);
    host::usage(&mut scrape, "alpha", &proto::MeasureHostReply::default());
    host::copies(&mut scrape, "alpha", &[]);
    host::suspension(&mut scrape, "alpha", None);
    host::network(&mut scrape, "alpha", &exchange::NetworkStatus::default());
    cluster::ClusterMetrics::default().record(&mut scrape);
    let names: BTreeSet<_> = scrape.names().collect();
    let named_in = |path: &str| -> BTreeSet<String> {
        let text = std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        words.filter(|word| word.starts_with("blixard_")).map(str::to_owned).collect()
    };
    assert_eq!(named_in("docs/reference/metrics.md"), names);
    for path in ["modules/monitoring/alerts.yml", "modules/monitoring/dashboard.json"] {
        assert_eq!(named_in(path).difference(&names).next(), None, "{path}");
    }
}
