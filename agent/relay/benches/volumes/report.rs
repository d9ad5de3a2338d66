//! Prints the results of sides that took turns.

use blixard_testkit::bench_report::{Samples, Target, bounds, median, print_numbers};

/// Prints each side's samples.
pub fn print_sides(title: &str, samples: &Samples, sides: &[&str]) {
    println!("{title}");
    for side in sides {
        print_numbers(side, samples.of(side).expect("each side was measured"));
    }
}

/// Prints the median of each round's ratio of two sides. Returns whether it meets the threshold, if there is one.
pub fn print_ratio(samples: &Samples, sides: [&str; 2], target: Option<Target>) -> bool {
    let [one, other] = sides.map(|side| samples.of(side).expect("each side was measured"));
    let ratios: Vec<_> = one.iter().zip(other).map(|(one, other)| one / other).collect();
    let ratio = median(&ratios);
    let (low, high) = bounds(&ratios);
    let (passed, verdict) = target.map_or((true, String::new()), |target| target.verdict(ratio));
    println!("    {:<18} {ratio:.2} [{low:.2} to {high:.2}]{verdict}", sides.join(" / "));
    passed
}
