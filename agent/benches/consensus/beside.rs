//! Prints the results of both systems side by side.

use blixard_testkit::bench_report::{Samples, Target, bounds, median, print_conditions, print_numbers};
use blixard_testkit::machine_load::Conditions;

/// The measurements of both systems in one round.
pub struct Round {
    pub blixard: (Samples, Conditions),
    pub etcd: (Samples, Conditions),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum System {
    Blixard,
    Etcd,
}

/// A comparison of two series of measurements.
pub struct Row {
    what: String,
    unit: &'static str,
    sides: [Side; 2],
    target: Option<Target>,
}

struct Side {
    label: &'static str,
    system: System,
    what: String,
}

impl Row {
    /// Compares the same metric between Blixard and etcd.
    pub fn versus_etcd(what: impl Into<String>, unit: &'static str) -> Self {
        let what = what.into();
        let sides = [("blixard", System::Blixard), ("etcd", System::Etcd)];
        let sides = sides.map(|(label, system)| Side { label, system, what: what.clone() });
        Self { what, unit, sides, target: None }
    }

    /// Compares two metrics of one system.
    pub fn within(what: &str, unit: &'static str, system: System, sides: [(&'static str, &str); 2]) -> Self {
        let sides = sides.map(|(label, what)| Side { label, system, what: what.to_owned() });
        let system = if system == System::Blixard { "blixard" } else { "etcd" };
        Self { what: format!("{what} ({system})"), unit, sides, target: None }
    }

    pub fn at_most(self, threshold: f64) -> Self {
        Self { target: Some(Target::AtMost { threshold, goal: threshold }), ..self }
    }

    pub fn at_least(self, threshold: f64) -> Self {
        Self { target: Some(Target::AtLeast { threshold, goal: threshold }), ..self }
    }

    /// Prints the row if it was measured. Returns whether its threshold is met.
    fn print(&self, rounds: &[Round]) -> bool {
        let [first, second] = self.sides.each_ref().map(|side| side.rounds(rounds));
        if first.is_empty() || second.is_empty() {
            return true;
        }
        let ratios: Vec<_> = first.iter().zip(&second).map(|(a, b)| ratio(median(a), median(b))).collect();
        let ratio = median(&ratios);
        let [one, other] = [(&self.sides[0], first.concat()), (&self.sides[1], second.concat())];
        println!("{}, {}", self.what, self.unit);
        for (side, all) in [&one, &other] {
            print_numbers(side.label, all);
        }
        let (low, high) = bounds(&ratios);
        let verdict = self.target.map(|target| target.verdict(ratio));
        let verdict = verdict.as_ref().map_or("", |(_, text)| text);
        println!("    {:<10} {ratio:>10.2} [{low:.2} to {high:.2}]{verdict}", "ratio");
        self.target.is_none_or(|target| target.verdict(ratio).0)
    }
}

impl Side {
    /// Returns the samples, grouped by round.
    fn rounds(&self, rounds: &[Round]) -> Vec<Vec<f64>> {
        let samples = rounds.iter().map(|round| match self.system {
            System::Blixard => &round.blixard.0,
            System::Etcd => &round.etcd.0,
        });
        samples.filter_map(|samples| samples.of(&self.what).cloned()).collect()
    }
}

/// Prints all rows. Returns whether every measured threshold is met.
pub fn print(title: &str, rows: &[Row], rounds: &[Round]) -> bool {
    println!("\n{title}");
    let passed = rows.iter().filter(|row| !row.print(rounds)).count() == 0;
    print_conditions(rounds.iter().flat_map(|round| [&round.blixard.1, &round.etcd.1]));
    passed
}

/// Divides `one` by `other`, treating 0/0 as 0.
fn ratio(one: f64, other: f64) -> f64 {
    if one == 0.0 { 0.0 } else { one / other }
}
