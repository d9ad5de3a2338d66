//! Benchmark results and their thresholds.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::machine_load::Conditions;

/// Measurements of one round, by metric name.
#[derive(Clone, Default, Debug)]
pub struct Samples(BTreeMap<String, Vec<f64>>);

impl Samples {
    pub fn add(&mut self, what: impl Into<String>, number: f64) {
        self.0.entry(what.into()).or_default().push(number);
    }

    /// Returns the samples in insertion order, or `None` if the metric was not measured.
    pub fn of(&self, what: &str) -> Option<&Vec<f64>> {
        self.0.get(what)
    }
}

/// The threshold that a result must meet, and the goal.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtMost { threshold: f64, goal: f64 },
    AtLeast { threshold: f64, goal: f64 },
}

impl Target {
    /// Returns whether `number` meets the threshold, and a description of the result.
    pub fn verdict(self, number: f64) -> (bool, String) {
        let (sign, threshold, goal, passes, reaches) = match self {
            Self::AtMost { threshold, goal } => ("≤", threshold, goal, number <= threshold, number <= goal),
            Self::AtLeast { threshold, goal } => ("≥", threshold, goal, number >= threshold, number >= goal),
        };
        let verdict = match (passes, reaches) {
            (false, _) => "MISSES THE THRESHOLD",
            (true, false) => "meets the threshold",
            (true, true) => "meets the goal",
        };
        (passes, format!("   threshold {sign} {threshold:.2}, goal {sign} {goal:.2}: {verdict}"))
    }
}

/// Prints the median, range and count of `numbers`.
pub fn print_numbers(shown: &str, numbers: &[f64]) {
    let (low, high) = bounds(numbers);
    println!("    {shown:<10} {:>10} [{} to {}] n = {}", show(median(numbers)), show(low), show(high), numbers.len());
}

/// Prints the machine conditions during the measurements.
pub fn print_conditions<'a>(all: impl Iterator<Item = &'a Conditions> + Clone) {
    let fdatasync: Vec<_> = all.clone().map(|conditions| micros(conditions.fdatasync)).collect();
    let foreign = all.map(|conditions| conditions.foreign).fold(0.0, f64::max);
    println!("fdatasync of 4 KiB: {:.0} µs; peak load from other processes: {foreign:.2} CPUs", median(&fdatasync));
}

pub fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let low = values[(values.len() - 1) / 2];
    let high = values[values.len() / 2];
    f64::midpoint(low, high)
}

pub fn bounds(values: &[f64]) -> (f64, f64) {
    values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(*value), high.max(*value)))
}

/// Formats `value` with one decimal below 100, and none otherwise.
pub fn show(value: f64) -> String {
    if value.abs() < 100.0 { format!("{value:.1}") } else { format!("{value:.0}") }
}

pub fn micros(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}

pub fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
