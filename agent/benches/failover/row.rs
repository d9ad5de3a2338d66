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
enum Judged {
    Median,
    Most,
    Least,
}

/// One metric and its targets.
pub struct Row {
    what: &'static str,
    unit: &'static str,
    targets: Vec<(Judged, Target)>,
}

impl Row {
    pub fn new(what: &'static str, unit: &'static str) -> Self {
        Self { what, unit, targets: Vec::new() }
    }

    /// Sets a target for the median over all rounds.
    pub fn median_at_most(self, gate: f64, goal: f64) -> Self {
        self.with(Judged::Median, Target::AtMost { threshold: gate, goal })
    }

    pub fn each_at_most(self, gate: f64, goal: f64) -> Self {
        self.with(Judged::Most, Target::AtMost { threshold: gate, goal })
    }

    pub fn each_at_least(self, gate: f64, goal: f64) -> Self {
        self.with(Judged::Least, Target::AtLeast { threshold: gate, goal })
    }

    fn with(mut self, judged: Judged, target: Target) -> Self {
        self.targets.push((judged, target));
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
        let mut all_hold = true;
        for (judged, target) in &self.targets {
            let (shown, number) = match judged {
                Judged::Median => ("median", median(&numbers)),
                Judged::Most => ("most", bounds(&numbers).1),
                Judged::Least => ("least", bounds(&numbers).0),
            };
            let (holds, verdict) = target.verdict(number);
            println!("    {shown:<10} {:>10}{verdict}", show(number));
            all_hold &= holds;
        }
        all_hold
    }
}

/// Prints all rows. Returns whether every measured threshold is met.
pub fn print(title: &str, rows: &[Row], rounds: &[Round]) -> bool {
    println!("\n{title}");
    let holds = rows.iter().filter(|row| !row.print(rounds)).count() == 0;
    print_conditions(rounds.iter().map(|round| &round.conditions));
    holds
}
