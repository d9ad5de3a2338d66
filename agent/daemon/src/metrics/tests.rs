use std::collections::BTreeSet;

use blixard_testkit::generated::assert_table_current;

mod released;
mod samples;

#[test]
fn the_reference_of_metrics_is_up_to_date() {
    const PAGE: &str = "docs/reference/metrics.md";
    assert_table_current(PAGE, "Host metrics", &samples::host_scrape().documented());
    assert_table_current(PAGE, "Cluster metrics", &samples::cluster_scrape().documented());
}

#[test]
fn the_rules_and_the_dashboard_use_only_metrics_that_exist() {
    let names: BTreeSet<_> = samples::host_scrape().names().chain(samples::cluster_scrape().names()).collect();
    let named_in = |path: &str| -> BTreeSet<String> {
        let text = std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        words.filter(|word| word.starts_with("blixard_")).map(str::to_owned).collect()
    };
    for path in ["modules/monitoring/alerts.yml", "modules/monitoring/dashboard.json"] {
        assert_eq!(named_in(path).difference(&names).next(), None, "{path}");
    }
}
