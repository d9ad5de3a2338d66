use serde_json::{Value, json};

use super::*;
use crate::backup::catalog::{BackupMetadata, CatalogEntry};

const START_MS: u64 = 20_000 * DAY_MS;

/// The snapshots of one instance, each named after its kind and its hour.
#[derive(Default)]
struct Timeline(Vec<CatalogEntry>);

fn at(hour: u64) -> Timestamp {
    Timestamp(START_MS + hour * HOUR_MS)
}

fn runner(release: u64) -> String {
    format!("/nix/store/{}-db-{release}", "a".repeat(32))
}

fn names(points: &[Backup<'_>]) -> Vec<String> {
    points.iter().map(|point| point.name.to_owned()).collect()
}

impl Timeline {
    fn add(&mut self, kind: &str, hour: u64, mut fields: Value) {
        let sequence = self.0.last().map_or(1, |last| last.sequence + 1);
        let common = json!({
            "instance": "db-0", "node": "alpha", "images": { "data.img": 1 }, "sequence": sequence, "created_at": at(hour),
        });
        fields.as_object_mut().unwrap().extend(common.as_object().unwrap().clone());
        let metadata = BackupMetadata::parse(fields.to_string().as_bytes()).unwrap();
        self.0.push(CatalogEntry::new(format!("{kind}{hour}"), metadata));
    }

    fn add_point(&mut self, kind: &str, hour: u64) {
        let record = json!({ "kept": RestorePoints::default(), "images_stamp": "" });
        self.add(
            kind,
            hour,
            json!({ "restore_point": record, "before_update": kind == "update", "allocated_bytes": 100 << 20 }),
        );
    }

    fn catalog(&self) -> Catalog {
        Catalog::new(String::new(), String::new(), self.0.clone())
    }

    /// Does what the schedule does at `hour`. Only a VM that `is_changed` gets a point.
    fn run(&mut self, hour: u64, is_continued: bool, is_changed: bool) {
        let mut removed = names(beyond_age(&self.catalog(), at(hour), is_continued).as_slice());
        if is_changed {
            self.add_point("hourly", hour);
            removed.extend(names(&beyond_count(&self.catalog())));
        }
        self.0.retain(|entry| !removed.contains(&entry.name));
    }

    fn names(&self) -> Vec<&str> {
        self.0.iter().map(|entry| entry.name.as_str()).collect()
    }

    fn after_a_month() -> Self {
        let mut timeline = Self::default();
        timeline.add("manual", 0, json!({}));
        (0..=720 + 13).for_each(|hour| timeline.run(hour, true, true));
        timeline
    }
}

#[test]
fn a_month_leaves_the_last_hours_the_first_points_of_the_last_days_and_the_manual_snapshot() {
    let daily = (576..=696).step_by(24);
    let points = daily.chain(710..=733).map(|hour| format!("hourly{hour}"));
    assert_eq!(
        Timeline::after_a_month().names(),
        std::iter::once("manual0".to_owned()).chain(points).collect::<Vec<_>>()
    );
}

#[test]
fn a_jump_of_the_clock_costs_one_point_in_each_run() {
    for hour in [0, 100_000] {
        let mut timeline = Timeline::after_a_month();
        let before = timeline.0.len();
        timeline.run(hour, true, false);
        assert_eq!(timeline.0.len(), before - 1);
    }
}

#[test]
fn the_point_of_an_idle_vm_lasts_for_a_week_after_its_next_change() {
    let mut timeline = Timeline::default();
    timeline.run(0, true, true);
    (1..2000).for_each(|hour| timeline.run(hour, true, hour == 1900));
    assert_eq!(timeline.names(), ["hourly0", "hourly1900"]);

    (2000..2100).for_each(|hour| timeline.run(hour, true, false));
    assert_eq!(timeline.names(), ["hourly1900"]);
}

#[test]
fn all_points_expire_once_the_vm_has_left() {
    let mut timeline = Timeline::after_a_month();
    (734..734 + 24).for_each(|hour| timeline.run(hour, false, false));
    assert!(timeline.0.len() > 24, "{:?}", timeline.names());

    (758..734 + 8 * 24).for_each(|hour| timeline.run(hour, false, false));
    assert_eq!(timeline.names(), ["manual0"]);
}

#[test]
fn an_update_removes_no_point_until_there_are_fifty() {
    let mut timeline = Timeline::default();
    timeline.add_point("hourly", 0);
    (0..50).for_each(|hour| timeline.add_point("update", hour));
    assert_eq!(beyond_count(&timeline.catalog()), []);

    timeline.add_point("update", 50);
    assert_eq!(names(&beyond_count(&timeline.catalog())), ["update0"]);
}

#[test]
fn the_requested_snapshots_that_a_rollback_may_need_are_not_expendable() {
    let mut timeline = Timeline::default();
    for release in 1..=3 {
        timeline.add("requested", release, json!({ "before_update": true, "runner": runner(release) }));
    }
    assert_eq!(expendable(&timeline.catalog()), []);

    timeline.add("requested", 4, json!({ "before_update": true, "runner": runner(4), "rollback_runner": runner(2) }));
    assert_eq!(names(&expendable(&timeline.catalog())), ["requested1", "requested3"]);
}

#[test]
fn the_limit_on_the_size_keeps_the_first_recent_update_and_then_the_latest_points() {
    let mut timeline = Timeline::default();
    for (kind, hour) in [("update", 0), ("hourly", 30), ("update", 31), ("update", 32), ("hourly", 33)] {
        timeline.add_point(kind, hour);
    }
    let catalog = timeline.catalog();
    let ranked = by_value(&catalog, at(33));
    assert_eq!(names(&ranked), ["update31", "update32", "hourly33", "hourly30", "update0"]);

    assert_eq!(names(beyond_size(&ranked, &[100 << 20, 50 << 20, 50 << 20, 1, 0])), ["hourly30", "update0"]);
    assert_eq!(beyond_size(&ranked, &[100 << 20, 0, 0, 0, 100 << 20]), []);
}

#[test]
fn a_long_pause_is_repeated_only_a_day_later() {
    let mut timeline = Timeline::default();
    let record = json!({ "kept": RestorePoints::default(), "images_stamp": "" });
    timeline.add("hourly", 0, json!({ "restore_point": record, "paused_ms": 1000 }));
    assert!(!has_paused_too_long(&timeline.catalog(), at(1)));

    timeline.add("hourly", 1, json!({ "restore_point": record, "paused_ms": 1001 }));
    assert_eq!([24, 25].map(|hour| has_paused_too_long(&timeline.catalog(), at(hour))), [true, false]);
}
