//! Result rows with absolute targets.

use blixard_testkit::bench_report::{Samples, Target, bounds, median, print_conditions, print_numbers, show};
use blixard_testkit::machine_load::Conditions;

/// The measurements of one cluster.
pub struct Round {
    pub samples: Samples,
    pub conditions: Conditions,
}

/// The statistic that is compared with the threshold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Statistic {
    Median,
    Max,
    Min,
}

/// One metric and its targets.
pub struct Row {
    what: &'static str,
    unit: &'static str,
    targets: Vec<(Statistic, Target)>,
}

impl Row {
    pub fn new(what: &'static str, unit: &'static str) -> Self {
        Self { what, unit, targets: Vec::new() }
    }

    /// Sets a target for the median over all rounds.
    pub fn median_at_most(self, threshold: f64, goal: f64) -> Self {
        self.with(Statistic::Median, Target::AtMost { threshold, goal })
    }

    pub fn each_at_most(self, threshold: f64, goal: f64) -> Self {
        self.with(Statistic::Max, Target::AtMost { threshold, goal })
    }

    pub fn each_at_least(self, threshold: f64, goal: f64) -> Self {
        self.with(Statistic::Min, Target::AtLeast { threshold, goal })
    }

    fn with(mut self, statistic: Statistic, target: Target) -> Self {
        self.targets.push((statistic, target));
        self
    }

    /// Prints the row if it was measured. Returns whether its thresholds are met.
    fn print(&self, rounds: &[Round]) -> bool {
        let numbers: Vec<_> =
            rounds.iter().filter_map(|round| round.samples.of(self.what)).flatten().copied().collect();
        if numbers.is_empty() {
            return true;
        }
        println!("{}, {}", self.what, self.unit);
        print_numbers("all", &numbers);
        let mut all_passed = true;
        for (statistic, target) in &self.targets {
            let (shown, number) = match statistic {
                Statistic::Median => ("median", median(&numbers)),
                Statistic::Max => ("most", bounds(&numbers).1),
                Statistic::Min => ("least", bounds(&numbers).0),
            };
            let (passed, verdict) = target.verdict(number);
            println!("    {shown:<10} {:>10}{verdict}", show(number));
            all_passed &= passed;
        }
        all_passed
    }
}

/// Prints all rows. Returns whether every measured threshold is met.
pub fn print(title: &str, rows: &[Row], rounds: &[Round]) -> bool {
    println!("\n{title}");
    let passed = rows.iter().filter(|row| !row.print(rounds)).count() == 0;
    print_conditions(rounds.iter().map(|round| &round.conditions));
    passed
}
